//! Checks the syntax of the names in a certificate (RFC 5280, section 4.2.1.6), as strictly as Go
//! does.

use std::net::{IpAddr, Ipv6Addr};

/// Whether the text is a domain name or is empty. The labels of the name may contain any visible
/// ASCII character.
pub(crate) fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}

/// Whether the text is valid as the domain of a name constraint. It may have a leading dot, which
/// restricts the constraint to subdomains.
pub(crate) fn is_domain_constraint(name: &str) -> bool {
    name != "." && is_domain(name.strip_prefix('.').unwrap_or(name))
}

/// Whether this is an email address (RFC 5321, section 4.1.2).
pub(crate) fn is_mailbox(address: &str) -> bool {
    let is_quoted = address.starts_with('"');
    let mut rest = address.bytes().skip(is_quoted.into());
    let mut local = Vec::new();

    while let Some(byte) = rest.next() {
        match byte {
            b'\\' => local.extend(rest.next()),
            b'"' if is_quoted => {
                let is_text = !local.iter().any(|byte| b"\0\r\n".contains(byte));
                return is_text && rest.next() == Some(b'@') && is_domain_in(rest);
            }
            b'@' if !is_quoted => {
                let has_atoms = local.split(|byte| *byte == b'.').all(|atom| !atom.is_empty());
                return has_atoms && is_domain_in(rest);
            }
            b'\t' => return false,
            _ if is_quoted || is_alphanumeric_or(byte, b"!#$%&'*+-/=?^_`{|}~.") => local.push(byte),
            _ => return false,
        }
    }
    false
}

fn is_domain_in(bytes: impl Iterator<Item = u8>) -> bool {
    is_domain(&bytes.map(char::from).collect::<String>())
}

/// Returns the host of a URI, without the port (RFC 3986, section 3). Returns an empty string if
/// the URI has no host, and `None` if the URI is malformed.
pub(crate) fn uri_host(uri: &str) -> Option<&str> {
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.bytes().any(|byte| byte.is_ascii_control()) || !has_valid_escapes(fragment) {
        return None;
    }

    let uri = uri.split_once('?').map_or(uri, |(start, _query)| start);
    let (scheme, rest) = match uri.split_once(':') {
        Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
        Some((start, _)) if !start.contains('/') => return None,
        _ => ("", uri),
    };
    if !scheme.is_empty() && !rest.starts_with('/') {
        // An opaque URI, such as `urn:uuid:…`, has no host.
        return Some("");
    }
    if !has_valid_escapes(rest) {
        return None;
    }

    let Some(rest) = rest.strip_prefix("//") else { return Some("") };
    let authority = rest.split_once('/').map_or(rest, |(authority, _path)| authority);
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port),
        _ => (address, ""),
    };

    let is_host = match host.strip_prefix('[') {
        Some(literal) => {
            let literal = literal.strip_suffix(']')?;
            let (address, zone) = literal.split_once("%25").unwrap_or((literal, "none"));
            let is_zone = zone.bytes().all(|byte| is_alphanumeric_or(byte, b"-._~"));
            address.parse::<Ipv6Addr>().is_ok() && is_zone && !zone.is_empty()
        }
        None if host.contains(':') && scheme.to_ascii_lowercase().starts_with("http") => false,
        // The only ASCII character that may be escaped here is the percent sign.
        None => (host.split("%25").flat_map(str::bytes))
            .all(|byte| is_alphanumeric_or(byte, b"-._~!$&'()*+,;=:]<>\"")),
    };
    let is_valid = is_host
        && is_domain(address)
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && user.bytes().all(|byte| is_alphanumeric_or(byte, b"-._~!$&'()*+,;=:%@"));
    is_valid.then_some(host)
}

/// Whether the host of a URI is a domain name. Name constraints cannot be applied to any other URI.
pub(crate) fn has_domain(uri: &str) -> bool {
    let host = uri_host(uri).unwrap_or_default();
    let is_address = host.contains(':') || host.parse::<IpAddr>().is_ok();
    !host.is_empty() && is_domain(host) && !is_address
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| is_alphanumeric_or(byte, b"+-."))
}

/// Whether two hexadecimal digits follow each `%`.
fn has_valid_escapes(text: &str) -> bool {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    text.split('%').skip(1).all(is_escape)
}

fn is_alphanumeric_or(byte: u8, others: &[u8]) -> bool {
    byte.is_ascii_alphanumeric() || others.contains(&byte)
}
