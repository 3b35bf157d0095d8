//! Summarises the past results of a target or a test case for its history page, as a headline and a
//! bar chart of durations.

use bbb_html::chart::{Chart, Mark, Unit};
use bbb_html::{Tone, Url, format, section};
use bbb_rows::Timestamp;
use chrono::DateTime;
use maud::{Html, html};
use serde::Serialize;

use crate::headline::{Headline, Sentence};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ResultStatus {
    Passed,
    Flaky,
    Failed,
}

/// The outcome and duration of a test or an action, drawn as one bar.
#[derive(Debug, Serialize)]
pub(super) struct TimedResult {
    pub(super) ts: Timestamp,
    pub(super) outcome: ResultStatus,
    pub(super) duration_us: u64,
    pub(super) url: Url,
}

/// Sums up `runs`, each of which is a `noun`.
pub(super) fn headline<'a>(
    runs: impl Iterator<Item = &'a TimedResult> + Clone,
    noun: &str,
) -> Option<Headline> {
    let with = |outcome| runs.clone().filter(move |run| run.outcome == outcome);
    let all = match runs.clone().count() {
        0 => return None,
        1 => format!("the one {noun} shown"),
        count => format!("the {count} {noun}s shown"),
    };
    let of =
        |count| if runs.clone().count() == 1 { all.clone() } else { format!("{count} of {all}") };
    let (tone, mut text) =
        match (with(ResultStatus::Failed).count(), with(ResultStatus::Flaky).count()) {
            (0, 0) => (Tone::Good, format!("Passed in {all}.")),
            (0, flaky) => (Tone::Warn, format!("Flaky in {}.", of(flaky))),
            (failed, 0) => (Tone::Bad, format!("Failed in {}.", of(failed))),
            (failed, flaky) => {
                (Tone::Bad, format!("Failed in {}, and was flaky in {flaky}.", of(failed)))
            }
        };
    let mut times: Vec<_> = with(ResultStatus::Passed).map(|run| run.duration_us).collect();
    times.sort_unstable();
    if let Some(&median) = times.get(times.len() / 2).filter(|&&median| median > 0) {
        text += &format!(" The median pass took {}.", format::micros(median));
    }
    Some(Headline { kind: "results", tone, text: Sentence::new(text), url: None })
}

/// Draws `runs`, which are newest first.
pub(super) fn chart<'a>(
    title: &str,
    runs: impl DoubleEndedIterator<Item = &'a TimedResult>,
) -> Html {
    let runs: Vec<_> = runs.rev().collect();
    let [first, .., last] = &runs[..] else { return html! {} };
    let time = |run: &TimedResult| DateTime::from_timestamp_micros(run.ts.0).unwrap_or_default();
    let pattern =
        if time(first).date_naive() == time(last).date_naive() { "%H:%M" } else { "%b %-d" };
    let labels = runs.iter().map(|run| time(run).format(pattern).to_string()).collect();
    let mut chart = Chart::new(title, Unit::Micros, "Ended (UTC)", labels);
    // The numbers select `--series-N`. Within `div.outcomes`, colour 6 is that of a failure.
    for (name, colour, outcome) in [
        ("Passed", 1, ResultStatus::Passed),
        ("Flaky", 5, ResultStatus::Flaky),
        ("Failed", 6, ResultStatus::Failed),
    ] {
        if runs.iter().any(|run| run.outcome == outcome) {
            let values =
                runs.iter().map(|run| (run.outcome == outcome).then_some(run.duration_us as f64));
            chart = chart.series(name, Mark::Bars(colour), values);
        }
    }
    let chart = chart.links(runs.iter().map(|run| run.url.clone()).collect());
    section(title, html! { div.outcomes { (chart) } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_failures_and_takes_the_median_of_passes_only() {
        use ResultStatus::{Failed, Flaky, Passed};
        let run = |(outcome, seconds): (_, u64)| TimedResult {
            ts: Timestamp(0),
            outcome,
            duration_us: seconds * 1_000_000,
            url: Url::new("/"),
        };
        let runs = [(Passed, 1), (Failed, 90), (Passed, 3), (Flaky, 80), (Passed, 2)].map(run);
        let text = headline(runs.iter(), "build").unwrap().text.to_string();
        assert_eq!(
            text,
            "Failed in 1 of the 5 builds shown, and was flaky in 1. The median pass took 2.0 s."
        );
    }
}
