//! Host and origin checks for HTTP requests. Any web page can send such requests from the browser
//! of a user who can reach the node.
//!
//! - `--host-whitelist`: the allowed `Host` names. This prevents DNS rebinding, where a page points
//!   its own name at the node. With TLS the certificate prevents that, so the list does not apply.
//! - `--cors`: the origins whose pages may read responses.
//!
//! gRPC calls are not checked: a web page cannot send them over HTTP/2, and those that it sends
//! over HTTP/1 are rejected ([`go_grpc::check_head`]).

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::middleware::Next;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};

use crate::{go_grpc, pages};

/// The `Access-Control-Allow-Origin` value that allows every origin.
const ALL: HeaderValue = HeaderValue::from_static("*");
const METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");

/// Marks a request that came over TLS.
#[derive(Clone, Copy)]
pub struct OverTls;

/// The allowed hosts and origins.
#[derive(Debug)]
pub struct Access {
    /// Host names without ports. Empty allows all.
    pub hosts: Vec<String>,
    /// Origins such as `http://example.com:8080`. Empty allows all.
    pub origins: Vec<String>,
}

/// Rejects requests for hosts that are not allowed, and adds CORS headers to the response.
pub async fn check(
    State(access): State<Arc<Access>>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    if go_grpc::is_call(&request) {
        return next.run(request).await;
    }
    let host = host(&request);
    let checks_host = !access.hosts.is_empty() && request.extensions().get::<OverTls>().is_none();
    if checks_host && !access.hosts.iter().any(|allowed| allowed == host) {
        let text = format!(
            "the host {host:?} is not allowed; if it is a name of this node, add it to the \
             node's host whitelist"
        );
        return pages::failure(StatusCode::MISDIRECTED_REQUEST, &text);
    }
    let origin = access.allowed_origin(request.headers());
    if origin.is_none() && is_foreign_websocket(&request) {
        return pages::failure(StatusCode::FORBIDDEN, "the origin is not an allowed CORS origin");
    }
    let mut response = match *request.method() {
        // A CORS preflight request.
        Method::OPTIONS => Response::new(Body::empty()),
        _ => next.run(request).await,
    };
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, METHODS);
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HEADERS);
    }
    response
}

impl Access {
    /// The `Access-Control-Allow-Origin` value, if the request's origin is allowed.
    fn allowed_origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.origins.is_empty() {
            return Some(ALL);
        }
        let origin = headers.get(header::ORIGIN)?;
        self.origins.iter().any(|allowed| allowed == origin).then(|| origin.clone())
    }
}

/// Whether this is a cross-origin WebSocket handshake. Browsers leave this check to the server.
/// (etcd does not perform it.)
fn is_foreign_websocket(request: &Request<Body>) -> bool {
    let Some(origin) = request.headers().get(header::ORIGIN) else { return false };
    let of_page = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    request.headers().contains_key(header::SEC_WEBSOCKET_KEY)
        && of_page.map(|(_, host)| host) != host
}

/// The host name in the request, without the port.
fn host<B>(request: &Request<B>) -> &str {
    let named = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let authority = request.uri().authority().map(|authority| authority.as_str());
    let host = authority.or(named).unwrap_or_default();
    let Some((name, _port)) = host.rsplit_once(':') else { return host };
    let ip = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
    match ip {
        Some(ip) => ip,
        None if name.contains([':', '[']) => host,
        None => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(headers: &[(&str, &str)]) -> Request<Body> {
        let mut request = Request::get("/v3/watch");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(Body::empty()).expect("the request is valid")
    }

    #[test]
    fn the_port_is_not_part_of_the_host() {
        for (given, name) in [
            ("localhost", "localhost"),
            ("localhost.:2379", "localhost."),
            ("127.0.0.1:2379", "127.0.0.1"),
            ("[::1]:2379", "::1"),
            ("[::1]", "[::1]"),
            ("localhost:::::", "localhost:::::"),
        ] {
            assert_eq!(host(&request(&[("host", given)])), name);
        }
        let absolute = Request::get("http://a:1/health").header("host", "b").body(());
        assert_eq!(host(&absolute.expect("the request is valid")), "a");
    }

    #[test]
    fn only_listed_origins_are_allowed() {
        let access = |origins: &[&str]| Access {
            hosts: vec![],
            origins: origins.iter().map(|&origin| origin.to_owned()).collect(),
        };
        let from = |origin| request(&[("origin", origin)]).headers().clone();
        assert_eq!(access(&[]).allowed_origin(&HeaderMap::new()), Some(ALL));
        let some = access(&["http://a:1", "https://b:2"]);
        assert_eq!(some.allowed_origin(&from("https://b:2")), from("https://b:2").remove("origin"));
        assert_eq!(some.allowed_origin(&from("http://b:2")), None);
        assert_eq!(some.allowed_origin(&HeaderMap::new()), None);
    }

    #[test]
    fn a_websocket_of_another_page_is_detected() {
        let key = ("sec-websocket-key", "x");
        let is_foreign =
            |origin| is_foreign_websocket(&request(&[("host", "a:1"), key, ("origin", origin)]));
        assert!(!is_foreign("http://a:1"));
        assert!(is_foreign("http://a:2"));
        assert!(is_foreign("null"));
        assert!(!is_foreign_websocket(&request(&[("host", "a:1"), key])), "it is no browser");
        assert!(!is_foreign_websocket(&request(&[("host", "a:1"), ("origin", "http://b")])));
    }
}
