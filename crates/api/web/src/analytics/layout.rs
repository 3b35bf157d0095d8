//! The parts of the layout that analytics pages share: the heading with its tabs, charts over time,
//! and the messages that replace missing data.

use bbb_html::chart::{self, Chart, Unit};
use bbb_html::{Nav, Page, Tabs, Url, empty};
use bbb_trends::{Day, Period, capacity};
use maud::{Html, ToHtml, html};

use super::parameters::same_period;
use crate::request::PageRequest;

const MIN_CHART_COLUMNS: usize = 7;
const PERIOD_CHOICES: [(u32, &str); 4] =
    [(7, "7 days"), (30, "30 days"), (90, "90 days"), (365, "Year")];

/// An empty page with the title and the tabs of `nav`.
pub(super) fn tabbed(request: &PageRequest, nav: Nav) -> Page {
    let (title, tab_paths): (_, &[_]) = match nav {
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
                ("Tools", "/cache/tools"),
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
        tabs.tab(label, &same_period(request, path), path == request.url.path())
    };
    let scope = if request.is_restricted() { "Only your instances" } else { "" };
    let page = Page::new(nav, title).asset(chart::CSS).meta(scope);
    let open = tab_paths.iter().filter(|(_, path)| request.may_open(&Url::new(path)));
    if tab_paths.is_empty() { page } else { page.tabs(open.fold(Tabs::new(), add)) }
}

/// [`tabbed`], with the period and the choice of its length.
pub(super) fn page(request: &PageRequest, nav: Nav, period: Period) -> Page {
    let ranges = PERIOD_CHOICES
        .into_iter()
        .filter(|&(days, _)| nav != Nav::Capacity || days <= capacity::MAX_DAYS);
    let add = |tabs: Tabs, (days, label)| {
        tabs.tab(label, &request.url.without("day").with("days", days), days == period.days)
    };
    tabbed(request, nav)
        .meta(dates(period))
        .action(ranges.fold(Tabs::new(), add).segmented("Period"))
}

pub(super) fn dates(period: Period) -> String {
    format!("{} to {}, UTC", period.from, period.to)
}

/// Leaves out the time before the first data, so that a short history fills its chart.
pub(super) fn skip_empty_start<T>(series: &[T], has_data: impl Fn(&T) -> bool) -> &[T] {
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
pub(super) fn nothing_recorded(request: &PageRequest, things: &str) -> Html {
    let next_step = html! {
        p { "Choose another period. If you use Bazel, add these lines to " code { ".bazelrc" } " and build." }
        (bbb_html::command(&crate::connect::bazelrc(request)))
    };
    empty(&format!("No {things} in this period"), next_step)
}

pub(super) fn no_match(things: &str) -> Html {
    empty(&format!("No {things} match"), "Clear the filter, or choose a longer period.")
}

pub(super) fn remark(text: impl ToHtml) -> Html {
    html! { p.muted { (text) } }
}
