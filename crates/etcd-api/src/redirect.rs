//! Redirects a path such as `//health` to its canonical form, as Go's HTTP server does.
//!
//! Such paths come from joining a base URL that ends with a slash and a path that begins with one.

use http::{HeaderValue, Response, StatusCode, header};

/// Returns a redirect if the path has empty, `.` or `..` segments. The status is 307, which tells
/// the client to repeat the request with the same method and body.
pub(crate) fn to_canonical<B: Default>(path: &str, query: Option<&str>) -> Option<Response<B>> {
    // Browsers would read `/\host` as the address of another server.
    let mut location = canonical(path)?.replace('\\', "%5C");
    if let Some(query) = query.filter(|query| !query.is_empty()) {
        location = format!("{location}?{query}");
    }

    let mut response = Response::new(B::default());
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(header::LOCATION, HeaderValue::try_from(location).ok()?);
    Some(response)
}

/// The canonical form of a path, if that is different. A trailing slash is kept.
fn canonical(path: &str) -> Option<String> {
    let is_relative = |segment| matches!(segment, "." | "..");
    if !path.contains("//") && !path.split('/').any(is_relative) {
        return None;
    }

    let mut canonical = String::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => canonical.truncate(canonical.rfind('/').unwrap_or(0)),
            name => canonical.extend(["/", name]),
        }
    }

    if canonical.is_empty() || path.ends_with('/') {
        canonical.push('/');
    }
    Some(canonical)
}
