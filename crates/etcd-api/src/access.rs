//! Host and origin checks for HTTP requests.
//!
//! Any web page can send HTTP requests to the node from the browser of a user who can reach it. Two
//! settings restrict such requests:
//!
//! - `--host-whitelist` lists the allowed `Host` names. This prevents DNS rebinding, in which a
//!   page makes its own domain name resolve to the node. The list does not apply to TLS
//!   connections, where the certificate already prevents that attack.
//! - `--cors` lists the origins whose pages may send requests, besides the node's own origin.
//!   Requests from other origins are rejected. Just omitting the CORS headers would not be enough:
//!   a browser sends a plain POST or opens a WebSocket without a preflight request, so the write
//!   would be executed and only its response hidden.
//!
//! Without these settings, everything is allowed while authentication is enabled, because a page has
//! no token. Otherwise no other origin is allowed, and a browser may use only a host name that no
//! stranger can register.
//!
//! gRPC calls skip the host and origin checks. A web page cannot make a gRPC call over HTTP/2, and
//! gRPC calls over HTTP/1 are rejected anyway ([`crate::go_grpc::check_head`]).

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::middleware::Next;
use balsa_http_server::{Call, is_grpc, quote::excerpt};
use balsa_kv_service::server::Backend;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};

use crate::{pages, redirect};

/// The `Access-Control-Allow-Origin` value that allows every origin.
const ALL: HeaderValue = HeaderValue::from_static("*");
const METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");

/// The header in which a browser says whether a request comes from a page of the same origin.
const SEC_FETCH_SITE: &str = "sec-fetch-site";
/// A header that the web console adds to its requests. A page from another origin cannot send this
/// header, because it is not among the [`HEADERS`] that CORS allows.
const REQUESTED_WITH: &str = "x-requested-with";

/// The entry of a list that allows everything.
const ANY: &str = "*";

/// The top-level domains in which nobody can register a public name.
const LOCAL_DOMAINS: [&str; 4] = ["localhost", "local", "internal", "svc"];

/// The allowed hosts and origins.
pub(crate) struct AccessPolicy {
    /// The allowed host names, without ports.
    pub hosts: Vec<String>,
    /// The allowed origins, such as `http://example.com:8080`.
    pub origins: Vec<String>,
    pub backend: Backend,
}

/// Rejects a request if its host or its origin is not allowed. Adds CORS headers to the response.
pub(crate) async fn check(
    State(access): State<Arc<AccessPolicy>>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    if is_grpc(&request) {
        return next.run(request).await;
    }

    let host = host(&request);
    let is_tls = Call::from_extensions(request.extensions()).connection.is_tls();
    if !is_tls && !access.allows_host(host, request.headers()) {
        let host = excerpt(host);
        let text = format!(
            "the host {host:?} is not allowed; if it is a name of this node, add it to the \
             node's host whitelist"
        );
        return pages::failure(StatusCode::MISDIRECTED_REQUEST, &text);
    }

    let origin = if access.origins.is_empty() && access.has_auth() {
        Some(ALL)
    } else {
        allowed_origin(&access.origins, request.headers())
    };
    let is_preflight = request.method() == Method::OPTIONS;
    if origin.is_none() && !is_preflight && is_cross_origin(&request) {
        return pages::failure(StatusCode::FORBIDDEN, "the origin is not an allowed CORS origin");
    }

    let uri = request.uri();
    let mut response = if is_preflight {
        Response::new(Body::empty())
    } else if let Some(redirect) = redirect::to_canonical(uri.path(), uri.query()) {
        // Redirect before the handler runs, because a wildcard route such as `/v3/*` would also
        // match a path that is not canonical.
        redirect
    } else {
        next.run(request).await
    };

    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, METHODS);
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HEADERS);
    }
    response
}

impl AccessPolicy {
    fn has_auth(&self) -> bool {
        self.backend.auth().status().is_enabled
    }

    fn allows_host(&self, host: &str, headers: &HeaderMap) -> bool {
        if !self.hosts.is_empty() {
            return self.hosts.iter().any(|allowed| allowed == ANY || allowed == host);
        }
        // A browser sends its origin with every request that can read or change keys.
        !headers.contains_key(header::ORIGIN)
            || self.has_auth()
            || is_local(host)
            || self.is_advertised(host)
    }

