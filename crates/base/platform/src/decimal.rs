//! Parses the decimal numbers, sizes (`1.5GiB`) and durations (`1h30m`) that people type, in
//! platform properties, flags and elsewhere, and formats sizes for people.

use std::time::Duration;

/// A number with more decimal places is rejected.
const MAX_DECIMAL_PLACES: usize = 9;

/// The bounds of a text for `humantime`, which panics on some sums near `u64::MAX` seconds.
const MAX_DURATION_BYTES: usize = 64;
const MAX_DURATION_DIGITS: usize = 10;

/// `GiB`, `Gi` and `G` are powers of 1,024; `GB` is a power of 1,000.
const SIZE_UNITS: [(&str, u64); 17] = [
    ("kib", 1 << 10),
    ("mib", 1 << 20),
    ("gib", 1 << 30),
    ("tib", 1 << 40),
    ("ki", 1 << 10),
    ("mi", 1 << 20),
    ("gi", 1 << 30),
    ("ti", 1 << 40),
    ("kb", 1_000),
    ("mb", 1_000_000),
    ("gb", 1_000_000_000),
    ("tb", 1_000_000_000_000),
    ("k", 1 << 10),
    ("m", 1 << 20),
    ("g", 1 << 30),
    ("t", 1 << 40),
    ("b", 1),
];

/// A decimal number times a unit, to be rounded either way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scaled {
    whole: u128,
    has_remainder: bool,
}

impl Scaled {
    /// Rounded down.
    pub const fn floor(self) -> u128 {
        self.whole
    }

    /// Rounded up.
    pub const fn ceil(self) -> u128 {
        self.whole.saturating_add(self.has_remainder as u128)
    }
}

/// A number like `2` or `0.5` times a unit; none if it is no such number, or too large.
pub fn scaled(number: &str, unit: u128) -> Option<Scaled> {
    let (whole, part) = number.split_once('.').unwrap_or((number, "0"));
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !digits(whole) || !digits(part) || part.len() > MAX_DECIMAL_PLACES {
        return None;
    }
    let scale = 10_u128.checked_pow(u32::try_from(part.len()).ok()?)?;
    let whole = whole.parse::<u128>().ok()?.checked_mul(unit)?;
    let part = part.parse::<u128>().ok()?.checked_mul(unit)?;
    Some(Scaled { whole: whole.checked_add(part / scale)?, has_remainder: part % scale != 0 })
}

/// Bytes: `8GiB`, `10Gi`, `1.5G` (powers of 1,024), `500MB` (powers of 1,000), or a plain number,
/// in any case.
pub fn bytes(text: &str) -> Option<Scaled> {
    let lower = text.trim().to_ascii_lowercase();
    let unit = SIZE_UNITS.iter().find(|(name, _)| lower.ends_with(name));
    let (number, unit) = match unit {
        Some((name, unit)) => (lower[..lower.len() - name.len()].trim_end(), *unit),
        None => (lower.as_str(), 1),
    };
    scaled(number, unit.into())
}

/// `512 B`, `2 GiB`, `12.5 GiB`: a size, rounded down to a tenth of its unit. [`bytes`] reads it.
pub fn format_bytes(bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let (name, bits) = units.into_iter().find(|(_, bits)| bytes >> bits > 0).unwrap_or(("B", 0));
    let tenths = (u128::from(bytes) * 10) >> bits;
    match tenths % 10 {
        0 => format!("{} {name}", tenths / 10),
        tenth => format!("{}.{tenth} {name}", tenths / 10),
    }
}

/// A duration, rounded down to milliseconds: `1h30m`, `1.5h`, `250ms`, `0`, `2w`, `30days`,
/// `1h 5min`.
pub fn duration(text: &str) -> Option<Duration> {
    go_duration(text).or_else(|| spelled_duration(text)).map(Duration::from_millis)
}

/// Like [`duration`], but a number alone means seconds. A single number may have any form of a
/// float, and is not rounded to milliseconds.
pub fn duration_or_seconds(text: &str) -> Option<Duration> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.trim_end_matches(char::is_alphabetic).len());
    let Ok(number) = number.trim_end().parse::<f64>() else { return duration(text) };
    let unit = duration(&format!("1{}", if unit.is_empty() { "s" } else { unit }))?;
    Duration::try_from_secs_f64(number * unit.as_secs_f64()).ok()
}

