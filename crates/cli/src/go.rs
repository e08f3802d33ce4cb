//! Parses and formats values as Go's standard library does.
//!
//! etcdctl is written in Go. Its numbers, durations and quoted strings follow Go's rules, and
//! scripts depend on them.

use std::fmt::Write;
use std::time::Duration;

/// A signed 64-bit number in the given base (2 to 36).
///
/// # Errors
/// The text is not a number in this base, or is out of range.
pub fn parse_int(text: &str, base: u32) -> Result<i64, String> {
    // Rust accepts `+5` and `-5` as Go does, and neither accepts underscores here.
    i64::from_str_radix(text, base).map_err(|error| {
        use std::num::IntErrorKind::{NegOverflow, PosOverflow};
        let reason = match error.kind() {
            PosOverflow | NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        failed("ParseInt", text, reason)
    })
}

/// An unsigned 64-bit number in the given base (2 to 36).
///
/// # Errors
/// The text is not a number in this base, or is out of range.
pub fn parse_uint(text: &str, base: u32) -> Result<u64, String> {
    // Go accepts no sign here, but Rust accepts a `+`.
    if text.starts_with('+') {
        return Err(failed("ParseUint", text, "invalid syntax"));
    }
    u64::from_str_radix(text, base).map_err(|error| {
        let reason = match error.kind() {
            std::num::IntErrorKind::PosOverflow => "value out of range",
            _ => "invalid syntax",
        };
        failed("ParseUint", text, reason)
    })
}

/// Parses a numeric flag: decimal, or with one of the prefixes `0x`, `0o`, `0b` and `0`.
///
/// # Errors
/// The text is not a number, or is out of range.
pub fn parse_flag_int(text: &str) -> Result<i64, String> {
    let (sign, digits) = match text.strip_prefix(['-', '+']) {
        Some(rest) => (&text[..1], rest),
        None => ("", text),
    };
    let lower = digits.to_ascii_lowercase();
    let (base, skip) = match lower.as_bytes() {
        [b'0', b'x', _, ..] => (16, 2),
        [b'0', b'o', _, ..] => (8, 2),
        [b'0', b'b', _, ..] => (2, 2),
        [b'0', _, ..] => (8, 1),
        _ => (10, 0),
    };
    let rest = &digits[skip..];
    // A second sign would be parsed as part of the digits.
    if rest.starts_with(['-', '+']) {
        return Err(failed("ParseInt", text, "invalid syntax"));
    }
    parse_int(&format!("{sign}{rest}"), base).map_err(|error| {
        let reason = if error.ends_with("range") { "value out of range" } else { "invalid syntax" };
        failed("ParseInt", text, reason)
    })
}

/// Like [`parse_flag_int`], for an unsigned flag.
///
/// # Errors
/// The text is not an unsigned number, or is out of range.
pub fn parse_flag_uint(text: &str) -> Result<u64, String> {
    if text.starts_with(['-', '+']) {
        return Err(failed("ParseUint", text, "invalid syntax"));
    }
    let number = parse_flag_int(text).map_err(|error| error.replace("ParseInt", "ParseUint"))?;
    Ok(number.unsigned_abs())
}

/// Parses a boolean in any spelling that Go accepts.
///
/// # Errors
/// The text is not a boolean.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(failed("ParseBool", text, "invalid syntax")),
    }
}

fn failed(function: &str, text: &str, reason: &str) -> String {
    format!("strconv.{function}: parsing {}: {reason}", quote(text.as_bytes()))
}

/// The units, with their length in nanoseconds. As in Go, `µ` may be U+00B5 or U+03BC.
const DURATION_UNITS: [(&str, f64); 8] = [
    ("ns", 1.0),
    ("us", 1e3),
    ("µs", 1e3),
    ("μs", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 60e9),
    ("h", 3600e9),
];

