//! Recognizes identifiers and timestamps, the two kinds of strings that a
//! [fingerprint](mod@super::fingerprint) treats specially.

use std::ops::Range;

const MAX_IDENTIFIER_BYTES: usize = 64;

/// Whether a string could be the name of a field or a variant, as opposed to a formatted number or
/// time.
pub(super) fn is_identifier(text: &str) -> bool {
    text.len() <= MAX_IDENTIFIER_BYTES
        && text.starts_with(|first: char| first.is_alphabetic() || "_$@".contains(first))
        && !text.contains(',')
}

/// Parses an RFC 3339 timestamp into nanoseconds since the year 0.
///
/// The result goes into stored fingerprints and must never change, which is why this does not use a
/// date library.
pub(super) fn parse_instant(text: &str) -> Option<i128> {
    let (time, rest) = text.split_at_checked(19)?;
    if !has_form(time, "0000-00-00T00:00:00") {
        return None;
    }

    let (fraction, zone) = rest.split_at(rest.find(['Z', '+', '-'])?);
    let offset_minutes = match zone.split_at(1) {
        ("Z", "") => 0,
        (sign @ ("+" | "-"), offset) if has_form(offset, "00:00") => {
            let minutes = number(offset, 0..2)? * 60 + number(offset, 3..5)?;
            if sign == "+" { minutes } else { -minutes }
        }
        _ => return None,
    };
    let nanoseconds = match fraction.strip_prefix('.') {
        Some(digits) if digits.len() <= 9 => {
            number(digits, 0..digits.len())? * 10_i128.pow(9 - digits.len() as u32)
        }
        None if fraction.is_empty() => 0,
        _ => return None,
    };

    let days = days_before(number(time, 0..4)?, number(time, 5..7)?)? + number(time, 8..10)?;
    let minutes = (days * 24 + number(time, 11..13)?) * 60 + number(time, 14..16)?;
    let seconds = (minutes - offset_minutes) * 60 + number(time, 17..19)?;
    Some(seconds * 1_000_000_000 + nanoseconds)
}

/// Whether a text matches a pattern, in which `0` stands for any digit.
fn has_form(text: &str, pattern: &str) -> bool {
    text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).eq(pattern.bytes())
}

fn number(text: &str, digits: Range<usize>) -> Option<i128> {
    text.get(digits)?.parse().ok()
}

fn days_before(year: i128, month: i128) -> Option<i128> {
    const MONTH_STARTS: [i128; 12] = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334];
    let last_february = if month > 2 { year } else { year - 1 };
    let leap_days = last_february / 4 - last_february / 100 + last_february / 400;
    Some(year * 365 + leap_days + MONTH_STARTS.get(usize::try_from(month - 1).ok()?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instant_is_the_same_in_every_time_zone() {
        for (utc, local) in [
            ("2024-02-29T23:30:00.5Z", "2024-03-01T00:30:00.500+01:00"),
            ("2100-02-28T23:30:00Z", "2100-03-01T05:15:00+05:45"),
            ("2025-01-01T00:00:00Z", "2024-12-31T20:30:00-03:30"),
        ] {
            assert_eq!(parse_instant(local), Some(parse_instant(utc).unwrap()));
        }

        let at = |rest| parse_instant(&format!("2025-01-01T00:00:00{rest}"));
        assert_eq!(at(".000000001Z"), at("Z").map(|instant| instant + 1));
        for rest in ["", "Z later", ".Z", ".0000000001Z", "+1", "éZ", "+01:00[Europe/Paris]"] {
            assert_eq!(at(rest), None, "{rest}");
        }
    }
}