/// The milliseconds of a duration in the syntax of `humantime`.
fn spelled_duration(text: &str) -> Option<u64> {
    // `humantime` reads `1 30m` as 130 minutes. It reads `5M` as months, and people mean minutes.
    let is_plain =
        |number: &str| number.len() <= MAX_DURATION_DIGITS && !number.contains(char::is_whitespace);
    let mut numbers = text.split(char::is_alphabetic).map(str::trim);
    if text.len() > MAX_DURATION_BYTES || text.contains('M') || !numbers.all(is_plain) {
        return None;
    }
    humantime::parse_duration(text).ok()?.as_millis().try_into().ok()
}

/// The milliseconds of a duration in Go's syntax, with days. `humantime` refuses some of these,
/// such as `0.001h`, which is no whole number of seconds.
fn go_duration(text: &str) -> Option<u64> {
    /// In milliseconds. The first match counts, so `ms` precedes `m`.
    const UNITS: [(&str, u64); 5] =
        [("ms", 1), ("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
    let mut rest = text.trim();
    if rest == "0" {
        return Some(0);
    }
    let mut total_ms = 0u64;
    loop {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, suffix) = rest.split_at(digits);
        let (name, unit) = UNITS.iter().find(|(name, _)| suffix.starts_with(name))?;
        let part = u64::try_from(scaled(number, u128::from(*unit))?.floor()).ok()?;
        total_ms = total_ms.checked_add(part)?;
        rest = &suffix[name.len()..];
        if rest.is_empty() {
            return Some(total_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rounds_either_way() {
        for (text, floor, ceil) in
            [("0.5b", 0, 1), ("1.5 K", 1536, 1536), ("2Ki", 2048, 2048), ("0.0001kib", 0, 1)]
        {
            let scaled = bytes(text).unwrap();
            assert_eq!((scaled.floor(), scaled.ceil()), (floor, ceil), "{text}");
        }
        for bad in ["", "1.", ".5", "-1", "1.0000000001", "x", "1 2", "0x10"] {
            assert_eq!(scaled(bad, 1), None, "{bad}");
        }
    }

    #[test]
    fn reads_durations_as_people_type_them() {
        const DAY_MS: u64 = 86_400_000;
        for (text, ms) in [
            ("0", 0),
            (" 1h30m ", 5_400_000),
            ("0.001h", 3_600),
            ("1.0005s", 1_000),
            ("2w", 14 * DAY_MS),
            ("30days", 30 * DAY_MS),
            ("5min", 300_000),
            ("1 hour 1.5 min", 3_690_000),
            ("1month", 2_630_016_000),
            ("1y", 365 * DAY_MS + DAY_MS / 4),
        ] {
            assert_eq!(duration(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for bad in ["", "5", "-1s", "5x", "5M", "1h5M", "1 30m", "999999999years"] {
            assert_eq!(duration(bad), None, "{bad}");
        }
        assert_eq!(duration(&format!("{}s 1000ms", u64::MAX)), None);
    }

    #[test]
    fn a_number_alone_may_mean_seconds() {
        for (text, us) in [(".5", 500_000), ("1e-4", 100), ("1.5 ms", 1_500), ("1s 5ms", 1_005_000)]
        {
            assert_eq!(duration_or_seconds(text), Some(Duration::from_micros(us)), "{text}");
        }
        for bad in ["", "s", "-1", "inf", "nan", "1e99", "5M"] {
            assert_eq!(duration_or_seconds(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_size_has_the_largest_unit_that_it_reaches() {
        let texts = [0, 1023, 1024, 1536, (1 << 20) - 1].map(format_bytes);
        assert_eq!(texts, ["0 B", "1023 B", "1 KiB", "1.5 KiB", "1023.9 KiB"]);
    }

    proptest! {
        #[test]
        fn formatted_sizes_are_close_to_their_values(size: u64, shift in 0..64) {
            let size = u128::from(size >> shift);
            let parsed = bytes(&format_bytes(size as u64)).unwrap().ceil();
            prop_assert!(parsed <= size && size - parsed <= size / 10);
        }

        #[test]
        fn long_and_short_units_agree(d in 0..9999_u64, m in 0..9999_u64, ms in 0..9999_u64) {
            let expected = Some(Duration::from_millis((d * 1440 + m) * 60_000 + ms));
            prop_assert_eq!(duration(&format!("{d}d{m}m{ms}ms")), expected);
            prop_assert_eq!(duration(&format!("{d} days {m}min {ms}msec")), expected);
        }

        #[test]
        fn no_duration_panics(text in "([0-9. ]{1,21}(s|ms|µs|w|years|é)?){0,6}") {
            let _ = (duration(&text), duration_or_seconds(&text));
        }
    }
}
