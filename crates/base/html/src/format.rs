//! Formats numbers, durations, sizes and times for people. The web UI and the command line's
//! reports both use it.

use std::time::Duration;

pub use bbb_platform::decimal::format_bytes as bytes;
use chrono::{DateTime, SecondsFormat};
use maud::{Html, html};

/// Stands for a value that is unknown or does not apply.
pub const NONE: &str = "–";

/// `1,234,567`.
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.char_indices() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// `1 action`, `1,200 actions`, for nouns whose plural adds an `s`.
pub fn plural(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

/// `87%`. A share that merely rounds to 100% or 0% is shown as `>99%` or `<1%`.
pub fn percent(part: u64, whole: u64) -> String {
    if whole == 0 {
        return NONE.to_owned();
    }
    match (part as f64 * 100.0 / whole as f64).round() as u64 {
        0 if part > 0 => "<1%".to_owned(),
        100 if part < whole => ">99%".to_owned(),
        rounded => format!("{rounded}%"),
    }
}

/// `0.4 ms`, `340 ms`, `12.3 s`, `4 min 05 s`, `2 h 10 min`, `3 d 4 h`.
pub fn duration(time: Duration) -> String {
    let seconds = time.as_secs();
    match seconds {
        0 if (1..1000).contains(&time.as_micros()) => {
            format!("0.{} ms", (time.as_micros() / 100).max(1))
        }
        0 => format!("{} ms", time.as_millis()),
        1..60 => format!("{seconds}.{} s", time.subsec_millis() / 100),
        60..3600 => format!("{} min {:02} s", seconds / 60, seconds % 60),
        3600..172_800 => format!("{} h {:02} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} d {} h", count(seconds / 86_400), seconds / 3600 % 24),
    }
}

/// [`duration`] of milliseconds. Negative values, which clock skew causes, count as zero.
pub fn millis(ms: impl TryInto<u64>) -> String {
    duration(Duration::from_millis(ms.try_into().unwrap_or(0)))
}

/// [`duration`] of microseconds. Negative values count as zero.
pub fn micros(us: impl TryInto<u64>) -> String {
    duration(Duration::from_micros(us.try_into().unwrap_or(0)))
}

/// `9 of 11 minutes`, `1.5 of 2.3 seconds`: a part of a duration and the whole, in microseconds.
pub fn micros_of(part_us: u64, whole_us: u64) -> String {
    let (unit_us, decimals, unit) = match whole_us {
        0..1_000_000 => (1e3, 0, "milliseconds"),
        1_000_000..10_000_000 => (1e6, 1, "seconds"),
        10_000_000..300_000_000 => (1e6, 0, "seconds"),
        _ => (6e7, 0, "minutes"),
    };
    let [part, whole] = [part_us.min(whole_us), whole_us].map(|us| us as f64 / unit_us);
    format!("{part:.decimals$} of {whole:.decimals$} {unit}")
}

/// The first eight characters of a hash or an id.
pub fn short(id: &str) -> &str {
    // The ids of Pants are `pants_run_TIME_RANDOM`. They all begin alike, so the random part is
    // used.
    let id = id.strip_prefix("pants_run_").and_then(|rest| rest.rsplit('_').next()).unwrap_or(id);
    id.char_indices().nth(8).map_or(id, |(end, _)| &id[..end])
}

/// At most `max_chars` characters of `text`, and an ellipsis if there were more.
pub fn clip(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// A date and time: in the reader's zone, or in UTC without JavaScript.
pub fn time(unix_ms: i64) -> Html {
    time_element(unix_ms, false)
}

/// Like [`time`], but `5 min ago` within the last day.
pub fn ago(unix_ms: i64) -> Html {
    time_element(unix_ms, true)
}

fn time_element(unix_ms: i64, relative: bool) -> Html {
    let Some(time) = DateTime::from_timestamp_millis(unix_ms).filter(|_| unix_ms > 0) else {
        return html! { (NONE) };
    };
    html! {
        time datetime=(time.to_rfc3339_opts(SecondsFormat::Secs, true)) data-ago[relative] {
            (time.format("%Y-%m-%d %H:%M UTC"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_change_at_their_limits() {
        assert_eq!([999, 1000, 1_234_567].map(count), ["999", "1,000", "1,234,567"]);
        assert_eq!([-1, 59_999, 65_000].map(millis), ["0 ms", "59.9 s", "1 min 05 s"]);
    }

    #[test]
    fn a_part_has_the_unit_of_its_whole_and_never_exceeds_it() {
        assert_eq!(micros_of(545_000_000, 662_000_000), "9 of 11 minutes");
        assert_eq!(micros_of(3_000_000, 2_340_000), "2.3 of 2.3 seconds");
    }

    #[test]
    fn percent_never_rounds_to_all_or_nothing() {
        let texts = [0, 1, 999, 1000].map(|part| percent(part, 1000));
        assert_eq!(texts, ["0%", "<1%", ">99%", "100%"]);
        assert_eq!(percent(0, 0), NONE);
    }
}
