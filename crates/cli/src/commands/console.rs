//! `console`: serves the web console on loopback, and forwards its calls to the cluster.
//!
//! ```text
//!   browser ── JSON over HTTP, with the key ──▶ kvctl ── gRPC, with its certificate ──▶ a member
//! ```
//!
//! kvctl converts the calls to gRPC itself, because a member's JSON gateway ignores the user in a
//! client certificate. As a result, the console also works with members that have no gateway or no
//! console.
//!
//! Every web page and every local user can connect to the port, and kvctl's certificate may allow
//! everything. So each call must carry a random key in a header. The key is printed once, in the
//! fragment of the URL.
//!
//! The key is not a cookie, because browsers send cookies to all ports of a host. kvctl does not
//! open the browser itself, because other users could read the key from the browser's command line.
//!
//! The browser never gets an auth token, and the console never asks for a password. Otherwise a tab
//! that stays open after kvctl exits would send the token or the password to the next process that
//! listens on the port.

use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use balsa_client::grpc::CallError;
use balsa_console::Mode;
use balsa_proto::balsa::monitor::v1::MembersRequest;
use balsa_proto::gateway::{GATEWAY_ROUTES, http_status};
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::http::{Method, Request, Response, StatusCode, header};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde::{Serialize, Serializer};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{LocalSet, spawn_local};
use tokio_stream::StreamExt as _;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status, Streaming};

use super::monitor_failure;
use super::process::ShutdownSignals;
use crate::args::{ConsoleArgs, GlobalFlags};
use crate::connection::{Connection, RequestKind, Servers, is_login_error};
use crate::failure::{ExitKind, Failure, RetryPolicy};
use crate::settings::Settings;
use crate::terminal;

/// The HTTP header in which the browser sends the random access key that authorizes each call.
const KEY_HEADER: &str = "balsa-console-key";

/// A part of the error for a login with a wrong user or password.
const WRONG_PASSWORD: &str = "authentication failed";

/// The methods that change no data. They are retried on another member, and `--read-only` allows
/// only these.
const READS: &[&str] = &[
    "Range",
    "Watch",
    "LeaseLeases",
    "LeaseTimeToLive",
    "Snapshot",
    "UserList",
    "UserGet",
    "RoleList",
    "RoleGet",
    "Members",
    "Timeline",
    "Prefixes",
    "List",
    "Search",
    "History",
];

