//! What the analytics pages share: the period, the heading with its tabs, and empty states.

use bbb_html::chart::{self, Chart, Unit};
use bbb_html::{Filters, Nav, Page, Tabs, Url, empty, format};
use bbb_trends::cost::Spending;
use bbb_trends::{Day, Period, Prices, capacity};
use maud::{Markup, Render, html};

use crate::error::{Error, Result};
use crate::urls;
use crate::visit::Visit;

const DEFAULT_DAYS: u32 = 30;
const MIN_CHART_COLUMNS: usize = 7;
const RANGES: [(u32, &str); 4] = [(7, "7 days"), (30, "30 days"), (90, "90 days"), (365, "Year")];
/// The longest name that a table or a sentence shows.
const MAX_NAME_CHARS: usize = 200;

pub(super) fn today(visit: &Visit) -> Day {
    Day((visit.now / 86_400).cast_signed())
}

/// The period that the parameters `to` and `days` select.
pub(super) fn period(visit: &Visit) -> Result<Period> {
    let days = visit.parsed("days")?.unwrap_or(DEFAULT_DAYS);
    Period::ending(visit.parsed("to")?.unwrap_or(today(visit)), days)
        .map_err(|error| Error::bad_request(format!("Cannot read days={days}: {error}.")))
}

/// The parameter `q`.
pub(super) fn filter(visit: &Visit) -> String {
    visit.url.get("q").unwrap_or_default().to_owned()
}

/// The form that sets [`filter`].
pub(super) fn label_filter(visit: &Visit) -> Filters<'_> {
    Filters::new(&visit.url).keep("days").keep("to").text("q", "Label contains")
}

/// A value of the parameter `by`: its word, its heading and its meaning.
pub(super) type Choice<T> = (&'static str, &'static str, T);

/// The choice that `by` names, or the first.
pub(super) fn grouping<T: Copy, const N: usize>(
    visit: &Visit,
    choices: [Choice<T>; N],
) -> Result<Choice<T>> {
    let word = visit.url.get("by").unwrap_or(choices[0].0);
    let named = |it: &Choice<T>| it.0.eq_ignore_ascii_case(word) || it.1.eq_ignore_ascii_case(word);
    choices.into_iter().find(named).ok_or_else(|| {
        let words = choices.map(|choice| choice.0).join(", ");
        Error::bad_request(format!("Cannot read by={word}: expected one of {words}."))
    })
}

pub(super) fn grouping_switch<T, const N: usize>(
    visit: &Visit,
    choices: [Choice<T>; N],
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

/// An empty page with the title and the tabs of `nav`.
pub(super) fn tabbed(visit: &Visit, nav: Nav) -> Page {
    let (title, views): (_, &[_]) = match nav {
        Nav::Tests => (
            "Tests",
            &[
                ("By day", "/tests"),
                ("Flaky", "/tests/flaky"),
                ("Slow", "/tests/slow"),
                ("Timeouts", "/tests/timeouts"),
                ("Never failed", "/tests/stable"),
            ],
        ),
        Nav::Cache => (
            "Cache",
            &[
                ("Overview", "/cache"),
                ("Targets", "/cache/targets"),
                ("Determinism", "/cache/determinism"),
                ("Evictions", "/cache/evictions"),
            ],
        ),
        Nav::Cost => ("Cost", &[("Usage", "/cost"), ("Savings", "/cost/savings")]),
        Nav::Capacity => ("Capacity", &[]),
        Nav::Data => (
            "Data",
            &[("Query", "/data"), ("Tables", "/data/tables"), ("Other tools", "/data/tools")],
        ),
        _ => ("Trends", &[("Build time", "/trends"), ("Weekly summary", "/summary")]),
    };
    let add = |tabs: Tabs, &(label, path)| {
        tabs.tab(label, &same_period(visit, path), path == visit.url.path())
    };
    let page = Page::new(nav, title).asset(chart::CSS);
    if views.is_empty() { page } else { page.tabs(views.iter().fold(Tabs::new(), add)) }
}

/// [`tabbed`], with the period and the choice of its length.
pub(super) fn page(visit: &Visit, nav: Nav, period: Period) -> Page {
    let ranges = RANGES.into_iter().filter(|it| nav != Nav::Capacity || it.0 <= capacity::MAX_DAYS);
    let add = |tabs: Tabs, (days, label)| {
        tabs.tab(label, &visit.url.without("day").with("days", days), days == period.days)
    };
    tabbed(visit, nav).meta(dates(period)).action(ranges.fold(Tabs::new(), add).segmented("Period"))
}

pub(super) fn dates(period: Period) -> String {
    format!("{} to {}, UTC", period.from, period.to)
}

/// Leaves out the time before the first data, so that a short history fills its chart.
pub(super) fn since_first<T>(series: &[T], has_data: impl Fn(&T) -> bool) -> &[T] {
    let first = series.iter().position(has_data).unwrap_or(0);
    &series[first.min(series.len().saturating_sub(MIN_CHART_COLUMNS))..]
}

/// A chart with a column for each day or week.
pub(super) fn over_time<'a>(
    title: &'a str,
    unit: Unit<'a>,
    period: Period,
    days: impl Iterator<Item = Day>,
) -> Chart<'a> {
    let heading = if period.step_days == 1 { "Day" } else { "Week of" };
    Chart::new(title, unit, heading, days.map(Day::short).collect())
}

/// Says that `things` are absent, and which flags make Bazel report them.
pub(super) fn nothing_recorded(visit: &Visit, things: &str) -> Markup {
    let next_step = html! {
        p { "Choose another period, or add these lines to " code { ".bazelrc" } " and build." }
        (bbb_html::command(&crate::connect::bazelrc(visit)))
    };
    empty(&format!("No {things} in this period"), next_step)
}

pub(super) fn no_match(things: &str) -> Markup {
    empty(&format!("No {things} match"), "Clear the filter, or choose a longer period.")
}

pub(super) fn remark(text: impl Render) -> Markup {
    html! { p.muted { (text) } }
}

pub(super) fn hours(us: u64) -> String {
    if us == 0 { format::NONE.to_owned() } else { Unit::Hours.format(us as f64) }
}

/// Money if there is a cost, or else the main resource.
pub(super) fn amount(spending: &Spending, prices: Option<&Prices>) -> String {
    match spending.cost.zip(prices) {
        Some((cost, prices)) => Unit::Money(&prices.currency).format(cost),
        None if spending.used.slot_us == 0 && spending.used.downloaded_bytes > 0 => {
            format::bytes(spending.used.downloaded_bytes)
        }
        None => hours(spending.used.slot_us),
    }
}

pub(super) fn clipped(name: &str) -> String {
    format::clip(name, MAX_NAME_CHARS)
}

/// A name from a client, which may be empty, as a link if there is a `url`.
pub(super) fn named(name: &str, url: Option<Url>) -> Markup {
    match url {
        _ if name.is_empty() => html! { span.muted { "Not reported" } },
        Some(url) => html! { a href=(url) { (clipped(name)) } },
        None => clipped(name).render(),
    }
}

/// A link to a target. An output path, which stands in for a missing label, has no page.
pub(super) fn target(label: &str) -> Markup {
    named(label, label.contains(':').then(|| urls::target(label)))
}

pub(super) fn pool_name(pool: &str) -> &str {
    if pool.is_empty() { "default" } else { pool }
}
