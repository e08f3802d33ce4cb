//! Mimics the server of grpc-go, because some clients depend on its behavior.
//!
//! Request headers are checked in the same order, with the same error codes and messages. Unlike in
//! grpc-go, an error message quotes only the beginning of a long value.

use std::time::Duration;

use balsa_http_server::quote::{MAX_QUOTED_BYTES, excerpt};
use http::{HeaderMap, HeaderName, Method, Request, StatusCode, header};
use tonic::{Code, Status};

const GRPC: &str = "application/grpc";

/// Why a request's headers were rejected.
#[derive(Debug)]
pub(crate) struct HeadRejection {
    /// The gRPC status.
    pub status: Status,
    /// The HTTP status.
    pub http: StatusCode,
}

/// Checks the headers of a call. Returns the client's timeout, if any.
///
/// # Errors
///
/// If a header is invalid. The error describes the first check that failed.
pub(crate) fn check_head<B>(request: &Request<B>) -> Result<Option<Duration>, HeadRejection> {
    let headers = request.headers();
    let reject =
        |http, code, text: String| Err(HeadRejection { status: Status::new(code, text), http });

    let kind = headers.get(header::CONTENT_TYPE).map_or("", |kind| kind.to_str().unwrap_or(""));
    if !is_grpc(kind) {
        let text = format!("invalid gRPC request content-type {:?}", excerpt(kind));
        return reject(StatusCode::UNSUPPORTED_MEDIA_TYPE, Code::InvalidArgument, text);
    }

    let limit = match timeout(headers).and_then(|limit| check_metadata(headers).map(|()| limit)) {
        Ok(limit) => limit,
        Err(text) => return reject(StatusCode::BAD_REQUEST, Code::Internal, text),
    };

    if request.method() != Method::POST {
        let method = excerpt(request.method().as_str());
        let text = format!("Received a HEADERS frame with :method {method:?} which should be POST");
        return reject(StatusCode::METHOD_NOT_ALLOWED, Code::Internal, text);
    }

    if let Some(encoding) = headers.get(&GRPC_ENCODING)
        && encoding != "identity"
        && encoding != "gzip"
    {
        let encoding = excerpt(encoding.to_str().unwrap_or(""));
        let text = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
        return reject(StatusCode::OK, Code::Unimplemented, text);
    }

    // The query counts as part of the method's name, and no method has one.
    if let Some(path) = request.uri().path_and_query().filter(|path| path.query().is_some()) {
        return Err(HeadRejection { status: unknown_method(path.as_str()), http: StatusCode::OK });
    }

    Ok(limit)
}

/// Returns whether the messages of a call may be compressed with gzip. Also removes the
/// `grpc-encoding` header, because the service receives the messages decompressed.
pub(crate) fn take_gzip_encoding(headers: &mut HeaderMap) -> bool {
    headers.remove(&GRPC_ENCODING).is_some_and(|encoding| encoding == "gzip")
}

/// Whether a content type is `application/grpc`, alone or with a subtype or a parameter.
fn is_grpc(kind: &str) -> bool {
    kind.strip_prefix(GRPC).is_some_and(|rest| rest.is_empty() || rest.starts_with(['+', ';']))
}

fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, String> {
    let Some(text) = headers.get(&GRPC_TIMEOUT) else { return Ok(None) };
    let limit = parse_timeout(text.to_str().unwrap_or(""));
    limit.map(Some).map_err(|error| format!("malformed grpc-timeout: {error}"))
}

/// Checks that binary metadata is valid base64.
fn check_metadata(headers: &HeaderMap) -> Result<(), String> {
    for (name, value) in headers.iter().filter(|(name, _)| name.as_str().ends_with("-bin")) {
        if let Some(place) = not_base64(value.as_bytes()) {
            let name = excerpt(name);
            let value = excerpt(value);
            return Err(format!(
                "malformed binary metadata {value:?} in header {name:?}: \
                 illegal base64 data at input byte {place}"
            ));
        }
    }
    Ok(())
}

/// Returns the position of the first byte that is not valid base64, or `None` if the whole text is
/// valid. Padding is optional.
fn not_base64(text: &[u8]) -> Option<usize> {
    let end = if text.len().is_multiple_of(4) {
        text.iter().rposition(|byte| *byte != b'=').map_or(0, |last| last + 1)
    } else {
        text.len()
    };
    let is_letter = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/".contains(byte);
    let wrong = text[..end].iter().position(|byte| !is_letter(byte));
    // A single character at the end encodes no byte, and three padding characters are never needed.
    wrong.or_else(|| (end % 4 == 1 || text.len() - end > 2).then_some(end))
}

/// The maximum length of a timeout: eight digits and a unit.
const MAX_TIMEOUT_LENGTH: usize = 9;

