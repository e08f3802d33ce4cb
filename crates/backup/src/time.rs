//! Wall-clock times, as archives store them.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The last millisecond of the year 9999. RFC 3339 cannot represent later times.
const LAST_MS: u64 = 253_402_300_799_999;

/// A time in milliseconds since 1970. Its text form is RFC 3339, and it is always displayed in UTC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The current time.
    pub fn now() -> Timestamp {
        Timestamp::from(SystemTime::now())
    }

    /// How long ago it was; zero if it is in the future.
    pub fn elapsed(self) -> Duration {
        Duration::from_millis(Timestamp::now().0.saturating_sub(self.0))
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Timestamp {
        let since_1970 = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp(u64::try_from(since_1970.as_millis()).unwrap_or(LAST_MS))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = UNIX_EPOCH + Duration::from_millis(self.0.min(LAST_MS));
        humantime::format_rfc3339_millis(time).fmt(f)
    }
}

impl FromStr for Timestamp {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Timestamp, Self::Err> {
        parse(text).ok_or("write the time as in 2027-01-31T14:05:00Z or 2027-01-31T15:05:00+01:00")
    }
}

/// Parses an RFC 3339 time. The offset is handled here, because `humantime` supports only UTC.
fn parse(text: &str) -> Option<Timestamp> {
    if text.ends_with('Z') {
        return humantime::parse_rfc3339(text).ok().map(Timestamp::from);
    }

    let (local, offset) = text.split_at(text.rfind(['+', '-'])?);
    let local = humantime::parse_rfc3339(&format!("{local}Z")).ok()?;
    let (hours, minutes) = offset[1..].split_once(':')?;
    let minutes =
        60 * u64::from(hours.parse::<u8>().ok()?) + u64::from(minutes.parse::<u8>().ok()?);
    let shift = Duration::from_secs(60 * minutes);
    Some(Timestamp::from(if offset.starts_with('+') { local - shift } else { local + shift }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_zone() {
        let utc = "2027-01-31T14:05:00.250Z";
        for text in [utc, "2027-01-31T15:05:00.25+01:00", "2027-01-31T10:35:00.250-03:30"] {
            assert_eq!(parse(text).map(|time| time.to_string()).as_deref(), Some(utc));
        }
        for text in ["2027-01-31T14:05:00", "2027-01-31T14:05:00+1", "-", ""] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
