//! Turns a seed into everything that a client sends on one connection.

use std::fmt;
use std::io::Read as _;

use balsa_testkit::Random;
use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzEncoder;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};

use super::messages::{Format, Generator, Shape, choose, corrupt, filler, up_to_power};
use super::schema::{Method, Schema};

/// Seeds below this one generate smaller requests, so that the short form is quick.
pub(crate) const FIRST_LARGE_SEED: u64 = 1000;

/// The default limit of a gRPC message, in bytes.
const MESSAGE_BYTES: u32 = 2 << 20;

/// The pages beside the gateway's methods.
const PAGES: [&str; 6] = ["/health", "/readyz", "/livez/", "/version", "/metrics", "/console/"];

/// Headers that the server or one of its libraries reads, and two that only gRPC's rules apply to.
const HEADERS: [&str; 18] = [
    "x-bin",
    "x",
    "content-type",
    "grpc-timeout",
    "grpc-encoding",
    "grpc-accept-encoding",
    "grpc-metadata-x-bin",
    "grpc-metadata-token",
    "token",
    "authorization",
    "hasleader",
    "traceparent",
    "tracestate",
    "origin",
    "host",
    "user-agent",
    "sec-websocket-protocol",
    "sec-websocket-extensions",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Transport {
    Grpc,
    JsonOverHttp1,
    JsonOverHttp2,
    WebSocket,
}

/// One request, which is sent `calls` times on one connection.
pub(crate) struct Case {
    pub transport: Transport,
    /// Whether the client sends the token of the restricted user.
    pub is_user: bool,
    pub calls: u64,
    pub verb: http::Method,
    pub path: String,
    pub headers: HeaderMap,
    /// The messages of a call, with their gRPC prefixes.
    pub messages: Vec<Bytes>,
    /// The size of the HTTP/2 frames that carry them.
    pub frame_bytes: usize,
    /// Whether the client must hang up, because the server may never end the call.
    pub may_stay_open: bool,
    /// The number of headers, query parameters and values in the messages of a call.
    pub values: u64,
    /// How much larger the messages of a call are than on the wire: after decompression, or by the
    /// lengths that they announce within the limit.
    pub implied_bytes: u64,
    pub is_gzip: bool,
    shape: Shape,
}

impl Case {
    pub(crate) fn generate(schema: &Schema, seed: u64) -> Case {
        let mut rng = Random::new(seed);
        let method = choose_method(schema, seed, &mut rng);
        let (transport, path) = match method.gateway_path {
            Some(path) if rng.percent(45) => {
                let transports =
                    [Transport::JsonOverHttp1, Transport::JsonOverHttp2, Transport::WebSocket];
                (choose(&mut rng, &transports), path)
            }
            _ => (Transport::Grpc, method.grpc_path.as_str()),
        };

        let scale = if seed < FIRST_LARGE_SEED { 13 } else { 18 };
        let mut case = Case {
            transport,
            is_user: rng.percent(70),
            calls: 1,
            verb: http::Method::POST,
            path: path.to_owned(),
            headers: HeaderMap::new(),
            messages: Vec::new(),
            frame_bytes: usize::MAX,
            may_stay_open: method.may_stay_open || transport == Transport::WebSocket,
            values: 0,
            implied_bytes: 0,
            is_gzip: false,
            shape: Shape::random(&mut rng, scale),
        };
        case.add_messages(schema, method, scale, &mut rng);

        if transport == Transport::Grpc {
            case.headers.insert("content-type", HeaderValue::from_static("application/grpc"));
            case.add_prefixes(&mut rng);
        }
        if rng.percent(25) {
            case.add_odd_headers(&mut rng);
        }
        if rng.percent(10) {
            case.change_target(&mut rng);
        }
        case.values += (case.headers.len() + case.path.matches('&').count()) as u64;

        if case.body_bytes() < 1 << (scale - 4) {
            case.frame_bytes = choose(&mut rng, &[1, 7, usize::MAX, usize::MAX, usize::MAX]);
            if transport != Transport::WebSocket && rng.percent(25) {
                case.calls = up_to_power(&mut rng, scale / 3);
            }
        }
        case
    }

    pub(crate) fn body_bytes(&self) -> usize {
        self.messages.iter().map(Bytes::len).sum()
    }

    fn add_messages(&mut self, schema: &Schema, method: &Method, scale: u64, rng: &mut Random) {
        // A client can also send many messages to a method that takes one.
        let mut count = 1;
        if rng.percent(if method.is_client_streaming { 60 } else { 4 }) {
            count = up_to_power(rng, scale - 3);
            self.shape.leaves = self.shape.leaves.div_ceil(count);
        }

        let format =
            if self.transport == Transport::Grpc { Format::Protobuf } else { Format::Json };
        let mut generator = Generator::new(schema, rng.fork("messages"), format, self.shape);
        let is_empty = rng.percent(5);
        let corrupted = rng.percent(15).then(|| rng.below(count));
        for index in 0..count {
            let mut message = match format {
                Format::Protobuf if is_empty => Vec::new(),
                Format::Json if is_empty => b"{}".to_vec(),
                _ => generator.generate(method.input),
            };
            if corrupted == Some(index) {
                corrupt(rng, &mut message);
            }
            self.messages.push(message.into());

            if generator.values > 4 << scale {
                break;
            }
        }
        self.values = generator.values;
    }

    /// Frames the messages for gRPC. They may be compressed, and the last one's prefix may lie.
    fn add_prefixes(&mut self, rng: &mut Random) {
        let is_gzip = self.messages.len() <= 64 && rng.percent(15);
        if is_gzip {
            self.is_gzip = true;
            self.headers.insert("grpc-encoding", HeaderValue::from_static("gzip"));
        }

        let last = self.messages.len() - 1;
        for (index, message) in self.messages.iter_mut().enumerate() {
            if is_gzip {
                self.implied_bytes += message.len() as u64;
                *message = gzip(message, rng);
            }

            let mut flag = u8::from(is_gzip);
            let mut length = message.len() as u32;
            if index == last && rng.percent(10) {
                flag = choose(rng, &[flag, flag, flag, 1, 0xff]);
                length = choose(rng, &[length + 1, MESSAGE_BYTES, MESSAGE_BYTES + 1, u32::MAX]);
                if self.is_user && length <= MESSAGE_BYTES {
                    self.implied_bytes += u64::from(length);
                }
            }
            *message = [&[flag][..], &length.to_be_bytes(), &message[..]].concat().into();
        }
    }

    fn add_odd_headers(&mut self, rng: &mut Random) {
        for _ in 0..rng.between(1, 2) {
            let mut name = choose(rng, &HEADERS).to_owned();
            if rng.percent(10) {
                name.insert_str(0, &"n".repeat(odd_length(rng)));
            }
            let name = HeaderName::try_from(name).expect("the name is valid");

            let copies = if rng.percent(15) { up_to_power(rng, 9) as usize } else { 1 };
            let prefix = choose(rng, &["", "", "Bearer ", "Bearer, ", "application/grpc", "1."]);
            // A header cannot have control characters.
            let filler = Some(filler(rng)).filter(|byte| *byte != 0x7f).unwrap_or(0x80);
            let value = [prefix.as_bytes(), &vec![filler; odd_length(rng) / copies]].concat();
            let value = HeaderValue::from_bytes(&value).expect("the value is valid");

            self.headers.remove(&name);
            for _ in 0..copies.min(1 + 20_000 / name.as_str().len()) {
                self.headers.append(&name, value.clone());
            }
        }
    }

    /// Changes the HTTP method or the path.
    fn change_target(&mut self, rng: &mut Random) {
        if rng.percent(20) {
            let verb = "X".repeat(odd_length(rng));
            self.verb = verb.parse().expect("the method is valid");
            return;
        }

        if self.transport != Transport::Grpc && rng.percent(60) {
            self.verb = http::Method::GET;
            self.path = choose(rng, &PAGES).to_owned();
            self.messages.clear();
        } else if rng.percent(30) {
            self.path = "/".to_owned();
        }
        let part = choose(rng, &["a", "/", "%ff", "&a", "&exclude=a"]);
        self.path += choose(rng, &["", "?"]);
        self.path += &part.repeat(odd_length(rng) / part.len());
        self.path.parse::<Uri>().expect("the path is valid");
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let caller = if self.is_user { "the user" } else { "an anonymous client" };
        let Case { calls, verb, path, transport, values, shape, .. } = self;
        writeln!(f, "{calls} × {:.10} {path:.60} as {transport:?} by {caller}", verb.as_str())?;

        for name in self.headers.keys() {
            let copies = self.headers.get_all(name).iter().count();
            let bytes = self.headers[name].len();
            writeln!(f, "  {copies} × header {:.30} of {bytes} bytes", name.as_str())?;
        }

        let messages = self.messages.len();
        writeln!(f, "  {messages} messages, {} bytes, {values} values", self.body_bytes())?;
        write!(f, "  {shape:?}")
    }
}

/// Even seeds take all methods in turn. Odd ones prefer the methods with complex requests.
fn choose_method<'a>(schema: &'a Schema, seed: u64, rng: &mut Random) -> &'a Method {
    let methods = &schema.methods;
    if seed.is_multiple_of(2) {
        return &methods[(seed / 2) as usize % methods.len()];
    }

    let weight = |method: &Method| method.reachable_fields.pow(2);
    let mut rest = rng.below(methods.iter().map(weight).sum());
    for method in methods {
        if rest < weight(method) {
            return method;
        }
        rest -= weight(method);
    }
    unreachable!("the number is below the sum of the weights")
}

/// A length for a part of a request's head. HPACK repeats a header of 3,000 bytes for one byte,
/// HTTP/2 allows 16 KiB in total, and HTTP/1 64 KiB.
fn odd_length(rng: &mut Random) -> usize {
    choose(rng, &[1, 9, 200, 3000, 3000, 3000, 15_000, 60_000])
}

/// Compresses a message. The size at the end, which the server takes as a hint, may be a lie.
fn gzip(message: &[u8], rng: &mut Random) -> Bytes {
    let mut compressed = Vec::new();
    GzEncoder::new(message, Compression::fast()).read_to_end(&mut compressed).expect("compress");
    if rng.percent(10) {
        let size = compressed.last_chunk_mut().expect("gzip ends with the size");
        *size = choose(rng, &[0, MESSAGE_BYTES, u32::MAX]).to_le_bytes();
    }
    compressed.into()
}
