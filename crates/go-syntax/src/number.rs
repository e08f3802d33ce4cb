//! Integers and booleans, as in Go's package `strconv`.

use std::num::IntErrorKind;

use crate::{ParseError, quote};

const INVALID_SYNTAX: &str = "invalid syntax";
const OUT_OF_RANGE: &str = "value out of range";

/// Parses a signed integer in the given base, without a prefix or underscores.
///
/// # Errors
///
/// [`ParseError`] if the text is not a number in this base, or is out of range.
///
/// # Panics
///
/// If the base is not between 2 and 36.
pub fn parse_int(text: &str, base: u32) -> Result<i64, ParseError> {
    signed(text, |digits| magnitude(digits, base))
}

/// Parses an unsigned integer in the given base, without a sign, a prefix or underscores.
///
/// # Errors
///
/// [`ParseError`] if the text is not a number in this base, or is out of range.
///
/// # Panics
///
/// If the base is not between 2 and 36.
pub fn parse_uint(text: &str, base: u32) -> Result<u64, ParseError> {
    magnitude(text, base).map_err(|reason| error("ParseUint", text, reason))
}

/// Parses a signed integer as Go parses a command-line flag. The number is decimal unless it has
/// one of the prefixes `0x`, `0o`, `0b` or `0`. Underscores may separate the digits.
///
/// # Errors
///
/// [`ParseError`] if the text is not a number, or is out of range.
pub fn parse_flag_int(text: &str) -> Result<i64, ParseError> {
    signed(text, literal)
}

/// Like [`parse_flag_int`], but for an unsigned integer.
///
/// # Errors
///
/// [`ParseError`] if the text is not a number, has a sign, or is out of range.
pub fn parse_flag_uint(text: &str) -> Result<u64, ParseError> {
    literal(text).map_err(|reason| error("ParseUint", text, reason))
}

/// Parses a boolean in any spelling that Go accepts.
///
/// # Errors
///
/// [`ParseError`] if the text is not a boolean.
pub fn parse_bool(text: &str) -> Result<bool, ParseError> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(error("ParseBool", text, INVALID_SYNTAX)),
    }
}

/// Returns whether a number is negative, and the text after its sign.
pub(crate) fn split_sign(text: &str) -> (bool, &str) {
    (text.starts_with('-'), text.strip_prefix(['-', '+']).unwrap_or(text))
}

/// Parses a signed integer. The text after the optional sign is parsed with the function
/// `unsigned`.
fn signed(
    text: &str,
    unsigned: impl FnOnce(&str) -> Result<u64, &'static str>,
) -> Result<i64, ParseError> {
    let (is_negative, digits) = split_sign(text);
    let magnitude = unsigned(digits).map_err(|reason| error("ParseInt", text, reason))?;

    let magnitude = i128::from(magnitude);
    let value = if is_negative { -magnitude } else { magnitude };
    i64::try_from(value).map_err(|_| error("ParseInt", text, OUT_OF_RANGE))
}

/// Parses an integer literal of Go, whose prefix selects the base.
fn literal(text: &str) -> Result<u64, &'static str> {
    let (base, digits) = match text.as_bytes() {
        [b'0', b'x' | b'X', _, ..] => (16, &text[2..]),
        [b'0', b'o' | b'O', _, ..] => (8, &text[2..]),
        [b'0', b'b' | b'B', _, ..] => (2, &text[2..]),
        [b'0', _, ..] => (8, &text[1..]),
        _ => (10, text),
    };

    // An underscore must follow a digit or the prefix, and precede a digit.
    if text.starts_with('_') || text.ends_with('_') || text.contains("__") {
        return Err(INVALID_SYNTAX);
    }
    magnitude(&digits.replace('_', ""), base)
}

/// Parses a string of digits that has no sign, prefix or underscores.
fn magnitude(digits: &str, base: u32) -> Result<u64, &'static str> {
    // `from_str_radix` would accept a leading `+`.
    if digits.starts_with('+') {
        return Err(INVALID_SYNTAX);
    }

    u64::from_str_radix(digits, base).map_err(|error| match error.kind() {
        IntErrorKind::PosOverflow => OUT_OF_RANGE,
        _ => INVALID_SYNTAX,
    })
}

fn error(function: &str, text: &str, reason: &str) -> ParseError {
    ParseError(format!("strconv.{function}: parsing {}: {reason}", quote(text.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_flags_accept_base_prefixes() {
        for (text, value) in [
            ("0", 0),
            ("12", 12),
            ("-3", -3),
            ("+3", 3),
            ("0x1F", 31),
            ("010", 8),
            ("0b11", 3),
            ("-0o17", -15),
        ] {
            assert_eq!(parse_flag_int(text), Ok(value), "{text}");
        }
    }

    #[test]
    fn underscores_may_only_separate_the_digits_of_a_flag() {
        for text in ["1_6", "0X_10", "0_20", "0b1_00_00"] {
            assert_eq!(parse_flag_int(text), Ok(16), "{text}");
        }
        for text in ["_16", "16_", "1__6", "0_x10", "0x_", "-_1"] {
            assert!(parse_flag_int(text).is_err(), "{text}");
        }
        assert!(parse_int("1_6", 10).is_err());
    }

    #[test]
    fn the_whole_range_is_accepted() {
        assert_eq!(parse_int("-8000000000000000", 16), Ok(i64::MIN));
        assert_eq!(parse_flag_uint("18446744073709551615"), Ok(u64::MAX));
        assert!(parse_flag_uint("18446744073709551616").is_err());
    }

    #[test]
    fn number_errors_match_go() {
        assert_eq!(
            parse_flag_int("x").unwrap_err().to_string(),
            r#"strconv.ParseInt: parsing "x": invalid syntax"#
        );
        assert_eq!(
            parse_flag_int("9223372036854775808").unwrap_err().to_string(),
            r#"strconv.ParseInt: parsing "9223372036854775808": value out of range"#
        );
        for text in ["", "-", "0x", "08", "--1", "-+1", "0x-1", "1.0", "2G", "é", "0é"] {
            assert!(parse_flag_int(text).is_err(), "{text}");
        }
        assert_eq!(
            parse_bool("maybe").unwrap_err().to_string(),
            r#"strconv.ParseBool: parsing "maybe": invalid syntax"#
        );
    }

    #[test]
    fn unsigned_flags_reject_a_sign() {
        assert_eq!(parse_flag_uint("0x10"), Ok(16));
        for text in ["-1", "+1", "x"] {
            assert_eq!(
                parse_flag_uint(text).unwrap_err().to_string(),
                format!("strconv.ParseUint: parsing \"{text}\": invalid syntax")
            );
        }
    }
}
