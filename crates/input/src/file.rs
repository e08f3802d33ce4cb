//! Text files. They are in UTF-8, or in UTF-16 after a byte order mark.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use encoding_rs::UTF_8;

use crate::{InputError, password};

/// The size limit of a file. It stops a mistaken path to a snapshot or a device early.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Reads a file with settings, certificates or keys.
///
/// # Errors
///
/// The file cannot be read, or is larger than 64 MiB.
pub fn read_bytes(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(InputError::new("it is too large: the limit is 64 MiB").into());
    }
    Ok(bytes)
}

/// Reads a text file.
///
/// # Errors
///
/// Those of [`read_bytes`] and [`decode`].
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(decode(&read_bytes(path)?)?)
}

/// Reads a file with a [`password`].
///
/// # Errors
///
/// Those of [`read_text`].
pub fn read_password(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(password(&read_text(path)?).to_owned())
}

/// Decodes a text, and removes its byte order mark.
///
/// # Errors
///
/// The text is in another encoding, or has NUL characters.
pub fn decode(bytes: &[u8]) -> Result<String, InputError> {
    let (text, _, has_errors) = UTF_8.decode(bytes);
    if has_errors || text.contains('\0') {
        return Err(InputError::new(
            "it is neither in UTF-8, nor in UTF-16 with a byte order mark. Save it as UTF-8",
        ));
    }
    Ok(text.into_owned())
}

/// Like [`decode`], but replaces invalid bytes. Use it for a format that is ASCII except in its
/// comments.
pub fn decode_lossy(bytes: &[u8]) -> String {
    UTF_8.decode(bytes).0.into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        let marked = "\u{feff}größe";
        for bytes in
            [marked.into(), utf16(marked, u16::to_le_bytes), utf16(marked, u16::to_be_bytes)]
        {
            assert_eq!(decode(&bytes).as_deref(), Ok("größe"));
        }
    }

    #[test]
    fn other_encodings_are_refused() {
        for bytes in
            [b"gr\xf6\xdfe".to_vec(), utf16("plain", u16::to_le_bytes), b"\xff\xfea".to_vec()]
        {
            assert!(decode(&bytes).unwrap_err().to_string().contains("Save it as UTF-8"));
        }
    }

    #[test]
    fn an_endless_file_is_refused() {
        assert!(read_bytes("/dev/zero").unwrap_err().to_string().contains("too large"));
    }
}
