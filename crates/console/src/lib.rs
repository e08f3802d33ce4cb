//! The files of Balsa's web console, and their HTTP responses.
//!
//! The console is a client of the JSON API, written in TypeScript (`console/` in the repository).
//! `make console` generates its bundle, which is checked in, and this crate embeds the bundle.
//! Members and `kvctl console` serve it under `/console/`.
//!
//! ```
//! use balsa_console::Mode;
//!
//! let request = http::Request::get("/console").body(()).unwrap();
//! let response = balsa_console::respond(request.method(), request.uri().path(), Mode::ReadOnly);
//! assert_eq!(response.headers()["location"], "console/");
//! ```

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, header};

// The crates whose types appear in this crate's signatures.
pub use {bytes, http};

/// The URL path under which the console and all its files are served.
pub const PATH: &str = "/console";

/// Whether the console offers operations that change anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The console can make changes, after the user has turned on editing.
    ReadWrite,
    /// The console offers no way to make changes. This only prevents mistakes: the API still
    /// accepts any write that the user has permission for.
    ReadOnly,
}

/// The files that the page loads, as pairs of a file name and the file's contents. Each is
/// compressed (`NAME.gz`), and all but the licences have a content hash in their names.
const BUNDLE: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

const PAGE: &str = include_str!("../bundle/index.html");

/// The security headers of every response.
///
/// The console displays keys and values, which are untrusted input. These headers therefore allow
/// the page to run only the bundle's scripts and to contact only its own origin. They also forbid
/// turning strings into markup, and embedding the page in a frame.
const SECURITY_HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::X_FRAME_OPTIONS, "DENY"),
];

/// Responds to a request for [`PATH`] or a path below it. A request for `/` is redirected to the
/// console.
pub fn respond(method: &Method, path: &str, mode: Mode) -> Response<Bytes> {
    let mut response = route(method, path, mode);
    let headers = SECURITY_HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value)));
    response.headers_mut().extend(headers);
    response
}

fn route(method: &Method, path: &str, mode: Mode) -> Response<Bytes> {
    let file = |name: &str| BUNDLE.iter().find(|file| file.0 == name).map(|file| file.1);
    let head = Response::builder();
    let text = |status, text: &'static str| {
        let head = Response::builder().status(status);
        head.header(header::CONTENT_TYPE, "text/plain; charset=utf-8").body(text.into())
    };

    let response = match path.strip_prefix("/console/") {
        _ if method != Method::GET && method != Method::HEAD => {
            text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n")
        }
        // All URLs are relative, so that a reverse proxy may add a prefix.
        None => head.status(StatusCode::FOUND).header(header::LOCATION, "console/").body("".into()),
        Some("") => {
            let mode = if mode == Mode::ReadOnly { "read-only" } else { "read-write" };
            head.header(header::CONTENT_TYPE, "text/html; charset=utf-8")
                .header(header::CACHE_CONTROL, "no-cache")
                .body(PAGE.replace("{{mode}}", mode).into())
        }
        Some(name) => match file(&format!("{name}.gz")) {
            None => text(StatusCode::NOT_FOUND, "404 page not found\n"),
            // Every browser accepts gzip.
            Some(content) => head
                .header(header::CONTENT_TYPE, content_type(name))
                .header(header::CONTENT_ENCODING, "gzip")
                .header(header::CACHE_CONTROL, "max-age=31536000, immutable")
                .body(content.into()),
        },
    };

    response.expect("the headers are constants")
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(path: &str) -> Response<Bytes> {
        respond(&Method::GET, path, Mode::ReadOnly)
    }

    #[test]
    fn the_page_has_the_mode_and_its_files_are_compressed() {
        let page = String::from_utf8(get("/console/").body().to_vec()).unwrap();
        assert!(page.contains("read-only") && !page.contains("{{"), "{page}");

        for extension in [".js", ".css", ".svg"] {
            let name = page.split('"').find(|word| word.ends_with(extension)).expect(extension);
            let file = get(&format!("/console/{name}"));
            assert!(file.body().starts_with(b"\x1f\x8b"), "{name}");
            assert_eq!(file.headers()[header::CONTENT_ENCODING], "gzip");

            for path in [format!("/console/{name}.gz"), format!("/console/../{name}")] {
                assert_eq!(get(&path).status(), StatusCode::NOT_FOUND, "{path}");
            }
        }
        assert_eq!(get("/console/index.html").status(), StatusCode::NOT_FOUND);
    }
}
