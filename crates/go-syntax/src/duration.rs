//! Durations, as in Go's package `time`.

use std::time::Duration;

use crate::number::split_sign;
use crate::{ParseError, quote};

/// The units, with their length in nanoseconds. As in Go, `µ` may be U+00B5 or U+03BC.
const UNITS: [(&str, u64); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("\u{b5}s", 1_000),
    ("\u{3bc}s", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

/// Parses a duration such as `1.5s` or `2m0.5s`.
///
/// # Errors
///
/// [`ParseError`] if the text is not a duration, is negative, or exceeds Go's limit of 292 years.
pub fn parse_duration(text: &str) -> Result<Duration, ParseError> {
    let nanoseconds = parse_signed_duration(text)?;
    u64::try_from(nanoseconds).map(Duration::from_nanos).map_err(|_| invalid(text))
}

/// Parses a duration that may be negative, and returns it in nanoseconds.
///
/// # Errors
///
/// [`ParseError`] if the text is not a duration, or exceeds Go's limit of 292 years.
pub fn parse_signed_duration(text: &str) -> Result<i64, ParseError> {
    let (is_negative, mut rest) = split_sign(text);
    match rest {
        "0" => return Ok(0),
        "" => return Err(invalid(text)),
        _ => {}
    }

    let mut total = 0_i128;
    while !rest.is_empty() {
        let (number, after_number) = split_while(rest, is_numeric);
        let (unit, after_unit) = split_while(after_number, |character| !is_numeric(character));
        let (whole, fraction) = parse_decimal(number).ok_or_else(|| invalid(text))?;
        let unit = unit_length(unit, text)?;

        total += i128::from(whole) * i128::from(unit) + (fraction * unit as f64).round() as i128;
        rest = after_unit;
    }

    i64::try_from(if is_negative { -total } else { total }).map_err(|_| invalid(text))
}

/// Formats a duration as Go does, such as `1.5ms` or `1h2m3s`.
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

/// Parses a number such as `1`, `1.` or `.5` into its integer part and its fraction.
fn parse_decimal(number: &str) -> Option<(u64, f64)> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }

    let whole = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    Some((whole, format!("0.{fraction}").parse().ok()?))
}

/// Returns the length of a unit in nanoseconds. `text` is the whole duration, for the error.
fn unit_length(unit: &str, text: &str) -> Result<u64, ParseError> {
    if let Some((_, length)) = UNITS.iter().find(|(name, _)| *name == unit) {
        return Ok(*length);
    }

    let problem = match unit {
        "" => "missing unit".to_owned(),
        _ => format!("unknown unit {}", quote(unit.as_bytes())),
    };
    Err(ParseError(format!("time: {problem} in duration {}", quote(text.as_bytes()))))
}

fn invalid(text: &str) -> ParseError {
    ParseError(format!("time: invalid duration {}", quote(text.as_bytes())))
}

fn is_numeric(character: char) -> bool {
    character.is_ascii_digit() || character == '.'
}

/// Splits a text after its longest prefix whose characters satisfy `belongs`.
fn split_while(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|character| !belongs(character)).unwrap_or(text.len()))
}

/// Formats `value / unit` as a decimal number without trailing zeros.
fn decimal(value: u128, unit: u128) -> String {
    let digits = unit.ilog10() as usize;
    let text = format!("{}.{:0digits$}", value / unit, value % unit);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn signs_fractions_and_the_limit_are_exact() {
        for (text, nanoseconds) in [
            ("-1s", -1_000_000_000),
            ("+2us", 2_000),
            ("3\u{3bc}s", 3_000),
            ("-0", 0),
            (".5us", 500),
            ("1.us", 1_000),
            ("4.35ms", 4_350_000),
            ("2562047h47m16.854775807s", i64::MAX),
        ] {
            assert_eq!(parse_signed_duration(text), Ok(nanoseconds), "{text}");
        }
        for text in ["s", ".s", "-", "--1s", "1..5s", "2562048h", "99999999999999999999h"] {
            assert!(parse_signed_duration(text).is_err(), "{text}");
        }
        assert!(parse_duration("-1s").is_err());
    }

    #[test]
    fn duration_errors_match_go() {
        assert_eq!(
            parse_duration("5x").unwrap_err().to_string(),
            r#"time: unknown unit "x" in duration "5x""#
        );
        assert_eq!(
            parse_duration("5").unwrap_err().to_string(),
            r#"time: missing unit in duration "5""#
        );
        assert_eq!(parse_duration("x").unwrap_err().to_string(), r#"time: invalid duration "x""#);
        assert_eq!(parse_duration("").unwrap_err().to_string(), r#"time: invalid duration """#);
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
}
