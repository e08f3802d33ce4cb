//! etcd's API as JSON over HTTP: `POST /v3/kv/put` calls the method `Put` of the gRPC service `KV`.
//!
//! ```text
//!   path, JSON ─▶ method, message ─▶ the gRPC services of this node, called in memory
//!                                                      │
//!   JSON ◀──────────── message ◀───────────────────────┘
//! ```
//!
//! Because the gateway calls the gRPC services, a JSON request has the same limits, errors and
//! metrics as a gRPC call. The gateway has no per-method code: a new method only needs a row in
//! [`GATEWAY_ROUTES`].
//!
//! A streaming response has one line per message: `{"result":…}`, or `{"error":…}` on failure. A
//! streaming request is a sequence of JSON objects in the body. Most HTTP clients send the whole
//! body before they read the response. A client that must send and receive at the same time can use
//! a WebSocket.
//!
//! Status codes and bodies match the Go library `grpc-gateway`, which etcd uses.

mod json;
mod request;
mod websocket;

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::middleware::Next;
use axum::routing::any;
use balsa_http_server::{BodyReader, Call, quote::excerpt};
use balsa_proto::gateway::{GATEWAY_ROUTES, http_status};
use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header,
};
use http_body::Body as _;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};
use tonic::codegen::BoxStream;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Extensions, Status};
use tower_service::Service as _;

use crate::auth::{Authenticator, MAX_ANONYMOUS_BYTES};
use crate::config::ServerConfig;
use crate::go_grpc::parse_timeout;
use crate::messages::PREFIX_BYTES;
use crate::metrics::Metrics;
use crate::readiness::ReadinessGate;
use crate::status;
use json::JsonMessages;

/// A JSON message may be this many times as large as the limit for protobuf messages. JSON needs
/// more bytes for the same content: base64 alone adds a third.
const JSON_BYTES_PER_BYTE: usize = 2;
/// How long to drain the body of a rejected request.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
/// The prefix of headers that are forwarded as gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// Builds the routes under `/v3/` and `/balsa/`, which call the gRPC `services`. If an
/// authenticator is given, each caller is checked before its JSON is read.
pub(crate) fn router(
    services: Router,
    authenticator: Option<Arc<Authenticator>>,
    metrics: Arc<Metrics>,
    options: &ServerConfig,
) -> Router {
    let gateway = Arc::new(Gateway { authenticator, ..Gateway::new(services, metrics, options) });
    Router::new()
        .route("/v3/{*path}", any(handle))
        // The paths of etcd 3.3.
        .route("/v3beta/{*path}", any(handle))
        .route("/balsa/{*path}", any(handle))
        .with_state(gateway)
}

async fn handle(
    State(gateway): State<Arc<Gateway>>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
    request: Request<Body>,
) -> Response<Body> {
    match upgrade {
        Ok(upgrade) => websocket::handle(gateway, upgrade, &request),
        Err(_not_requested) => gateway.handle(request).await,
    }
}

/// Calls gRPC services for HTTP requests.
struct Gateway {
    services: Router,
    authenticator: Option<Arc<Authenticator>>,
    /// The methods, by HTTP path.
    methods: HashMap<&'static str, MethodDescriptor>,
    metrics: Arc<Metrics>,
    /// The maximum size of one message, in bytes of JSON.
    message_bytes: usize,
    sending_timeout: Duration,
}

impl Gateway {
    fn new(services: Router, metrics: Arc<Metrics>, options: &ServerConfig) -> Gateway {
        let pool = DescriptorPool::decode(balsa_proto::FILE_DESCRIPTOR_SET)
            .expect("decode the built-in descriptors");
        let methods = GATEWAY_ROUTES.iter().map(|&(path, name)| {
            let (service, name) =
                name.split_once('/').expect("GATEWAY_ROUTES names SERVICE/METHOD");
            let service =
                pool.get_service_by_name(service).expect("GATEWAY_ROUTES names a known service");
            let method = service.methods().find(|method| method.name() == name);
            (path, method.expect("GATEWAY_ROUTES names a known method"))
        });

        Gateway {
            services,
            authenticator: None,
            methods: methods.collect(),
            metrics,
            message_bytes: options.message_bytes().saturating_mul(JSON_BYTES_PER_BYTE),
            sending_timeout: options.sending_timeout,
        }
    }

    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        let (head, body) = request.into_parts();