/// The backoff after a connection could not be accepted, usually for lack of file descriptors.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Serves the console until a signal arrives.
///
/// # Errors
/// No member responds, or the port is in use.
pub(crate) async fn run(globals: &GlobalFlags, args: &ConsoleArgs) -> Result<(), Failure> {
    let settings = Settings::resolve(globals)?;

    // Report a wrong address, certificate or password here, not in the browser. A login times out
    // without a quorum, and the page is then needed to say what to do.
    let mut servers = Servers::new(&settings, &settings.endpoints)?;
    let lacks_quorum = match servers.log_in().await {
        Err(CallError::LoginTimedOut(_)) => true,
        Err(CallError::Login(error)) if error.retry_policy() != RetryPolicy::Never => true,
        login => login.map(|()| false)?,
    };
    if !lacks_quorum {
        let members = async |server: Connection| {
            server.monitor().members(MembersRequest {}).await.map_err(monitor_failure)
        };
        servers.request(RequestKind::Read, members).await?;
    }

    let cannot_listen = |error: io::Error| {
        Failure::new(ExitKind::Error, format!("cannot listen on 127.0.0.1:{}: {error}", args.port))
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await;
    let listener = listener.map_err(cannot_listen)?;
    let address = listener.local_addr().map_err(cannot_listen)?;

    let proxy = Rc::new(Proxy::new(settings, servers, args.read_only)?);
    let mut signals = ShutdownSignals::receive()?;

    terminal::print(format!("http://{address}/console/#key={}\n", proxy.key).as_bytes())?;
    terminal::print_note(
        "open this link, and keep it private: it grants kvctl's access. Ctrl-C stops",
    );

    let accept = async {
        loop {
            match listener.accept().await {
                Ok((socket, _)) => {
                    spawn_local(Rc::clone(&proxy).serve(socket));
                }
                Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
            }
        }
    };

    let tasks = LocalSet::new();
    tokio::select! {
        () = tasks.run_until(accept) => {}
        _ = signals.next() => {}
    }
    Ok(())
}

struct Proxy {
    settings: Settings,
    /// All browser connections share one login, which stays valid if the quorum is lost.
    servers: Servers,
    mode: Mode,
    key: String,
    descriptors: DescriptorPool,
}

impl Proxy {
    fn new(settings: Settings, servers: Servers, is_read_only: bool) -> Result<Proxy, Failure> {
        let mut key = [0; 16];
        aws_lc_rs::rand::fill(&mut key)
            .map_err(|_| Failure::new(ExitKind::Error, "cannot generate a random key"))?;
        Ok(Proxy {
            settings,
            servers,
            mode: if is_read_only { Mode::ReadOnly } else { Mode::ReadWrite },
            key: format!("{:032x}", u128::from_be_bytes(key)),
            descriptors: DescriptorPool::decode(balsa_proto::FILE_DESCRIPTOR_SET)
                .expect("decode the built-in descriptors"),
        })
    }

    /// Serves one connection from a browser.
    async fn serve(self: Rc<Proxy>, socket: TcpStream) {
        let service = service_fn(|request: Request<Incoming>| async {
            if let Some(page) = self.page(&request) {
                return Ok::<_, Infallible>(page.map(whole));
            }
            let response = self.forward(request).await;
            Ok(response.unwrap_or_else(|status| {
                json_response(http_status(status.code()), whole(error_json(&status).to_string()))
            }))
        });

        let _ = socket.set_nodelay(true);
        // The timer closes connections that send no request. Errors are ignored, because browsers
        // routinely drop connections.
        let mut server = http1::Builder::new();
        let _ =
            server.timer(TokioTimer::new()).serve_connection(TokioIo::new(socket), service).await;
    }

    /// Serves the console's static files. They are not secret, so the request needs no key.
    fn page(&self, request: &Request<Incoming>) -> Option<Response<Bytes>> {
        let path = request.uri().path();
        (path == "/" || path.starts_with(balsa_console::PATH))
            .then(|| balsa_console::respond(request.method(), path, self.mode))
    }

    /// Forwards a call, and returns the response that a member's gateway would send.
    async fn forward(&self, request: Request<Incoming>) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let key = head.headers.get(KEY_HEADER).map_or(&[][..], |key| key.as_bytes());
        // The page recognizes this message.
        verify_slices_are_equal(key, self.key.as_bytes()).map_err(|_| {
            Status::permission_denied("kvctl: open the link that `kvctl console` printed")
        })?;

        let method = self.method(head.uri.path()).filter(|_| head.method == Method::POST);
        let method = method.ok_or_else(|| Status::not_found("Not Found"))?;
        let kind = if READS.contains(&method.name()) {
            RequestKind::Read
        } else if self.mode == Mode::ReadWrite {
            RequestKind::Write
        } else {
            return Err(Status::failed_precondition("kvctl console runs with --read-only"));
        };

        // Allow twice the request limit, because JSON is longer than the message that it encodes.
        let body = Limited::new(body, self.settings.max_request_bytes.saturating_mul(2));
        let json = body.collect().await.map_err(invalid)?.to_bytes();
        let mut json = serde_json::Deserializer::from_slice(&json);
        let mut messages = Vec::new();
        while messages.is_empty() || (method.is_client_streaming() && json.end().is_err()) {
            messages.push(DynamicMessage::deserialize(method.input(), &mut json).map_err(invalid)?);
        }

        let mut metadata = MetadataMap::new();
        if head.headers.contains_key("grpc-metadata-hasleader") {
            metadata.insert("hasleader", MetadataValue::from_static("true"));
        }
        metadata.insert(balsa_proto::STANDBY_METADATA, MetadataValue::from_static("true"));

        let (first, rest) = call(self.servers.clone(), kind, &method, &messages, &metadata).await?;
        if !method.is_server_streaming() {
            let first = first.ok_or_else(|| Status::internal("no response"))?;
            return Ok(json_response(StatusCode::OK, whole(to_json(JsonMessage(&first)))));
        }

        let lines = tokio_stream::iter(first.map(Ok)).chain(rest).map(|message| {
            let item = match &message {
                Ok(message) => StreamItem::Result(JsonMessage(message)),
                Err(status) => StreamItem::Error(error_json(status)),
            };
            Ok(Frame::data(Bytes::from(to_json(item) + "\n")))
        });
        Ok(json_response(StatusCode::OK, StreamBody::new(lines).boxed_unsync()))
    }

    fn method(&self, path: &str) -> Option<MethodDescriptor> {
        let (_, name) = GATEWAY_ROUTES.iter().find(|(route, _)| *route == path)?;
        let (service, name) = name.split_once('/')?;
        self.descriptors
            .get_service_by_name(service)?
            .methods()
            .find(|method| method.name() == name)
    }
}