/// Parses the header `grpc-timeout`.
///
/// # Errors
///
/// If the header is malformed. The error is the message that grpc-go returns.
pub(crate) fn parse_timeout(text: &str) -> Result<Duration, String> {
    if text.len() < 2 {
        return Err(format!("transport: timeout string is too short: {text:?}"));
    }
    if text.len() > MAX_TIMEOUT_LENGTH {
        return Err(format!("transport: timeout string is too long: {:?}", excerpt(text)));
    }

    let unit: fn(u64) -> Duration = match text.as_bytes()[text.len() - 1] {
        b'H' => |n| Duration::from_secs(n * 3600),
        b'M' => |n| Duration::from_secs(n * 60),
        b'S' => Duration::from_secs,
        b'm' => Duration::from_millis,
        b'u' => Duration::from_micros,
        b'n' => Duration::from_nanos,
        _ => return Err(format!("transport: timeout unit is not recognized: {text:?}")),
    };

    let digits = &text[..text.len() - 1];
    // `parse` would accept a sign.
    let number = digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse());
    match number {
        Some(Ok(number)) => Ok(unit(number)),
        _ => Err(format!("strconv.ParseUint: parsing {digits:?}: invalid syntax")),
    }
}

static GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
static GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Replaces the status in a response's headers with the code and message that grpc-go would send.
/// `path` is the request's path, and `message_bytes` is the size limit for messages.
pub(crate) fn reword_status(headers: &mut HeaderMap, path: &str, message_bytes: usize) {
    // Successful calls have their status in the trailers, not here.
    if !headers.contains_key(&GRPC_STATUS) {
        return;
    }
    let Some(status) = Status::from_header_map(headers) else { return };
    let Some(status) = reworded(&status, path, message_bytes) else { return };
    replace_status(headers, &status);
}

/// Truncates a long name in the errors `symbol '…' not found` and `file '…' not found`. tonic's
/// reflection service repeats the whole name from the request in these errors.
pub(crate) fn shorten_reflection_error(trailers: &mut HeaderMap) {
    if trailers.get(&GRPC_MESSAGE).is_some_and(|message| message.len() > MAX_QUOTED_BYTES)
        && let Some(status) = Status::from_header_map(trailers)
        && let Some((kind @ ("symbol" | "file"), rest)) = status.message().split_once(" '")
        && let Some(name) = rest.strip_suffix("' not found")
    {
        let message = format!("{kind} '{}' not found", excerpt(name));
        replace_status(trailers, &Status::new(status.code(), message));
    }
}

fn replace_status(headers: &mut HeaderMap, status: &Status) {
    headers.remove(&GRPC_STATUS);
    headers.remove(&GRPC_MESSAGE);
    // This cannot fail: invalid characters are escaped.
    let _ = status.add_header(headers);
}

/// The status for a request whose path names no known method.
pub(crate) fn unknown_method(path: &str) -> Status {
    let name = path.strip_prefix('/').unwrap_or(path);
    let text = match name.rsplit_once('/') {
        Some((service, _)) if service.contains('/') => return unknown_service(service),
        Some((service, method)) => {
            format!("unknown method {} for service {}", excerpt(method), excerpt(service))
        }
        None => format!("malformed method name: {:?}", excerpt(path)),
    };
    Status::unimplemented(text)
}

/// The status for a service that does not exist.
pub(crate) fn unknown_service(service: &str) -> Status {
    Status::unimplemented(format!("unknown service {}", excerpt(service)))
}

/// Translates one of tonic's statuses to the status that grpc-go would return. Returns `None` if no
/// translation is needed.
fn reworded(status: &Status, path: &str, message_bytes: usize) -> Option<Status> {
    let message = status.message();
    match status.code() {
        Code::Unimplemented if message.is_empty() => Some(unknown_method(path)),
        Code::OutOfRange => {
            let rest = message.strip_prefix("Error, decoded message length too large: found ")?;
            let found: u64 = rest.split_once(' ')?.0.parse().ok()?;
            Some(Status::resource_exhausted(format!(
                "grpc: received message larger than max ({found} vs. {message_bytes})"
            )))
        }
        Code::Internal => Some(broken_message(message)?),
        _ => None,
    }
}

