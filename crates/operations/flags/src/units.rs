//! Parses the sizes, percentages and booleans in flag values, and formats durations.

use std::time::Duration;

use bbb_platform::decimal;

/// Parses a Go-style boolean: `1`, `t`, `true` or their opposites, case-insensitively.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}

/// Bytes: `8GiB`, `1.5G` (powers of 1,024), `500MB` (powers of 1,000), or a plain number.
pub fn parse_bytes(text: &str) -> Option<u64> {
    u64::try_from(decimal::bytes(text)?.floor()).ok()
}

/// Explains why `text` is neither a size nor a percentage.
pub(crate) fn why_not_a_size(text: &str) -> String {
    let text = text.trim();
    let unit = text.trim_start_matches(|c: char| !c.is_alphabetic());
    if text.contains(',') {
        "a comma is ambiguous; write 1.5 or 1500".to_owned()
    } else if text.ends_with('%') {
        "a percentage must be between 0% and 100%".to_owned()
    } else if parse_bytes(&format!("1{unit}")).is_none() {
        format!("'{unit}' is not a unit; the units are K, M, G and T, alone or with i, iB or B")
    } else {
        "the number is missing, malformed or too large".to_owned()
    }
}

/// Parses a percentage of `whole`. Returns `None` without a percent sign, and `Some(None)` for an
/// invalid percentage.
pub(crate) fn parse_share(text: &str, whole: u64) -> Option<Option<u64>> {
    let number = text.trim().strip_suffix('%')?.trim_end();
    let share = decimal::scaled(number, u128::from(whole)).map(|scaled| scaled.floor() / 100);
    Some(share.and_then(|share| u64::try_from(share).ok()).filter(|share| *share <= whole))
}

/// A duration as it is written on a command line: `30d`, `1h30m`, `1s500ms`, `0s`.
pub fn format_duration(duration: Duration) -> String {
    let mut rest = duration.as_millis();
    let mut text = String::new();
    for (unit, ms) in [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)]
    {
        if rest >= ms {
            text += &format!("{}{unit}", rest / ms);
            rest %= ms;
        }
    }
    if text.is_empty() { "0s".to_owned() } else { text }
}
