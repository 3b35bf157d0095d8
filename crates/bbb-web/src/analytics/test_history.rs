//! `/tests`: results by day, and rankings by time.

use bbb_html::chart::{Grid, Shade};
use bbb_html::format::{count, percent};
use bbb_html::{Column, Figures, Nav, Table, empty, meter, section_with};
use bbb_trends::test_history::{self, MIN_RUNS, NEAR_TIMEOUT, Report, Results, Test};
use maud::{Markup, html};

use super::layout::{self, hours};
use crate::visit::{Answer, Visit};

const LEGEND: [(Shade, &str); 4] = [
    (Shade::Good, "Passed"),
    (Shade::Faint, "Cached"),
    (Shade::Mixed, "Some failed"),
    (Shade::Bad, "All failed"),
];

pub(super) async fn page(visit: Visit, view: fn(&Report) -> Markup) -> Answer {
    let period = layout::period(&visit)?;
    let filter = layout::filter(&visit);
    let filtered = !filter.is_empty();
    let report = visit.site.index.read(move |db| test_history::report(db, period, &filter)).await?;
    visit.answer(&report, |report| {
        let page = layout::page(&visit, Nav::Tests, period);
        match report.tests {
            0 if filtered => {
                page.body(layout::label_filter(&visit)).body(layout::no_match("tests"))
            }
            0 => page.body(layout::nothing_recorded(&visit, "tests")),
            _ => page.body(layout::label_filter(&visit)).body(view(report)),
        }
    })
}

pub(super) fn grid(report: &Report) -> Markup {
    let Results { passed, failed, cached } = report.total;
    let figures = Figures::new()
        .figure("Tests", count(report.tests), "")
        .figure("Runs", count(passed + failed), "")
        .figure(
            "Failed runs",
            count(failed),
            format!("{} of runs", percent(failed, (passed + failed).max(1))),
        )
        .figure(
            "Cached results",
            count(cached),
            format!("{} of results", percent(cached, (passed + failed + cached).max(1))),
        );
    let mut grid = Grid::new("Test", report.days.iter().map(|day| day.short()).collect(), &LEGEND);
    for row in &report.grid {
        grid.row(layout::target(&row.target), row.results.iter().map(cell));
    }
    let title = if report.period.step_days == 1 { "Results by day" } else { "Results by week" };
    let shown = format!("{} of {}, most failures first", report.grid.len(), count(report.tests));
    html! { (figures) (section_with(title, shown, grid)) }
}

pub(super) fn slowest(report: &Report) -> Markup {
    let none = empty("No test ran", "All results came from a cache.");
    section_with("Slowest tests", "By mean time of a run", times(&report.slowest).or(none))
}

pub(super) fn never_failed(report: &Report) -> Markup {
    let none = empty(
        "No such tests yet",
        format!("A test is listed after {MIN_RUNS} runs without a failure."),
    );
    let order = "By total time; candidates for running less often";
    section_with("Tests that never failed", order, times(&report.never_failed).or(none))
}

pub(super) fn near_timeout(report: &Report) -> Markup {
    let title = "Tests near their timeout";
    let columns = [
        Column::main("Test"),
        Column::number("Longest pass").wide_only(),
        Column::number("Timeout").wide_only(),
        Column::number("Used"),
        Column::number("Timed out"),
    ];
    let mut table = Table::new(title, columns);
    for test in &report.near_timeout {
        let used_us = if test.longest_us == 0 { test.timeout_us } else { test.longest_us };
        let used = html! { (percent(used_us, test.timeout_us)) (meter(used_us, test.timeout_us)) };
        let [longest, timeout] = [test.longest_us, test.timeout_us].map(hours);
        table.row(&[
            &layout::target(&test.target),
            &longest,
            &timeout,
            &used,
            &count(test.timeouts),
        ]);
    }
    let none = empty(
        "All tests have time to spare",
        format!("No run took {NEAR_TIMEOUT}% of its timeout."),
    );
    section_with(title, "By the share of the timeout that they use", table.or(none))
}

fn cell(&Results { passed, failed, cached }: &Results) -> (Shade, String) {
    let shade = match (passed, failed, cached) {
        (0, 0, 0) => Shade::Empty,
        (0, 0, _) => Shade::Faint,
        (_, 0, _) => Shade::Good,
        (0, _, _) => Shade::Bad,
        _ => Shade::Mixed,
    };
    let counts = [(passed, "passed"), (failed, "failed"), (cached, "cached")];
    let words: Vec<_> =
        counts.iter().filter(|it| it.0 > 0).map(|(runs, how)| format!("{runs} {how}")).collect();
    (shade, words.join(", "))
}

fn times(tests: &[Test]) -> Table {
    let columns = [
        Column::main("Test"),
        Column::number("Runs").wide_only(),
        Column::number("Mean"),
        Column::number("Longest pass").wide_only(),
        Column::number("Total time"),
    ];
    let mut table = Table::new("Tests", columns);
    for test in tests {
        let [mean, longest, total] = [test.mean_us, test.longest_us, test.total_us].map(hours);
        table.row(&[&layout::target(&test.target), &count(test.runs), &mean, &longest, &total]);
    }
    table
}