fn broken_message(message: &str) -> Option<Status> {
    let flag = "protocol error: received message with invalid compression flag: ";

    if message.starts_with("failed to decode Protobuf message: ") {
        let cause = if message.ends_with("data is not UTF-8 encoded") {
            "string field contains invalid UTF-8"
        } else {
            "proto: cannot parse invalid wire-format data"
        };
        Some(Status::internal(format!("grpc: error unmarshalling request: {cause}")))
    } else if message == "Unexpected EOF decoding stream." {
        Some(Status::unknown("unexpected EOF"))
    } else if message.starts_with("protocol error: received message with compressed-flag") {
        Some(Status::internal("grpc: compressed flag set with identity or empty encoding"))
    } else {
        let flag = message.strip_prefix(flag)?.split(' ').next()?;
        Some(Status::internal(format!("grpc: received unexpected payload format {flag}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected(name: &'static str, value: &str) -> (StatusCode, Code, String) {
        let request = Request::post("/a/b").header(header::CONTENT_TYPE, "application/grpc");
        let mut request = request.body(()).expect("the request is valid");
        request.headers_mut().insert(name, value.parse().expect("parse the header value"));
        let rejection = check_head(&request).expect_err("it is rejected");
        (rejection.http, rejection.status.code(), rejection.status.message().to_owned())
    }

    #[test]
    fn a_valid_head_passes_with_its_timeout() {
        for kind in ["application/grpc", "application/grpc+proto", "application/grpc;a=b"] {
            let request = Request::post("/a/b").header("content-type", kind);
            let request = request.header("grpc-timeout", "3S").header("x-bin", "YWI=");
            let limit = check_head(&request.body(()).expect("the request is valid"));
            assert_eq!(limit.expect("the headers are accepted"), Some(Duration::from_secs(3)));
        }
    }

    #[test]
    fn the_first_fault_is_reported() {
        let (http, code, _) = rejected("content-type", "application/grpcx");
        assert_eq!((http, code), (StatusCode::UNSUPPORTED_MEDIA_TYPE, Code::InvalidArgument));
        let (http, code, text) = rejected("grpc-timeout", "soon");
        assert_eq!((http, code), (StatusCode::BAD_REQUEST, Code::Internal));
        assert!(text.starts_with("malformed grpc-timeout: "), "{text}");
        let (http, code, _) = rejected("grpc-encoding", "zstd");
        assert_eq!((http, code), (StatusCode::OK, Code::Unimplemented));
    }

    #[test]
    fn errors_quote_only_the_beginning_of_a_long_value() {
        let long = "!".repeat(4000);
        let headers = ["content-type", "grpc-timeout", "grpc-encoding", "x-bin"];
        let mut messages = headers.map(|name| rejected(name, &long).2).to_vec();
        for path in [format!("/{long}"), format!("/a/{long}"), format!("/{long}/b/c")] {
            messages.push(unknown_method(&path).message().to_owned());
        }

        let mut trailers = HeaderMap::new();
        replace_status(&mut trailers, &Status::not_found(format!("symbol '{long}' not found")));
        shorten_reflection_error(&mut trailers);
        messages
            .extend(Status::from_header_map(&trailers).map(|status| status.message().to_owned()));

        for message in messages {
            assert!((99..=100).contains(&message.matches('!').count()), "{message}");
        }
    }

    #[test]
    fn invalid_base64_is_detected() {
        for valid in ["", "YQ==", "YQ", "YWI=", "YWI", "YWJj", "+/+/"] {
            assert_eq!(not_base64(valid.as_bytes()), None, "{valid}");
        }
        for (wrong, place) in [("!!!", 0), ("YW!j", 2), ("Y", 1), ("YWJjZ", 5), ("A===", 1)] {
            assert_eq!(not_base64(wrong.as_bytes()), Some(place), "{wrong}");
        }
    }

    #[test]
    fn units_are_those_of_grpc() {
        for (text, expected) in [
            ("99999999H", Duration::from_secs(99_999_999 * 3600)),
            ("2M", Duration::from_secs(120)),
            ("3S", Duration::from_secs(3)),
            ("4m", Duration::from_millis(4)),
            ("5u", Duration::from_micros(5)),
            ("6n", Duration::from_nanos(6)),
        ] {
            assert_eq!(parse_timeout(text), Ok(expected));
        }
    }

    #[test]
    fn invalid_timeouts_have_the_errors_of_go() {
        for (text, expected) in [
            ("", "transport: timeout string is too short: \"\""),
            ("123456789S", "transport: timeout string is too long: \"123456789S\""),
            ("1d", "transport: timeout unit is not recognized: \"1d\""),
            ("+1S", "strconv.ParseUint: parsing \"+1\": invalid syntax"),
        ] {
            assert_eq!(parse_timeout(text), Err(expected.to_owned()));
        }
    }

    fn reworded_status(status: &Status) -> (Code, String) {
        let mut headers = HeaderMap::new();
        status.add_header(&mut headers).expect("the status fits into headers");
        reword_status(&mut headers, "/a.B/C", 20);
        let status = Status::from_header_map(&headers).expect("the headers carry a gRPC status");
        (status.code(), status.message().to_owned())
    }

    #[test]
    fn a_message_too_large_has_the_error_of_go() {
        let text =
            "Error, decoded message length too large: found 30 bytes, the limit is: 20 bytes";
        let expected = "grpc: received message larger than max (30 vs. 20)".to_owned();
        assert_eq!(
            reworded_status(&Status::out_of_range(text)),
            (Code::ResourceExhausted, expected)
        );
    }

    #[test]
    fn an_unknown_method_is_named() {
        let expected = "unknown method C for service a.B".to_owned();
        assert_eq!(reworded_status(&Status::unimplemented("")), (Code::Unimplemented, expected));
        assert_eq!(unknown_method("/a/b/c").message(), "unknown service a/b");
        assert_eq!(unknown_method("/a").message(), "malformed method name: \"/a\"");
    }

    #[test]
    fn other_errors_stay() {
        for status in [
            Status::out_of_range("etcdserver: mvcc: required revision has been compacted"),
            Status::unimplemented("not served"),
            Status::internal("the disk is gone"),
        ] {
            assert_eq!(reworded_status(&status), (status.code(), status.message().to_owned()));
        }
        let mut nothing = HeaderMap::new();
        reword_status(&mut nothing, "/a.B/C", 20);
        assert!(nothing.is_empty());
    }
}
