//! Parses and formats values as Go's standard library does.
//!
//! etcd and etcdctl are written in Go. Their numbers, booleans, durations and quoted strings follow
//! Go's rules, and scripts and configuration files depend on them. `balsa` and `kvctl` both use
//! this crate to accept the same values, and to draw the same tables.
//!
//! ```
//! use std::time::Duration;
//!
//! use balsa_go_syntax::{format_duration, parse_duration, parse_flag_int};
//!
//! assert_eq!(parse_flag_int("0x1_00"), Ok(256));
//! assert_eq!(parse_duration("1m30s"), Ok(Duration::from_secs(90)));
//! assert_eq!(format_duration(Duration::from_micros(1500)), "1.5ms");
//!
//! let error = parse_duration("5").unwrap_err();
//! assert_eq!(error.to_string(), r#"time: missing unit in duration "5""#);
//! ```

mod duration;
mod number;
mod string;
mod table;

use std::{error, fmt};

pub use duration::{format_duration, parse_duration, parse_signed_duration};
pub use number::{parse_bool, parse_flag_int, parse_flag_uint, parse_int, parse_uint};
pub use string::{escape_hex, quote, unquote};
pub use table::table;

/// The error for a text that cannot be parsed. Its message is the same as Go's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseError(String);

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl error::Error for ParseError {}
