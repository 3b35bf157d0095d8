//! Reads the query parameters that analytics pages share (`days`, `to`, `q`, `by`), and draws the controls that set
//! them.

use bbb_html::{Filters, Tabs, Url};
use bbb_trends::{Day, Period};
use maud::Markup;

use crate::error::{Error, Result};
use crate::visit::Visit;

const DEFAULT_DAYS: u32 = 30;

/// A value of the parameter `by`: its spelling in URLs, its heading, and the grouping that it selects.
pub(super) type GroupingChoice<T> = (&'static str, &'static str, T);

pub(super) fn today(visit: &Visit) -> Day {
    Day((visit.now / 86_400).cast_signed())
}

/// The period that the parameters `to` and `days` select.
pub(super) fn period(visit: &Visit) -> Result<Period> {
    let days = visit.parsed("days")?.unwrap_or(DEFAULT_DAYS);
    Period::ending(visit.parsed("to")?.unwrap_or(today(visit)), days)
        .map_err(|error| Error::bad_request(format!("Cannot read days={days}: {error}.")))
}

/// The text that labels must contain, from the parameter `q`; empty if there is none.
pub(super) fn filter(visit: &Visit) -> String {
    visit.url.get("q").unwrap_or_default().to_owned()
}

/// The form that sets [`filter`].
pub(super) fn label_filter(visit: &Visit) -> Filters<'_> {
    Filters::new(&visit.url).keep("days").keep("to").text("q", "Label contains")
}

/// The choice that `by` names, or the first.
pub(super) fn grouping<T: Copy, const N: usize>(
    visit: &Visit,
    choices: [GroupingChoice<T>; N],
) -> Result<GroupingChoice<T>> {
    let word = visit.url.get("by").unwrap_or(choices[0].0);
    let named =
        |it: &GroupingChoice<T>| it.0.eq_ignore_ascii_case(word) || it.1.eq_ignore_ascii_case(word);
    choices.into_iter().find(named).ok_or_else(|| {
        let words = choices.map(|choice| choice.0).join(", ");
        Error::bad_request(format!("Cannot read by={word}: expected one of {words}."))
    })
}

pub(super) fn grouping_switch<T, const N: usize>(
    visit: &Visit,
    choices: [GroupingChoice<T>; N],
    current: &str,
) -> Markup {
    let add = |tabs: Tabs, (word, heading, _)| {
        tabs.tab(heading, &visit.url.with("by", word), word == current)
    };
    choices.into_iter().fold(Tabs::new(), add).segmented("Group by")
}

/// Another page for the same period.
pub(super) fn same_period(visit: &Visit, path: &str) -> Url {
    with_period(Url::new(path), &visit.url)
}

/// `url` with the parameters of `source` that select the period.
pub(super) fn with_period(url: Url, source: &Url) -> Url {
    ["days", "to"]
        .into_iter()
        .fold(url, |url, name| url.with(name, source.get(name).unwrap_or_default()))
}
