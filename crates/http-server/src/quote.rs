//! Quotes a client's input in errors and log lines.
//!
//! Only the beginning of a value is quoted, because quoting all of it would allow a cheap denial of
//! service. With HTTP/2 header compression, a client can repeat a header of 4 KiB by sending one
//! byte, and escaping makes that text up to nine times as long. A little traffic could thus keep
//! the connection threads busy formatting errors.

/// How much of a value is quoted, in bytes.
pub const MAX_QUOTED_BYTES: usize = 100;

/// The beginning of a value, for an error message. Invalid UTF-8 is replaced.
pub fn excerpt(value: impl AsRef<[u8]>) -> String {
    let (shown, ellipsis) = cut(value.as_ref(), MAX_QUOTED_BYTES);
    format!("{}{ellipsis}", String::from_utf8_lossy(shown))
}

/// The beginning of a value, for a log line. Every byte that is not printable ASCII is escaped.
pub fn escaped(value: impl AsRef<[u8]>) -> String {
    escaped_up_to(value.as_ref(), MAX_QUOTED_BYTES)
}

/// Like [`escaped`], but keeps up to `max_bytes` of the value.
pub fn escaped_up_to(value: &[u8], max_bytes: usize) -> String {
    let (shown, ellipsis) = cut(value, max_bytes);
    format!("{}{ellipsis}", shown.escape_ascii())
}

fn cut(value: &[u8], max_bytes: usize) -> (&[u8], &'static str) {
    if value.len() > max_bytes { (&value[..max_bytes], "…") } else { (value, "") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_value_is_cut() {
        let longest = "a".repeat(100);
        assert_eq!(excerpt(&longest), longest);
        assert_eq!(excerpt(format!("{longest}b")), format!("{longest}…"));
        assert_eq!(
            excerpt(format!("a{}", "ü".repeat(50))),
            format!("a{}\u{fffd}…", "ü".repeat(49))
        );
        assert_eq!(escaped([0xff; 101]), format!("{}…", "\\xff".repeat(100)));
    }
}
