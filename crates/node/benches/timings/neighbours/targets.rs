//! Every way into a member, with a request for each.

use balsa_testkit::process::methods::{METHODS, methods_in, parse_request, path_of};
use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{DynamicMessage, Kind, MethodDescriptor, Value};

/// The requests that are expensive to serve. All other methods get an empty one.
const REQUESTS: &str = "
    Range {key: noisy/large/, range_end: noisy/large0}
    RangeStream {key: noisy/large/, range_end: noisy/large0}
    Put {key: noisy/put, prev_kv: true}
    DeleteRange {key: noisy/put, prev_kv: true}
    Txn {success: [{request_put: {key: noisy/txn}}, {request_range: {key: noisy/large/, range_end: noisy/large0}}]}
    Watch {create_request: {key: noisy/, range_end: noisy0, start_revision: 1, prev_kv: true}}
    LeaseGrant {TTL: 3}
    LeaseKeepAlive {ID: 5}
    Lock {name: noisy/lock}
    Campaign {name: noisy/election}
    Observe {name: noisy/large}
    Leader {name: noisy/large}
    Authenticate {name: root, password: guess}
    UserAdd {name: noisy, password: pw}
    Prefixes {depth: 3}
    List {prefix: noisy/large/, limit: 1000}
    Search {prefix: noisy/, text: absent, in_values: true, ignore_case: true}
    History {key: noisy/put, limit: 1000}";

const PAGES: [&str; 4] = ["/metrics", "/health", "/livez", "/readyz"];

/// Just below the default of `--max-request-bytes`.
const LARGEST_BYTES: usize = 1_500_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Grpc,
    /// HTTP/1.1: the JSON gateway, and the pages.
    Http,
    WebSocket,
}

#[derive(Clone)]
pub(crate) struct Target {
    pub endpoint: String,
    pub protocol: Protocol,
    pub path: String,
    /// Whether a call takes any number of messages.
    pub is_stream: bool,
    /// An ordinary message, and the largest one. A page has no ordinary one.
    pub ordinary: Bytes,
    pub largest: Bytes,
}

/// All methods over all protocols that serve them, and the pages on both ports.
pub(crate) fn all(endpoint: &str, metrics_endpoint: &str) -> Vec<Target> {
    let requests: Vec<_> = REQUESTS.trim().lines().map(|line| parse_request(line.trim())).collect();
    let standard =
        [tonic_health::pb::FILE_DESCRIPTOR_SET, tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET];
    let mut targets = Vec::new();
    for method in METHODS.iter().cloned().chain(standard.into_iter().flat_map(methods_in)) {
        let request = requests.iter().find(|(known, _)| **known == method);
        let empty = || DynamicMessage::new(method.input());
        let request = request.map_or_else(empty, |(_, request)| request.clone());
        targets.extend(of_method(endpoint, &method, &request));
    }
    let page = |endpoint: &str, path: &str| Target {
        endpoint: endpoint.to_owned(),
        protocol: Protocol::Http,
        path: path.to_owned(),
        is_stream: false,
        ordinary: Bytes::new(),
        largest: vec![b' '; LARGEST_BYTES].into(),
    };
    targets.extend(
        PAGES.iter().chain(&["/version", "/console/", "/unknown"]).map(|path| page(endpoint, path)),
    );
    targets.extend(PAGES.map(|path| page(metrics_endpoint, path)));
    targets
}

fn of_method(endpoint: &str, method: &MethodDescriptor, request: &DynamicMessage) -> Vec<Target> {
    let mut largest = request.clone();
    let is_enlarged = enlarge(&mut largest);
    let path = path_of(method);
    let mut encoded = largest.encode_to_vec();
    let ordinary_json = json(request);
    let mut largest_json = json(&largest);
    if !is_enlarged {
        // An unknown field, and white space.
        prost::encoding::bytes::encode(1000, &vec![0; LARGEST_BYTES], &mut encoded);
        largest_json.splice(1..1, vec![b' '; LARGEST_BYTES]);
    }
    let grpc = Target {
        endpoint: endpoint.to_owned(),
        protocol: Protocol::Grpc,
        path: path.clone(),
        is_stream: method.is_client_streaming(),
        ordinary: request.encode_to_vec().into(),
        largest: encoded.into(),
    };
    let Some((route, _)) =
        balsa_proto::gateway::GATEWAY_ROUTES.iter().find(|(_, name)| *name == &path[1..])
    else {
        return vec![grpc];
    };
    let path = (*route).to_owned();
    let ordinary = ordinary_json.into();
    let largest = largest_json.into();
    let http = Target { protocol: Protocol::Http, path, ordinary, largest, ..grpc.clone() };
    let websocket = Target { protocol: Protocol::WebSocket, ..http.clone() };
    [grpc, http].into_iter().chain(method.is_server_streaming().then_some(websocket)).collect()
}

fn json(message: &DynamicMessage) -> Vec<u8> {
    serde_json::to_vec(message).expect("convert message to JSON")
}

/// Appends to the field `value`, or else to the first one with bytes or text, at any depth. Returns
/// whether there is one.
fn enlarge(message: &mut DynamicMessage) -> bool {
    let kind = prost_reflect::ReflectMessage::descriptor(message);
    kind.get_field_by_name("value").into_iter().chain(kind.fields()).any(|field| {
        if matches!(field.kind(), Kind::Message(_)) && !message.has_field(&field) {
            return false;
        }
        let value = match message.get_field_mut(&field) {
            Value::List(items) => items.first_mut(),
            value => Some(value),
        };
        match value {
            Some(Value::Bytes(bytes)) => {
                *bytes = [&bytes[..], &vec![b'x'; LARGEST_BYTES]].concat().into()
            }
            Some(Value::String(text)) => *text += &"x".repeat(LARGEST_BYTES),
            Some(Value::Message(inner)) => return enlarge(inner),
            _ => return false,
        }
        true
    })
}
