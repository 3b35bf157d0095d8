//! Parses and formats the time of a distrust cutoff, for the flag, the route and the stored value.

use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{DateTime, SecondsFormat, Utc};

const EXPECTED: &str = "use a time with its zone, like 2026-03-01T14:30:00Z or \
                        2026-03-01T15:30:00+01:00, a date (midnight UTC), or @UNIX_SECONDS";

/// Parses a time that is not after `now`. The error says what would be right.
pub fn parse_past(text: &str, now: SystemTime) -> Result<SystemTime, String> {
    let time = parse(text).ok_or(EXPECTED)?;
    if time > now {
        return Err(format!("use a time in the past; the node's clock shows {}", format(now)));
    }
    Ok(time)
}

/// Parses RFC 3339, a date or Unix seconds. A time of day needs a zone, because a wrong guess would
/// keep hours of bad results.
pub(crate) fn parse(text: &str) -> Option<SystemTime> {
    let text = text.trim_start_matches('\u{feff}').trim();
    let time: DateTime<Utc> = match text.strip_prefix('@') {
        Some(seconds) => DateTime::from_timestamp(seconds.parse().ok()?, 0)?,
        None => text.parse().or_else(|_| format!("{text}T00:00:00Z").parse()).ok()?,
    };
    Some(SystemTime::from(time).max(UNIX_EPOCH))
}

/// RFC 3339 in UTC, without loss of precision.
pub fn format(time: SystemTime) -> String {
    DateTime::<Utc>::from(time).to_rfc3339_opts(SecondsFormat::AutoSi, true)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn reads_times_as_people_and_tools_write_them() {
        let midnight = UNIX_EPOCH + Duration::from_secs(1_772_323_200);
        for text in [
            "2026-03-01",
            "2026-03-01t00:00:00z",
            "2026-03-01 01:00:00 +0100",
            "2026-03-01 00:00:00 UTC",
            "\u{feff}2026-02-28T19:00:00-05:00\r\n",
            "@1772323200",
        ] {
            assert_eq!(parse_past(text, midnight), Ok(midnight), "{text}");
        }
        let precise = midnight + Duration::from_nanos(1);
        assert_eq!(parse(&format(precise)), Some(precise));
        assert!(parse_past(&format(precise), midnight).unwrap_err().contains("in the past"));
    }

    #[test]
    fn refuses_ambiguous_and_impossible_times() {
        for text in
            ["", "now", "20260301", "2026-03-01T10:00:00", "2026-02-30", "@99999999999999999"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
