//! Four tabs of `/tests`: results by day, the slowest tests, those near their timeout, and those
//! that never failed. All draw the report of `bbb_trends::test_history`.

use bbb_html::chart::{Cell, HeatMap, Shade};
use bbb_html::format::{count, percent, plural};
use bbb_html::{Column, Figures, Nav, Table, Tone, Url, empty, meter, section_with};
use bbb_row_index::sql_literal;
use bbb_trends::test_history::{self, MIN_RUNS, Report, Results, TestTimes};
use maud::{Html, html};

use super::cells::{self, hours};
use super::links::{self, number_link, secondary_number_link};
use super::response::{self, with_name};
use super::{layout, parameters};
use crate::headline::{Headline, Sentence};
use crate::request::{PageRequest, PageResult};

const DAY_US: i64 = 86_400_000_000;
const LEGEND: [(Shade, &str); 4] = [
    (Shade::Good, "Passed"),
    (Shade::Faint, "Cached"),
    (Shade::Mixed, "Some failed"),
    (Shade::Bad, "All failed"),
];

/// One tab: the functions that make its headline and its content.
#[derive(Clone, Copy)]
pub(super) struct Tab {
    headline: fn(&Report) -> Option<Headline>,
    draw: fn(&Report) -> Html,
}

/// The tabs, each with its path.
pub(super) const TABS: [(&str, Tab); 4] = [
    ("/tests", Tab { headline: failures_headline, draw: grid }),
    ("/tests/slow", Tab { headline: slowest_headline, draw: slowest }),
    ("/tests/timeouts", Tab { headline: timeout_headline, draw: near_timeout }),
    ("/tests/stable", Tab { headline: never_failed_headline, draw: never_failed }),
];

pub(super) async fn page(request: PageRequest, tab: Tab) -> PageResult {
    let period = parameters::period(&request)?;
    let filter = parameters::filter(&request);
    let filtered = !filter.is_empty();
    let report = request.index().read(move |db| test_history::report(db, period, &filter)).await?;
    let page = layout::page(&request, Nav::Tests, period);
    response::send(&request, page, (tab.headline)(&report).as_slice(), &report, || {
        match report.tests {
            0 if filtered => {
                html! { (parameters::label_filter(&request)) (layout::no_match("tests")) }
            }
            0 => layout::nothing_recorded(&request, "tests"),
            _ => html! { (parameters::label_filter(&request)) ((tab.draw)(&report)) },
        }
    })
}

fn failures_headline(report: &Report) -> Option<Headline> {
    let worst = report.grid.first()?;
    let Results { passed, failed, .. } = report.total;
    let tests = plural(report.tests, "test");
    if failed == 0 {
        let text = match passed {
            0 => format!(
                "No test ran to its end in this period; {} came from a cache.",
                plural(report.total.cached, "result")
            ),
            _ => format!("No run failed in {} of {tests}.", plural(passed, "run")),
        };
        let tone = if passed == 0 { Tone::Info } else { Tone::Good };
        return Some(Headline::new("no_failures", tone, Sentence::new(text)));
    }
    let failures: u64 = worst.results.iter().map(|day| day.failed).sum();
    let runs = failures + worst.results.iter().map(|day| day.passed).sum::<u64>();
    let text =
        Sentence::new(format!("{} of {tests} failed at least once; ", count(report.failing)));
    let most = if report.failing > 1 { " most often," } else { "" };
    let text = with_name(text, &worst.target).words(format!(
        " failed{most} in {} of {}.",
        count(failures),
        plural(runs, "run")
    ));
    Some(Headline::new("failures", Tone::Warn, text).link(history_url(&worst.target, report)))
}

fn slowest_headline(report: &Report) -> Option<Headline> {
    let test = report.slowest.first()?;
    let text = with_name(Sentence::new("The slowest test is "), &test.target).words(format!(
        ", with a mean of {} over {}.",
        hours(test.mean_us),
        plural(test.runs, "run")
    ));
    Some(Headline::new("slowest_test", Tone::Info, text).link(history_url(&test.target, report)))
}

fn timeout_headline(report: &Report) -> Option<Headline> {
    let tests = &report.near_timeout;
    let test = tests.iter().rev().max_by_key(|test| test.timeouts)?;
    let text = with_name(Sentence::default(), &test.target).words(match test.timeouts {
        0 => format!(
            " took up to {} of its timeout of {}.",
            hours(test.nearest_us),
            hours(test.timeout_us)
        ),
        timeouts => format!(" timed out in {} of {}.", count(timeouts), plural(test.runs, "run")),
    });
    Some(Headline::new("near_timeout", Tone::Warn, text).link(history_url(&test.target, report)))
}

fn never_failed_headline(report: &Report) -> Option<Headline> {
    let test = report.never_failed.first()?;
    let text =
        with_name(Sentence::new("Of the tests that often ran and never failed, "), &test.target)
            .words(format!(
                " took the most time: {} in {}.",
                hours(test.total_us),
                plural(test.runs, "run")
            ));
    Some(Headline::new("never_failed", Tone::Info, text).link(history_url(&test.target, report)))
}

fn history_url(label: &str, report: &Report) -> Url {
    links::target_until(label, report.period.to)
}

