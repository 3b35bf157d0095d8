//! Reads the query parameters that analytics pages share (`days`, `to`, `q`, `by`), and draws the
//! controls that set them.

use bbb_html::{Filters, Tabs, Url};
use bbb_trends::{Day, Period};
use maud::Html;

use crate::error::{Error, Result};
use crate::request::PageRequest;

const DEFAULT_DAYS: u32 = 30;

/// One value of the query parameter `by`, which groups a report's rows.
#[derive(Clone, Copy)]
pub(super) struct GroupingChoice<T> {
    /// The spelling in URLs.
    pub(super) key: &'static str,
    pub(super) heading: &'static str,
    pub(super) by: T,
}

pub(super) fn today(request: &PageRequest) -> Day {
    Day((request.now / 86_400).cast_signed())
}

/// The period that the parameters `to` and `days` select.
pub(super) fn period(request: &PageRequest) -> Result<Period> {
    let days = request.parsed("days")?.unwrap_or(DEFAULT_DAYS);
    Period::ending(request.parsed("to")?.unwrap_or(today(request)), days)
        .map_err(|error| Error::bad_request(format!("Cannot read days={days}: {error}.")))
}

/// The text that labels must contain, from the parameter `q`; empty if there is none.
pub(super) fn filter(request: &PageRequest) -> String {
    request.url.get("q").unwrap_or_default().to_owned()
}

/// The form that sets [`filter`].
pub(super) fn label_filter(request: &PageRequest) -> Filters<'_> {
    Filters::new(&request.url).keep("days").keep("to").text("q", "Label contains")
}

/// The choice that `by` names, or the first.
pub(super) fn grouping<T: Copy, const N: usize>(
    request: &PageRequest,
    choices: [GroupingChoice<T>; N],
) -> Result<GroupingChoice<T>> {
    let key = request.url.get("by").unwrap_or(choices[0].key);
    let named = |it: &GroupingChoice<T>| {
        it.key.eq_ignore_ascii_case(key) || it.heading.eq_ignore_ascii_case(key)
    };
    choices.into_iter().find(named).ok_or_else(|| {
        let words = choices.map(|choice| choice.key).join(", ");
        Error::bad_request(format!("Cannot read by={key}: expected one of {words}."))
    })
}

pub(super) fn grouping_switch<T, const N: usize>(
    request: &PageRequest,
    choices: [GroupingChoice<T>; N],
    current: &str,
) -> Html {
    let add = |tabs: Tabs, GroupingChoice { key, heading, .. }| {
        tabs.tab(heading, &request.url.with("by", key), key == current)
    };
    choices.into_iter().fold(Tabs::new(), add).segmented("Group by")
}

/// Another page for the same period.
pub(super) fn same_period(request: &PageRequest, path: &str) -> Url {
    with_period(Url::new(path), &request.url)
}

/// `url` with the parameters of `source` that select the period.
pub(super) fn with_period(url: Url, source: &Url) -> Url {
    ["days", "to"]
        .into_iter()
        .fold(url, |url, name| url.with(name, source.get(name).unwrap_or_default()))
}