        let found = self.method(&head.method, head.uri.path());
        let found = found.and_then(|method| Ok((method, metadata(&head.headers)?)));
        let (method, metadata) = match found {
            Ok(found) => found,
            Err(status) => return rejection(&status),
        };

        let call = Call::from_extensions(&head.extensions);
        call.set_json();
        let mut extensions = Extensions::new();
        extensions.insert(Arc::clone(call));

        let length = head.headers.get(header::CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
        let reply = self.call(method, metadata, extensions, body, length).await;

        if method.is_server_streaming() {
            return stream_response(reply, method.output());
        }
        let reply = single_response(reply, &method.output()).await;
        reply.unwrap_or_else(|status| rejection(&status))
    }

    fn method(&self, method: &Method, path: &str) -> Result<&MethodDescriptor, Status> {
        let current = path.strip_prefix("/v3beta/").map(|rest| format!("/v3/{rest}"));
        let found = self.methods.get(current.as_deref().unwrap_or(path));
        match found {
            None => Err(Status::not_found("Not Found")),
            Some(_) if method != Method::POST => Err(Status::unimplemented("Method Not Allowed")),
            Some(found) => Ok(found),
        }
    }

    /// Calls the gRPC method and waits for its first response message. Later messages are produced
    /// only as the client reads them.
    async fn call(
        &self,
        method: &MethodDescriptor,
        metadata: HeaderMap,
        extensions: Extensions,
        body: Body,
        declared: Option<u64>,
    ) -> Result<MethodResponse, Status> {
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());

        let head = Request::post(path).version(Version::HTTP_2).body(());
        let mut head = head.expect("method names are valid in a path");
        *head.headers_mut() = metadata;
        *head.extensions_mut() = extensions;
        head.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);

        let message_bytes = match self.admit(&mut head).await {
            Ok(message_bytes) => message_bytes,
            Err(rejection) => {
                discard(body).await;
                return Err(rejection);
            }
        };

        let is_stream = method.is_client_streaming();
        let call = Arc::clone(Call::from_extensions(head.extensions()));
        let incoming = BodyReader::new(body, call, self.sending_timeout);
        let mut messages = JsonMessages::new(incoming, method.input(), message_bytes, declared);

        let mut first = messages.next().await?;
        if !is_stream {
            // An empty body is a message without fields.
            first.get_or_insert_default();
        }

        let rest = is_stream.then_some(messages);
        let messages = stream::unfold((first, rest), |(mut next, mut rest)| async move {
            if next.is_none()
                && let Some(messages) = &mut rest
            {
                // As in etcd, an invalid message ends the request stream, but responses continue.
                next = messages.next().await.ok().flatten();
            }
            next.map(|message| (Ok::<_, Infallible>(with_prefix(&message)), (None, rest)))
        });

        let Ok(response) =
            self.services.clone().call(head.map(|()| Body::from_stream(messages))).await;
        let mut rest = messages_of(response);
        let first = rest.try_next().await?;
        Ok(MethodResponse { first, rest })
    }

    /// Authenticates and authorizes the caller. Returns the maximum size of a JSON message that
    /// this caller may send.
    async fn admit(&self, head: &mut Request<()>) -> Result<usize, Status> {
        if !self.metrics.methods().is_short(head.uri().path()) {
            Call::from_extensions(head.extensions())
                .set_long_lived()
                .map_err(status::from_call_error)?;
        }
        let is_anonymous = match &self.authenticator {
            Some(authenticator) => authenticator.admit(head).await?.is_some(),
            None => false,
        };
        Ok(if is_anonymous { MAX_ANONYMOUS_BYTES } else { self.message_bytes })
    }
}

/// Middleware that delays a request until the node is ready. It runs before a WebSocket is accepted
/// and before the caller is authenticated.
pub(crate) async fn when_ready(
    State(gate): State<ReadinessGate>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    let admitted = gate.admit(request.uri().path()).await;
    match admitted {
        Ok(()) => next.run(request).await,
        Err(status) => {
            discard(request.into_body()).await;
            rejection(&status)
        }
    }
}

/// Reads and discards the body of a rejected request. Leaving the body unread would reset the
/// connection, and the client might not receive the response.
async fn discard(body: Body) {
    let read = body.into_data_stream().all(async |chunk| chunk.is_ok());
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, read).await;
}