/// Calls a method with these requests. Returns the first response, and the stream of the remaining
/// ones.
async fn call(
    mut servers: Servers,
    kind: RequestKind,
    method: &MethodDescriptor,
    requests: &[DynamicMessage],
    metadata: &MetadataMap,
) -> Result<(Option<DynamicMessage>, Streaming<DynamicMessage>), Status> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let attempt = async |server: Connection| {
        let mut grpc = Grpc::new(server).max_decoding_message_size(usize::MAX);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let requests = tokio_stream::iter(requests.to_vec());
        let request = tonic::Request::from_parts(metadata.clone(), Default::default(), requests);
        let path = path.parse().expect("method names are valid in a path");
        let response = grpc.streaming(request, path, DynamicCodec(method.output())).await;
        let mut messages = response?.into_inner();
        Ok((messages.message().await?, messages))
    };

    // A member's own error goes to the page unchanged, unless it would make the page ask for a
    // password.
    let rejection = RefCell::new(None);
    let send = async |server| {
        attempt(server).await.map_err(|status: Status| {
            let is_from_member = std::error::Error::source(&status).is_none();
            let is_for_page = is_from_member && !is_login_error(status.message());
            rejection.replace(is_for_page.then(|| status.clone()));
            Failure::from(status)
        })
    };

    let response = match method.name() {
        // A member reads all keys before it sends the first chunk of a backup, so the command
        // timeout must not apply.
        "Snapshot" => match servers.request(kind, async |server| Ok(server)).await {
            Ok(server) => send(server).await,
            Err(failure) => Err(failure),
        },
        _ => servers.request(kind, send).await,
    };

    response.map_err(|failure| {
        if let Some(rejection) = rejection.take() {
            return rejection;
        }
        // The page recognizes the beginning of these messages.
        if is_login_error(failure.message()) {
            return Status::unknown(
                "kvctl cannot log in: the cluster needs a user. Start `kvctl console` again with \
                 `--user`",
            );
        }
        if failure.message().contains(WRONG_PASSWORD) {
            return Status::unknown(
                "kvctl cannot log in: its password is no longer accepted. Start `kvctl console` \
                 again with the new one",
            );
        }
        Status::new(Code::Unavailable, failure.hint.as_deref().unwrap_or(failure.message()))
    })
}

/// One line of a streamed response.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum StreamItem<'a> {
    Result(JsonMessage<'a>),
    Error(serde_json::Value),
}

/// Serializes a message with the field names of its `.proto` file, as the gateway does.
struct JsonMessage<'a>(&'a DynamicMessage);

impl Serialize for JsonMessage<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let options = SerializeOptions::new().use_proto_field_name(true);
        self.0.serialize_with_options(serializer, &options)
    }
}

fn to_json(value: impl Serialize) -> String {
    serde_json::to_string(&value).expect("serialize a message to memory")
}

fn error_json(status: &Status) -> serde_json::Value {
    json!({ "code": status.code() as i32, "message": status.message() })
}

fn invalid(error: impl ToString) -> Status {
    Status::invalid_argument(error.to_string())
}

fn whole(content: impl Into<Bytes>) -> Body {
    Full::new(content.into()).boxed_unsync()
}

fn json_response(status: StatusCode, body: Body) -> Response<Body> {
    let head = Response::builder().status(status).header(header::CONTENT_TYPE, "application/json");
    head.body(body).expect("the header is a constant")
}

/// Encodes any message, and decodes messages of one type.
#[derive(Clone)]
struct DynamicCodec(MessageDescriptor);

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = DynamicCodec;
    type Decoder = DynamicCodec;

    fn encoder(&mut self) -> DynamicCodec {
        self.clone()
    }

    fn decoder(&mut self) -> DynamicCodec {
        self.clone()
    }
}

impl Encoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode(out).map_err(invalid)
    }
}

impl Decoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let message = DynamicMessage::decode(self.0.clone(), bytes);
        message.map(Some).map_err(|error| Status::internal(format!("invalid response: {error}")))
    }
}