/// Parses a duration such as `1.5s` or `2m0.5s`.
///
/// # Errors
/// The text is not a duration, or is negative, which no flag of kvctl needs.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("time: invalid duration {}", quote(text.as_bytes()));
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut nanoseconds = 0.0;
    while !rest.is_empty() {
        let number = leading(rest, |character| character.is_ascii_digit() || character == '.');
        rest = &rest[number.len()..];
        let value: f64 = number.parse().map_err(|_| invalid())?;
        let unit = leading(rest, |character| !character.is_ascii_digit() && character != '.');
        rest = &rest[unit.len()..];
        if unit.is_empty() {
            return Err(format!("time: missing unit in duration {}", quote(text.as_bytes())));
        }
        let Some((_, factor)) = DURATION_UNITS.iter().find(|(name, _)| *name == unit) else {
            return Err(format!(
                "time: unknown unit {} in duration {}",
                quote(unit.as_bytes()),
                quote(text.as_bytes())
            ));
        };
        nanoseconds += value * factor;
    }
    if nanoseconds > i64::MAX as f64 {
        return Err(invalid());
    }
    Ok(Duration::from_nanos(nanoseconds as u64))
}

/// Formats a duration in the largest unit with a nonzero integer part.
pub fn format_duration(duration: Duration) -> String {
    let nanoseconds = duration.as_nanos();
    match nanoseconds {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanoseconds}ns"),
        1_000..1_000_000 => format!("{}µs", decimal(nanoseconds, 1_000)),
        1_000_000..1_000_000_000 => format!("{}ms", decimal(nanoseconds, 1_000_000)),
        _ => {
            let minutes = nanoseconds / 60_000_000_000;
            let seconds = decimal(nanoseconds % 60_000_000_000, 1_000_000_000);
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{seconds}s"),
                (0, minutes) => format!("{minutes}m{seconds}s"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

/// `value / unit` without trailing zeros.
fn decimal(value: u128, unit: u128) -> String {
    let digits = unit.ilog10() as usize;
    let text = format!("{}.{:0digits$}", value / unit, value % unit);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// The longest prefix of `text` whose characters satisfy `belongs`.
fn leading(text: &str, belongs: impl Fn(char) -> bool) -> &str {
    &text[..text.find(|character| !belongs(character)).unwrap_or(text.len())]
}

const SIZE_UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];

/// Formats a size such as `20 kB` or `2.1 GB`: powers of 1000, with one decimal below ten.
pub fn format_size(bytes: u64) -> String {
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let mut unit = 0;
    let mut divisor = 1_u64;
    while bytes / divisor >= 1000 {
        divisor *= 1000;
        unit += 1;
    }
    // Rounded half up to the first decimal, before the number of digits is chosen.
    let tenths = (bytes as f64 / divisor as f64 * 10.0 + 0.5).floor() / 10.0;
    if tenths < 10.0 {
        format!("{tenths:.1} {}", SIZE_UNITS[unit])
    } else {
        format!("{tenths:.0} {}", SIZE_UNITS[unit])
    }
}

/// Quotes bytes as Go's `%q` does. Bytes that are not printable or not UTF-8 are escaped.
pub fn quote(bytes: &[u8]) -> String {
    let mut quoted = String::with_capacity(bytes.len() + 2);
    quoted.push('"');
    for chunk in bytes.utf8_chunks() {
        chunk.valid().chars().for_each(|character| push_escaped(&mut quoted, character));
        for byte in chunk.invalid() {
            push_hex(&mut quoted, *byte);
        }
    }
    quoted.push('"');
    quoted
}

/// Parses the quoted string (`"..."` with escapes, or `` `...` `` without) at the beginning of a
/// text. Returns its bytes and the rest of the text, or `None` if there is no well-formed quoted
/// string.
pub fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        let (inside, rest) = raw.split_once('`')?;
        return Some((inside.as_bytes().to_vec(), rest));
    }
    let mut bytes = Vec::new();
    let mut rest = text.strip_prefix('"')?;
    loop {
        let character = rest.chars().next()?;
        rest = &rest[character.len_utf8()..];
        match character {
            '"' => return Some((bytes, rest)),
            '\n' => return None,
            '\\' => rest = unescape(rest, &mut bytes)?,
            _ => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

fn push_escaped(quoted: &mut String, character: char) {
    match character {
        '"' => quoted.push_str("\\\""),
        '\\' => quoted.push_str("\\\\"),
        '\x07' => quoted.push_str("\\a"),
        '\x08' => quoted.push_str("\\b"),
        '\x0c' => quoted.push_str("\\f"),
        '\n' => quoted.push_str("\\n"),
        '\r' => quoted.push_str("\\r"),
        '\t' => quoted.push_str("\\t"),
        '\x0b' => quoted.push_str("\\v"),
        _ if is_printable(character) => quoted.push(character),
        _ => match u32::from(character) {
            code @ ..0x80 => push_hex(quoted, code as u8),
            code @ ..0x1_0000 => push_formatted(quoted, format_args!("\\u{code:04x}")),
            code => push_formatted(quoted, format_args!("\\U{code:08x}")),
        },
    }
}

/// Whether Go prints the character unescaped: the space, letters, marks, numbers, punctuation and
/// symbols.
fn is_printable(character: char) -> bool {
    if character == ' ' {
        return true;
    }
    if character.is_whitespace() || character.is_control() {
        return false;
    }
    // `escape_debug` escapes the same characters, plus a leading combining mark, so a letter is
    // prepended.
    let quoted: String = format!("a{character}").escape_debug().collect();
    !quoted.contains("\\u{")
}

fn push_hex(quoted: &mut String, byte: u8) {
    push_formatted(quoted, format_args!("\\x{byte:02x}"));
}

fn push_formatted(quoted: &mut String, arguments: std::fmt::Arguments<'_>) {
    quoted.write_fmt(arguments).expect("writing to a String cannot fail");
}

/// Parses an escape after its backslash.
fn unescape<'a>(text: &'a str, bytes: &mut Vec<u8>) -> Option<&'a str> {
    let kind = text.chars().next()?;
    let rest = &text[kind.len_utf8()..];
    let simple = match kind {
        'a' => 0x07,
        'b' => 0x08,
        'f' => 0x0c,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 0x0b,
        '\\' => b'\\',
        '"' => b'"',
        'x' => return digits(rest, 2, 16, |code| push_byte(bytes, code)),
        '0'..='7' => return digits(text, 3, 8, |code| push_byte(bytes, code)),
        'u' => return digits(rest, 4, 16, |code| push_char(bytes, code)),
        'U' => return digits(rest, 8, 16, |code| push_char(bytes, code)),
        _ => return None,
    };
    bytes.push(simple);
    Some(rest)
}

/// Parses a number of `count` digits, passes it to `take`, and returns the rest of the text.
fn digits(
    text: &str,
    count: usize,
    base: u32,
    take: impl FnOnce(u32) -> Option<()>,
) -> Option<&str> {
    let number = text.get(..count)?;
    if number.starts_with('+') {
        return None;
    }
    take(u32::from_str_radix(number, base).ok()?)?;
    Some(&text[count..])
}

fn push_byte(bytes: &mut Vec<u8>, code: u32) -> Option<()> {
    bytes.push(u8::try_from(code).ok()?);
    Some(())
}

fn push_char(bytes: &mut Vec<u8>, code: u32) -> Option<()> {
    let character = char::from_u32(code)?;
    bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
    Some(())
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
    fn number_errors_match_go() {
        assert_eq!(
            parse_flag_int("x").unwrap_err(),
            r#"strconv.ParseInt: parsing "x": invalid syntax"#
        );
        assert_eq!(
            parse_flag_int("9223372036854775808").unwrap_err(),
            r#"strconv.ParseInt: parsing "9223372036854775808": value out of range"#
        );
        for text in ["", "-", "0x", "08", "--1", "1_0", "0x-1"] {
            assert!(parse_flag_int(text).is_err(), "{text}");
        }
        assert_eq!(
            parse_bool("maybe").unwrap_err(),
            r#"strconv.ParseBool: parsing "maybe": invalid syntax"#
        );
    }

    #[test]
    fn unsigned_flags_reject_a_sign() {
        assert_eq!(parse_flag_uint("0x10"), Ok(16));
        for text in ["-1", "+1", "x"] {
            assert_eq!(
                parse_flag_uint(text).unwrap_err(),
                format!("strconv.ParseUint: parsing \"{text}\": invalid syntax")
            );
        }
    }

    #[test]
    fn durations_are_parsed() {
        for (text, milliseconds) in [
            ("5s", 5_000),
            ("1.5s", 1_500),
            ("2m", 120_000),
            ("1h2m3s", 3_723_000),
            ("0", 0),
            ("250ms", 250),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
    }

    #[test]
    fn duration_errors_match_go() {
        assert_eq!(parse_duration("5x").unwrap_err(), r#"time: unknown unit "x" in duration "5x""#);
        assert_eq!(parse_duration("5").unwrap_err(), r#"time: missing unit in duration "5""#);
        assert_eq!(parse_duration("x").unwrap_err(), r#"time: invalid duration "x""#);
        assert_eq!(parse_duration("").unwrap_err(), r#"time: invalid duration """#);
    }

    #[test]
    fn durations_are_formatted() {
        for (nanoseconds, text) in [
            (0, "0s"),
            (12, "12ns"),
            (1_500, "1.5µs"),
            (5_123_373, "5.123373ms"),
            (1_010_477_632, "1.010477632s"),
            (60_000_000_000, "1m0s"),
            (3_723_500_000_000, "1h2m3.5s"),
        ] {
            assert_eq!(format_duration(Duration::from_nanos(nanoseconds)), text);
        }
    }

    #[test]
    fn sizes_are_formatted_with_their_unit() {
        for (bytes, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (999, "999 B"),
            (1_000, "1.0 kB"),
            (20_480, "20 kB"),
            (2_147_483_648, "2.1 GB"),
            (9_960, "10 kB"),
            (u64::MAX, "18 EB"),
        ] {
            assert_eq!(format_size(bytes), text);
        }
    }

    #[test]
    fn quoting_escapes_unprintable_characters() {
        for (bytes, quoted) in [
            (&b"plain"[..], r#""plain""#),
            (b"a\"b\\c", r#""a\"b\\c""#),
            (b"\x00\n\x7f", r#""\x00\n\x7f""#),
            (b"\xff\xc3", r#""\xff\xc3""#),
            ("grün e\u{301}".as_bytes(), "\"grün e\u{301}\""),
            ("\u{a0}\u{200b}\u{e0001}".as_bytes(), r#""\u00a0\u200b\U000e0001""#),
        ] {
            assert_eq!(quote(bytes), quoted);
        }
    }

    #[test]
    fn all_bytes_survive_quoting() {
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(unquote(&quote(&all)), Some((all, "")));
    }

    #[test]
    fn parsing_stops_after_the_quote() {
        assert_eq!(unquote(r#""k") = "v""#), Some((b"k".to_vec(), r#") = "v""#)));
        assert_eq!(unquote("`a\\b` c"), Some((b"a\\b".to_vec(), " c")));
        assert_eq!(unquote(r#""\x41\101\u00fc""#), Some(("AAü".into(), "")));
    }

    #[test]
    fn malformed_strings_are_rejected() {
        for text in [
            "",
            "k",
            "\"open",
            r#""\q""#,
            r#""\x4""#,
            r#""\400""#,
            r#""\ud800""#,
            r#""\x+1""#,
            "`open",
        ] {
            assert_eq!(unquote(text), None, "{text}");
        }
    }
}