async fn single_response(
    reply: Result<MethodResponse, Status>,
    kind: &MessageDescriptor,
) -> Result<Response<Body>, Status> {
    let MethodResponse { first, mut rest } = reply?;
    let message = first.ok_or_else(|| Status::internal("the method returned no message"))?;
    // The status of the call comes after the message.
    rest.try_next().await?;
    Ok(response(StatusCode::OK, json::from_message(kind, message)?.into()))
}

/// The encoded messages that a method returns.
struct MethodResponse {
    first: Option<Bytes>,
    rest: BoxStream<Bytes>,
}

fn with_prefix(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

/// Converts a gRPC response into a stream of its messages. If the call fails, the stream ends with
/// the error status.
///
/// This does not use tonic's client, which would keep a buffer as large as the largest message. The
/// response comes from this process, so no message is split across body frames.
fn messages_of(response: Response<Body>) -> BoxStream<Bytes> {
    let check = |headers: &HeaderMap| {
        Status::from_header_map(headers)
            .filter(|status| status.code() != Code::Ok)
            .map_or(Ok(()), Err)
    };

    let (head, body) = response.into_parts();
    if let Err(status) = check(&head.headers) {
        return stream::iter([Err(status)]).boxed();
    }

    let next = move |(mut body, mut data): (Body, Bytes)| async move {
        while data.is_empty() {
            data = Bytes::new();
            let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
            else {
                return Ok(None);
            };
            match frame.map_err(|error| Status::from_error(error.into_inner()))?.into_data() {
                Ok(more) => data = more,
                Err(frame) => frame.trailers_ref().map_or(Ok(()), check)?,
            }
        }

        let length = data.split_to(PREFIX_BYTES).slice(1..).get_u32();
        Ok(Some((data.split_to(length as usize), (body, data))))
    };
    stream::try_unfold((body, Bytes::new()), next).boxed()
}

/// Builds a streaming HTTP response with one line of JSON per message. If the stream fails before
/// its first message, the response has the HTTP status of that error.
fn stream_response(
    reply: Result<MethodResponse, Status>,
    kind: MessageDescriptor,
) -> Response<Body> {
    let MethodResponse { first, rest } = match reply {
        Ok(reply) => reply,
        Err(status) => {
            return response(http_status(status.code()), Body::from(error_line(&status)));
        }
    };

    let messages = stream::iter(first.map(Ok)).chain(rest);
    let lines = messages.map(move |message| {
        let json = message.and_then(|message| json::from_message(&kind, message));
        Ok::<_, Infallible>(match json {
            Ok(json) => format!("{{\"result\":{json}}}\n"),
            Err(status) => error_line(&status),
        })
    });
    response(StatusCode::OK, Body::from_stream(lines))
}

fn error_line(status: &Status) -> String {
    format!("{{\"error\":{}}}\n", error_json(status))
}

fn error_json(status: &Status) -> String {
    serde_json::json!({ "code": status.code() as i32, "message": status.message() }).to_string()
}

fn rejection(status: &Status) -> Response<Body> {
    let mut response = response(http_status(status.code()), Body::from(error_json(status)));
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::try_from(status.message())
    {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, message);
    }
    response
}

fn response(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// Selects the HTTP headers that are passed to the gRPC service as metadata.
///
/// These are `Authorization`, `Grpc-Timeout` and the trace headers. In addition,
/// `Grpc-Metadata-NAME` is passed as `NAME`. etcd forwards more headers, but no service reads them.
fn metadata(headers: &HeaderMap) -> Result<HeaderMap, Status> {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(rest) if !rest.starts_with("grpc-") => HeaderName::try_from(rest).ok(),
            _ => matches!(name.as_str(), "authorization" | "traceparent" | "tracestate")
                .then(|| name.clone()),
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }

    if let Some(timeout) = headers.get("grpc-timeout") {
        let text = timeout.to_str().unwrap_or_default();
        let parsed = parse_timeout(text);
        let parsed = parsed.map_err(|_| {
            Status::invalid_argument(format!("invalid grpc-timeout: {}", excerpt(text)))
        })?;
        // As in etcd, zero means no timeout.
        if parsed != Duration::ZERO {
            metadata.insert("grpc-timeout", timeout.clone());
        }
    }
    Ok(metadata)
}

#[cfg(test)]
mod tests;