fn grid(report: &Report) -> Html {
    let Results { passed, failed, cached } = report.total;
    let rows = format!(
        "FROM tests WHERE ts / {DAY_US} BETWEEN {} AND {} AND instr(lower(target), lower({}))",
        report.period.from.0,
        report.period.to.0,
        sql_literal(&report.filter)
    );
    let results = |condition: &str| {
        let columns = "target, status, invocation, started, duration_us";
        links::query(&format!("SELECT {columns}\n{rows}\nAND {condition} ORDER BY ts DESC"))
    };
    let tests =
        links::query(&format!("SELECT target, count(*) AS results\n{rows}\nGROUP BY target"));
    let runs = results("NOT cached AND status IN ('passed', 'flaky', 'failed', 'timeout')");
    let figures = Figures::new()
        .figure("Tests", number_link(&tests, count(report.tests)), "")
        .figure("Runs", number_link(&runs, count(passed + failed)), "")
        .figure(
            "Failed runs",
            number_link(&results("NOT cached AND status IN ('failed', 'timeout')"), count(failed)),
            format!("{} of runs", percent(failed, (passed + failed).max(1))),
        )
        .figure(
            "Cached results",
            number_link(&results("cached"), count(cached)),
            format!("{} of results", percent(cached, (passed + failed + cached).max(1))),
        );
    let mut grid =
        HeatMap::new("Test", report.days.iter().map(|day| day.short()).collect(), &LEGEND);
    for row in &report.grid {
        let urls = report
            .days
            .iter()
            .map(|day| links::target_until(&row.target, report.period.end_of_step(*day)));
        grid.row(
            cells::target(&row.target),
            row.results.iter().zip(urls).map(|(results, url)| cell(results, url)),
        );
    }
    let title = if report.period.step_days == 1 { "Results by day" } else { "Results by week" };
    let shown = format!("{} of {}, most failures first", report.grid.len(), count(report.tests));
    html! { (figures) (section_with(title, shown, grid)) }
}

fn slowest(report: &Report) -> Html {
    let none = empty("No test ran", "All results came from a cache.");
    section_with("Slowest tests", "By mean time of a run", times(&report.slowest, report).or(none))
}

fn never_failed(report: &Report) -> Html {
    let none = empty(
        "No such tests yet",
        format!("A test is listed after {MIN_RUNS} runs without a failure."),
    );
    let order = "By total time; candidates for running less often";
    section_with("Tests that never failed", order, times(&report.never_failed, report).or(none))
}

fn near_timeout(report: &Report) -> Html {
    let title = "Tests near their timeout";
    let columns = [
        Column::main("Test"),
        Column::number("Nearest pass"),
        Column::number("Its timeout"),
        Column::number("Used"),
        Column::number("Timed out"),
    ];
    let mut table = Table::new(title, columns);
    for test in &report.near_timeout {
        // `nearest_us` is 0 if no run passed. Such a test is listed because it timed out.
        let used_us = if test.nearest_us == 0 { test.timeout_us } else { test.nearest_us };
        let used = html! { (percent(used_us, test.timeout_us)) (meter(used_us, test.timeout_us)) };
        let [nearest, timeout] = [test.nearest_us, test.timeout_us].map(|us| html! { (hours(us)) });
        let url = history_url(&test.target, report);
        let numbers = [nearest, timeout, used, html! { (count(test.timeouts)) }]
            .map(|it| secondary_number_link(&url, it));
        cells::add_row(&mut table, cells::target(&test.target), numbers);
    }
    let none = empty(
        "No test is known to be near its timeout",
        format!(
            "A test is listed if it timed out or took {}% of its timeout.",
            test_history::NEAR_TIMEOUT_PERCENT
        ),
    );
    section_with(title, "By the share of the timeout that they use", table.or(none))
}

fn cell(&Results { passed, failed, cached }: &Results, url: Url) -> Cell {
    let shade = match (passed, failed, cached) {
        (0, 0, 0) => Shade::Empty,
        (0, 0, _) => Shade::Faint,
        (_, 0, _) => Shade::Good,
        (0, _, _) => Shade::Bad,
        _ => Shade::Mixed,
    };
    let counts = [(passed, "passed"), (failed, "failed"), (cached, "cached")];
    let words: Vec<_> = counts
        .iter()
        .filter(|(runs, _)| *runs > 0)
        .map(|(runs, how)| format!("{runs} {how}"))
        .collect();
    Cell { shade, text: words.join(", "), url: Some(url) }
}

fn times(tests: &[TestTimes], report: &Report) -> Table {
    let columns = [
        Column::main("Test"),
        Column::number("Runs"),
        Column::number("Mean"),
        Column::number("Longest pass"),
        Column::number("Total time"),
    ];
    let mut table = Table::new("Tests", columns);
    for test in tests {
        let [mean, longest, total] = [test.mean_us, test.longest_us, test.total_us].map(hours);
        let url = history_url(&test.target, report);
        let numbers = links::number_links(Some(&url), [count(test.runs), mean, longest, total]);
        cells::add_row(&mut table, cells::target(&test.target), numbers);
    }
    table
}
