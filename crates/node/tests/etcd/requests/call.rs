//! Sends one HTTP/2 request, valid or not, and returns the response in a comparable form.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::Read as _;
use std::pin::Pin;
use std::time::Duration;

use balsa_proto::etcdserverpb::LeaseTimeToLiveResponse;
use balsa_testkit::process::STEP_TIMEOUT;
use balsa_testkit::process::methods::framed;
use bytes::Bytes;
use flate2::bufread::GzDecoder;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request};
use http_body::Body as _;
use prost::Message;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower_service::Service;

use crate::etcdctl::wire;

/// A test case: one request, which may be invalid.
#[derive(Clone, Debug)]
pub(super) struct Row {
    /// Its name in the output of a failed test.
    pub name: String,
    method: Method,
    path: String,
    headers: BTreeMap<&'static str, &'static str>,
    /// The whole body, including gRPC framing.
    body: Bytes,
}

/// A node's response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The HTTP status.
    pub http: u16,
    /// The gRPC code and message; `None` for a non-gRPC response.
    pub status: Option<(tonic::Code, String)>,
    /// The rest of the response, without the term in the header.
    pub content: String,
}

impl Row {
    /// A valid call of a method of `KV`.
    pub(super) fn kv(name: impl Into<String>, method: &str, message: &impl Message) -> Row {
        Row::post(name, &format!("/etcdserverpb.KV/{method}"), framed(0, &message.encode_to_vec()))
    }

    /// A call with any body.
    pub(super) fn post(name: impl Into<String>, path: &str, body: impl Into<Bytes>) -> Row {
        let headers = [("content-type", "application/grpc"), ("te", "trailers")];
        Row {
            name: name.into(),
            method: Method::POST,
            path: path.to_owned(),
            headers: headers.into(),
            body: body.into(),
        }
    }

    /// Sets a header.
    pub(super) fn with(mut self, name: &'static str, value: &'static str) -> Row {
        self.headers.insert(name, value);
        self
    }

    /// Removes a header.
    pub(super) fn without(mut self, name: &'static str) -> Row {
        self.headers.remove(name);
        self
    }

    /// Sets the HTTP method.
    pub(super) fn with_method(mut self, method: Method) -> Row {
        self.method = method;
        self
    }

    /// Sends the request to a node. The outcome records a connection that closes without a
    /// response.
    pub(super) async fn send(&self, channel: &mut Channel, limit: Duration) -> Outcome {
        let mut request = Request::new(Body::new(axum::body::Body::from(self.body.clone())));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.path.parse().expect("parse path");
        for (name, value) in &self.headers {
            let value = HeaderValue::from_static(value);
            request.headers_mut().insert(HeaderName::from_static(name), value);
        }
        let outcome = timeout(limit, exchange(channel, request, &self.path)).await;
        let outcome = outcome.unwrap_or_else(|_| Err("no response".to_owned()));
        outcome.unwrap_or_else(|error| Outcome { http: 0, status: None, content: error })
    }
}

async fn exchange(
    channel: &mut Channel,
    request: Request<Body>,
    path: &str,
) -> Result<Outcome, String> {
    let describe = |error: &dyn std::error::Error| {
        error.source().map_or_else(|| error.to_string(), |source| source.to_string())
    };
    poll_fn(|context| channel.poll_ready(context)).await.map_err(|error| describe(&error))?;
    let response = channel.call(request).await.map_err(|error| describe(&error))?;
    let (head, mut body) = response.into_parts();
    let mut trailers = head.headers.clone();
    let mut bytes = Vec::new();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        match frame.map_err(|status| describe(&status))?.into_data() {
            Ok(data) => bytes.extend_from_slice(&data),
            Err(frame) => trailers.extend(frame.into_trailers().unwrap_or_default()),
        }
    }
    let status = status(&trailers);
    let content =
        if status.is_some() { messages(&bytes, path) } else { text(&head.headers, &bytes) };
    Ok(Outcome { http: head.status.as_u16(), status, content })
}

fn status(headers: &HeaderMap) -> Option<(tonic::Code, String)> {
    let status = Status::from_header_map(headers)?;
    // Some builds of Go's protobuf use non-breaking spaces in their errors.
    Some((status.code(), status.message().replace('\u{a0}', " ")))
}

/// The messages of a response, each without the term.
fn messages(mut bytes: &[u8], path: &str) -> String {
    let mut all = Vec::new();
    while let Some((head, rest)) = bytes.split_at_checked(5) {
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        let (mut message, rest) = rest.split_at(length.min(rest.len()));
        let mut decompressed = Vec::new();
        if head[0] == 1 {
            GzDecoder::new(message).read_to_end(&mut decompressed).expect("decompress a response");
            message = &decompressed;
        }
        let comparable = match path.rsplit('/').next() {
            // Only the `RangeResponse` in the first field is compared.
            Some("RangeStream") => wire::first_content(message),
            Some("LeaseTimeToLive") => without_elapsed_time(message),
            _ => None,
        };
        let message = comparable.as_deref().unwrap_or(message);
        let message = wire::without_term(message).unwrap_or_else(|| message.to_vec());
        all.push(message.escape_ascii().to_string());
        bytes = rest;
    }
    all.join("; ")
}

/// The response with the remaining TTL that it would have had right after the grant, since the time
/// in between varies. Returns `None` if the lease was not granted a moment ago.
fn without_elapsed_time(message: &[u8]) -> Option<Vec<u8>> {
    let response = LeaseTimeToLiveResponse::decode(message).ok()?;
    let granted = response.granted_ttl;
    let recent = (granted - STEP_TIMEOUT.as_secs() as i64).max(0)..granted;
    let is_recent = recent.contains(&response.ttl);
    is_recent.then(|| LeaseTimeToLiveResponse { ttl: granted - 1, ..response }.encode_to_vec())
}

/// The text of a non-gRPC response.
fn text(headers: &HeaderMap, bytes: &[u8]) -> String {
    let kind = headers.get("content-type").map(|kind| String::from_utf8_lossy(kind.as_bytes()));
    format!("{}: {}", kind.unwrap_or_default(), bytes.escape_ascii())
}
