//! `/tests/flaky`: the ranking, and the logs of a failure and a pass side by side.

use bbb_cas::Wanted;
use bbb_digest::Digest;
use bbb_html::format::{self, count, plural};
use bbb_html::{Column, Figures, Nav, Page, Table, Tone, ansi, empty, meter, section_with, status};
use bbb_trends::flaky::{self, FlakyTest, Run};
use bytes::Bytes;
use futures::TryStreamExt;
use maud::{Markup, html};
use serde::Serialize;

use super::layout::{self, hours};
use crate::error::{Error, Result};
use crate::urls;
use crate::visit::{Answer, Visit};

/// How much of the end of each log is read, and shown.
const MAX_LOG_BYTES: u64 = 64 << 10;
const MAX_LOG_LINES: usize = 200;

#[derive(Serialize)]
struct Logs {
    test: FlakyTest,
    failed_log: Option<String>,
    passed_log: Option<String>,
}

pub(super) async fn ranking(visit: Visit) -> Answer {
    let period = layout::period(&visit)?;
    let filter = layout::filter(&visit);
    let filtered = !filter.is_empty();
    let report = visit.site.index.read(move |db| flaky::report(db, period, &filter)).await?;
    visit.answer(&report, |report| {
        let page = layout::page(&visit, Nav::Tests, period);
        if report.count == 0 && !filtered {
            let how = html! {
                p { "A test is flaky if it fails and passes on the same inputs. To look for such tests:" }
                (bbb_html::command("bazel test --runs_per_test=10 //..."))
            };
            return page.body(empty("No flaky tests in this period", how));
        }
        let logs = layout::same_period(&visit, "/tests/flaky/logs");
        let body = html! {
            (table(&report.tests, &logs).or(layout::no_match("flaky tests")))
            p.muted {
                "A flake is a failed run whose inputs also passed. "
                "It costs the whole build, or only its own time if a retry passed."
                @if report.truncated { " The period has too many failures; the oldest are left out." }
            }
        };
        let lost = html! { @if report.lost_us > 0 { (hours(report.lost_us)) " lost" } };
        page.body(layout::label_filter(&visit)).body(section_with(&plural(report.count, "flaky test"), lost, body))
    })
}

pub(super) fn table(tests: &[FlakyTest], logs: &bbb_html::Url) -> Table {
    let columns = [
        Column::main("Test"),
        Column::number("Flakes"),
        Column::number("Broken builds").wide_only(),
        Column::number("Time lost"),
    ];
    let mut table = Table::new("Flaky tests", columns);
    for test in tests {
        let name = layout::named(&test.target, Some(logs.with("label", &test.target)));
        let lost = html! { (hours(test.lost_us)) (meter(test.lost_us, tests[0].lost_us)) };
        table.row(&[&name, &count(test.flakes), &count(test.broken_builds), &lost]);
    }
    table
}

pub(super) async fn logs(visit: Visit) -> Answer {
    let period = layout::period(&visit)?;
    let label = visit.url.get("label").unwrap_or_default().to_owned();
    let test = visit.site.index.read(move |db| flaky::test(db, period, &label)).await?;
    let test = test.ok_or_else(|| {
        Error::not_found("No flake of this test", "Check the label, or choose a longer period.")
    })?;
    let (failed_log, passed_log) =
        tokio::try_join!(read_end(&visit, &test.failed), read_end(&visit, &test.passed))?;
    visit.answer(&Logs { test, failed_log, passed_log }, |Logs { test, failed_log, passed_log }| {
        let figures = Figures::new()
            .figure("Flakes", count(test.flakes), "")
            .figure("Time of failed runs", hours(test.failed_runs_us), "")
            .figure("Broken builds", count(test.broken_builds), "")
            .figure("Time lost", hours(test.lost_us), "");
        Page::new(Nav::Tests, &test.target)
            .crumb("Flaky tests", &layout::same_period(&visit, "/tests/flaky"))
            .meta(status(Tone::Warn, "Flaky"))
            .meta(layout::dates(period))
            .action(html! { a.button href=(urls::target(&test.target)) { "All runs" } })
            .body(figures)
            .body(html! {
                div.columns {
                    (side("Failed", &test.failed, failed_log.as_deref()))
                    (side("Passed on the same inputs", &test.passed, passed_log.as_deref()))
                }
            })
    })
}

fn side(title: &str, run: &Run, text: Option<&str>) -> Markup {
    let body = html! {
        ul.meta {
            li { (format::time(run.ts / 1000)) }
            @if !run.invocation.is_empty() {
                li { a href=(urls::build(&run.invocation)) { "Build " (format::short(&run.invocation)) } }
            }
            @if let Some((instance, digest)) = text.and(blob_of(run)) {
                li { a href=(urls::raw(instance, &digest, "test.log")) { "Whole log" } }
            }
        }
        @if let Some(text) = text {
            (ansi::tail(text.as_bytes(), MAX_LOG_LINES))
        } @else {
            (empty("The log is not in the cache", "It was evicted, or no build event named it."))
        }
    };
    bbb_html::section(title, body)
}

fn blob_of(run: &Run) -> Option<(&str, Digest)> {
    let log = run.log.as_ref()?;
    Some((&log.instance, bbb_explain::parse_digest(&log.digest_function, &log.digest)?))
}

async fn read_end(visit: &Visit, run: &Run) -> Result<Option<String>> {
    let Some((instance, digest)) = blob_of(run) else { return Ok(None) };
    let end = Wanted::part(digest.size_bytes().saturating_sub(MAX_LOG_BYTES), None);
    let blob = match visit.stores(instance)?.cas.get(digest, end).await {
        Err(bbb_cas::Error::Missing(_)) => return Ok(None),
        found => found?,
    };
    let pieces: Vec<Bytes> = blob.into_stream().try_collect().await?;
    Ok(Some(String::from_utf8_lossy(&pieces.concat()).into_owned()))
}
