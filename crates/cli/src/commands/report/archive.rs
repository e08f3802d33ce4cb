//! Packs the files of a report into a `tar.gz` archive.

use std::io;
use std::time::SystemTime;

use flate2::Compression;
use flate2::write::GzEncoder;

/// The maximum length of a name that [`file_name`] returns.
const MAX_NAME_CHARS: usize = 64;

/// Builds an archive with `files` in the directory `root`. Each file is a path and a text.
pub(super) fn pack(
    root: &str,
    time: SystemTime,
    files: &[(String, String)],
) -> io::Result<Vec<u8>> {
    let seconds = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));

    for (path, text) in files {
        let text = without_credentials(text);
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(seconds);
        archive.append_data(&mut header, format!("{root}/{path}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

/// Makes a file name of a text that a server has sent, which may contain `/` or `..`.
pub(super) fn file_name(text: &str) -> String {
    let text = without_credentials(text);
    let is_safe = |at: usize, c: char| c.is_ascii_alphanumeric() || (at > 0 && "-.".contains(c));
    let chars = text.chars().take(MAX_NAME_CHARS).enumerate();
    chars.map(|(at, c)| if is_safe(at, c) { c } else { '_' }).collect()
}

/// Removes the user, the password and the query from each URL in a text. etcd accepts these in a
/// member's URLs, and repeats them in its responses.
pub(super) fn without_credentials(text: &str) -> String {
    // A backslash ends a URL too, so that an escape sequence in JSON stays intact.
    let ends_url = |c: char| c.is_whitespace() || c == '"' || c == '\\';

    let mut pieces = text.split("://");
    let mut clean = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (url, rest) = piece.split_at(piece.find(ends_url).unwrap_or(piece.len()));
        let (authority, tail) = url.split_at(url.find(['/', '?', '#']).unwrap_or(url.len()));
        let address = authority.rsplit('@').next().unwrap_or_default();
        // A fragment after a path is a link to a section of the manual.
        let path = if tail.starts_with('/') { tail.split('?').next() } else { None };
        clean.extend(["://", address, path.unwrap_or_default(), rest]);
    }
    clean
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_lose_only_their_credentials() {
        for (text, clean) in [
            ("ann@example.com asks why?", "ann@example.com asks why?"),
            (r#"["http://u:p@ss@a:1?t=x", "b@c"]"#, r#"["http://a:1", "b@c"]"#),
            ("a=http://a:1,b=https://u:p,w@b:2#x ü", "a=http://a:1,b=https://b:2 ü"),
            (r#""s3://id:key@bucket/a?sig=x\"b""#, r#""s3://bucket/a\"b""#),
            ("https://a/b.html#c ://", "https://a/b.html#c ://"),
        ] {
            assert_eq!(without_credentials(text), clean);
        }
    }

    #[test]
    fn a_name_cannot_leave_its_directory() {
        assert_eq!(file_name("etcd-0.example"), "etcd-0.example");
        assert_eq!(file_name("../../ü"), "_._..__");
        assert_eq!(file_name(&"a".repeat(1000)).len(), MAX_NAME_CHARS);
    }
}
