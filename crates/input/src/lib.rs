//! Reads settings as people save and type them. The server, `kvctl` and the client all use it.
//!
//! Editors add byte order marks and CRLF, `echo` adds a line end, and `docker --env-file` keeps
//! quotation marks. Such input gives the same result as the clean input, or an error that names the
//! cause. No error quotes the input, which may be a secret.
//!
//! ```
//! assert_eq!(balsa_input::clean("\"http://a:2379\"\r\n"), "http://a:2379");
//! assert!(balsa_input::list("a:1, b:2,\n").eq(["a:1", "b:2"]));
//! assert_eq!(balsa_input::size("2 GiB"), Ok(2 << 30));
//! ```

mod file;
pub mod pem;
mod value;

use std::{error, fmt, io};

pub use file::{decode, decode_lossy, read_bytes, read_password, read_text};
pub use value::{clean, is_padded, list, password, size, variable_value, variables};

/// Why an input cannot be used. The caller adds which file or flag it came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputError(String);

impl InputError {
    fn new(why: impl Into<String>) -> InputError {
        InputError(why.into())
    }
}

impl fmt::Display for InputError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl error::Error for InputError {}

impl From<InputError> for io::Error {
    fn from(error: InputError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// The byte order mark.
const BOM: char = '\u{feff}';