    fn is_advertised(&self, host: &str) -> bool {
        let members = self.backend.cluster().known_members().unwrap_or_default();
        let mut urls = members.iter().flat_map(|member| &member.client_urls);
        urls.any(|url| url.parse::<Uri>().is_ok_and(|url| url.host() == Some(host)))
    }
}

/// Whether a host is an IP address, or a name that public DNS does not have.
fn is_local(host: &str) -> bool {
    let host = host.trim_end_matches('.');
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    is_address || host.rsplit_once('.').is_none_or(|(_, domain)| LOCAL_DOMAINS.contains(&domain))
}

/// The `Access-Control-Allow-Origin` value, if the request's origin is among `origins`.
fn allowed_origin(origins: &[String], headers: &HeaderMap) -> Option<HeaderValue> {
    if origins.iter().any(|allowed| allowed == ANY) {
        return Some(ALL);
    }
    let origin = headers.get(header::ORIGIN)?;
    let matches = |allowed: &String| allowed == origin || without_default_port(allowed) == origin;
    origins.iter().any(matches).then(|| origin.clone())
}

/// Removes the default port from an origin, as browsers do in the `Origin` header.
fn without_default_port(origin: &str) -> &str {
    let port = if origin.starts_with("https:") { ":443" } else { ":80" };
    origin.strip_suffix(port).unwrap_or(origin)
}

/// Whether a browser sent the request on behalf of a page of another origin.
fn is_cross_origin<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    let Some(origin) = headers.get(header::ORIGIN) else { return false };

    // Prefer `Sec-Fetch-Site` and `X-Requested-With` to comparing hosts, because they also work
    // behind a proxy that rewrites the host. Browsers send `Sec-Fetch-Site` only over TLS and to
    // loopback addresses.
    if let Some(site) = headers.get(SEC_FETCH_SITE) {
        return site != "same-origin";
    }
    if headers.contains_key(REQUESTED_WITH) {
        return false;
    }

    let page = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    page.is_none_or(|(_scheme, page)| page != authority(request))
}

/// The host and the port in the request.
fn authority<B>(request: &Request<B>) -> &str {
    let named = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let authority = request.uri().authority().map(|authority| authority.as_str());
    authority.or(named).unwrap_or_default()
}

/// The host name in the request, without the port.
fn host<B>(request: &Request<B>) -> &str {
    let host = authority(request);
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
        let is_allowed = |origins: &[&str], origin| {
            let origins: Vec<String> = origins.iter().map(|&origin| origin.to_owned()).collect();
            allowed_origin(&origins, request(&[("origin", origin)]).headers()).is_some()
        };
        assert_eq!(allowed_origin(&[ANY.to_owned()], &HeaderMap::new()), Some(ALL));
        assert!(!is_allowed(&[], "http://a:1"));
        assert!(is_allowed(&["http://a:1", "https://b:2"], "https://b:2"));
        assert!(!is_allowed(&["http://a:1", "https://b:2"], "http://b:2"));

        let with_ports = ["http://a:80", "https://b:443", "https://c:80"];
        let allowed =
            ["http://a", "https://b", "https://c"].map(|origin| is_allowed(&with_ports, origin));
        assert_eq!(allowed, [true, true, false]);
    }

    #[test]
    fn a_request_of_another_page_is_detected() {
        let detects = |headers: &[(&str, &str)]| {
            is_cross_origin(&request(&[&[("host", "a:1")], headers].concat()))
        };
        assert!(!detects(&[]), "it is no browser");
        assert!(!detects(&[("origin", "http://a:1")]));
        assert!(detects(&[("origin", "http://a:2")]));
        assert!(detects(&[("origin", "null")]));
        assert!(detects(&[("origin", "https://a:1"), (SEC_FETCH_SITE, "cross-site")]));
        assert!(detects(&[("origin", "http://a:2"), (SEC_FETCH_SITE, "same-site")]));
        assert!(!detects(&[("origin", "https://proxy"), (SEC_FETCH_SITE, "same-origin")]));
        assert!(!detects(&[("origin", "http://proxy"), (REQUESTED_WITH, "console")]));

        let http2 = Request::post("https://a:1/v3/kv/put").header("origin", "https://a:1").body(());
        assert!(!is_cross_origin(&http2.expect("the request is valid")));
    }
}
