//! `/tests/flaky`: the ranking of flaky tests, and for one test the logs of a failure and a pass
//! side by side.
//!
//! `bbb_trends::flaky` finds the flakes: failed test runs whose inputs also passed.

use bbb_digest::Digest;
use bbb_html::format::{self, count, plural};
use bbb_html::{
    Column, Nav, Page, Table, Tone, Url, ansi, empty, meter, section, section_with, status,
};
use bbb_rows::Timestamp;
use bbb_store::ReadOptions;
use bbb_trends::flaky::{self, FlakyBuild, FlakyTest, FlakyTestDetail, LoggedTestRun, Report};
use bytes::Bytes;
use futures::TryStreamExt;
use maud::{Html, html};
use serde::Serialize;

use super::cells::{self, hours};
use super::links::{number_link, secondary_number_link};
use super::response::{self, with_name};
use super::{layout, parameters};
use crate::error::{Error, Result};
use crate::headline::{Headline, Sentence};
use crate::listings::{build_link, time_ago};
use crate::request::{PageRequest, PageResult};
use crate::secrets::{Secrets, TestRun};
use crate::{excerpt, urls};

/// How much of the end of each log is read, and shown.
const MAX_LOG_BYTES: u64 = 64 << 10;
const MAX_LOG_LINES: usize = 200;

#[derive(Serialize)]
struct FlakeLogsView {
    test: FlakyTest,
    builds: Vec<FlakyBuild>,
    failed_log: Option<String>,
    passed_log: Option<String>,
}

pub(super) async fn ranking(request: PageRequest) -> PageResult {
    let period = parameters::period(&request)?;
    let filter = parameters::filter(&request);
    let filtered = !filter.is_empty();
    let report = request.index().read(move |db| flaky::report(db, period, &filter)).await?;
    let page = layout::page(&request, Nav::Tests, period);
    let logs = parameters::same_period(&request, "/tests/flaky/logs");
    response::send(&request, page, headline(&report, &logs).as_slice(), &report, || {
        if report.count == 0 && !filtered {
            let how = html! {
                p { "A test is flaky if it fails and passes on the same inputs. To look for such tests:" }
                (bbb_html::command("bazel test --runs_per_test=10 //..."))
            };
            return empty("No test was seen to flake in this period", how);
        }
        let body = html! {
            (table(&report.tests, &logs).or(layout::no_match("flaky tests")))
            p.muted {
                "A flake is a failed run whose inputs also passed. "
                "If it broke its build, it costs the time of that build; otherwise it costs only its own time."
                @if report.truncated { " The period has too many failures; the oldest are left out." }
            }
        };
        html! { (parameters::label_filter(&request)) (section_with("Flaky tests", "By the time that they cost", body)) }
    })
}

fn headline(report: &Report, logs: &Url) -> Option<Headline> {
    let worst = report.tests.first()?;
    let at_least = if report.truncated { "at least " } else { "" };
    let broke = match report.broken_builds {
        0 => "no build".to_owned(),
        builds => format!("{at_least}{}", plural(builds, "build")),
    };
    let damage = format!(" broke {broke} and cost {at_least}{}", format::micros(report.lost_us));
    let text = if report.count == 1 {
        with_name(Sentence::new("The flaky test "), &worst.target).words(damage)
    } else {
        let tests = Sentence::new(format!("{}{damage}; ", plural(report.count, "flaky test")));
        with_name(tests, &worst.target)
            .words(format!(" cost the most, {}", format::micros(worst.lost_us)))
    };
    let url = logs.with("label", &worst.target);
    Some(Headline::new("flaky_tests", Tone::Warn, text.words(".")).link(url))
}

pub(super) fn table(tests: &[FlakyTest], logs: &Url) -> Table {
    let columns = [
        Column::main("Test"),
        Column::number("Flakes"),
        Column::number("Broken builds"),
        Column::number("Time lost"),
    ];
    let mut table = Table::new("Flaky tests", columns);
    for test in tests {
        let url = logs.with("label", &test.target);
        let lost = html! { (hours(test.lost_us)) (meter(test.lost_us, tests[0].lost_us)) };
        let numbers = [html! { (count(test.flakes)) }, html! { (count(test.broken_builds)) }, lost]
            .map(|it| secondary_number_link(&url, it));
        cells::add_row(&mut table, cells::named(&test.target, Some(url)), numbers);
    }
    table
}

pub(super) async fn logs(request: PageRequest) -> PageResult {
    let period = parameters::period(&request)?;
    let label = request.url.get("label").unwrap_or_default().to_owned();
    let flakes = request.index().read(move |db| flaky::flakes(db, period, &label)).await?;
    let FlakyTestDetail { test, builds } = flakes.ok_or_else(|| {
        Error::not_found("No flake of this test", "Check the label, or choose a longer period.")
    })?;
    let (failed_log, passed_log) = tokio::try_join!(
        read_log_tail(&request, &test.target, &test.failed),
        read_log_tail(&request, &test.target, &test.passed)
    )?;
    let page = Page::new(Nav::Tests, &test.target)
        .crumb("Flaky tests", &parameters::same_period(&request, "/tests/flaky"))
        .meta(status(Tone::Warn, "Flaky"))
        .meta(layout::dates(period))
        .action(html! { a.button href=(urls::target(&test.target)) { "All runs" } });
    let text = Sentence::new(format!(
        "This test failed {} on inputs that also passed, which broke {} and cost {}.",
        if test.flakes == 1 { "once".to_owned() } else { format!("{} times", count(test.flakes)) },
        if test.broken_builds == 0 {
            "no build".to_owned()
        } else {
            plural(test.broken_builds, "build")
        },
        format::micros(test.lost_us),
    ));
    let logs = FlakeLogsView { test, builds, failed_log, passed_log };
    response::send(&request, page, &[Headline::new("flaky_test", Tone::Warn, text)], &logs, || {
        html! {
            div.columns {
                (log_section("Failed", &logs.test.target, &logs.test.failed, logs.failed_log.as_deref()))
                (log_section("Passed on the same inputs", &logs.test.target, &logs.test.passed, logs.passed_log.as_deref()))
            }
            (section_with("Builds in which it flaked", "Latest first", builds_table(&logs.builds)))
        }
    })
}

fn builds_table(builds: &[FlakyBuild]) -> Table {
    let columns = [
        Column::text("Build"),
        Column::main("Effect"),
        Column::number("Flakes"),
        Column::number("When"),
    ];
    let mut table = Table::new("Builds", columns);
    for build in builds.iter().filter(|build| !build.invocation.is_empty()) {
        let effect = if build.broken {
            status(Tone::Bad, "Broke it")
        } else {
            status(Tone::Warn, "Only cost time")
        };
        let flakes = number_link(&urls::build(&build.invocation), count(build.flakes));
        table.row(&[
            &build_link(&build.invocation),
            &effect,
            &flakes,
            &time_ago(Timestamp(build.ts)),
        ]);
    }
    table
}

fn log_section(title: &str, label: &str, run: &LoggedTestRun, text: Option<&str>) -> Html {
    let test = TestRun::ended(label, &run.invocation, Timestamp(run.ts));
    let body = html! {
        ul.meta {
            li { (format::time(run.ts / 1000)) }
            @if !run.invocation.is_empty() {
                li { a href=(urls::build(&run.invocation)) { "Build " (format::short(&run.invocation)) } }
            }
            @if let Some((instance, digest)) = text.and(log_digest(run)) {
                li { a href=(test.link(&urls::raw(instance, &digest, "test.log"))) { "Whole log" } }
            }
        }
        @if let Some(text) = text {
            (ansi::tail(text.as_bytes(), MAX_LOG_LINES))
        } @else {
            (empty("The log is not in the cache", "It was evicted, or no build event named it."))
        }
    };
    section(title, body)
}

fn log_digest(run: &LoggedTestRun) -> Option<(&str, Digest)> {
    let log = run.log.as_ref()?;
    Some((&log.instance, bbb_action_diff::parse_digest(&log.digest_function, &log.digest)?))
}

async fn read_log_tail(
    request: &PageRequest,
    label: &str,
    run: &LoggedTestRun,
) -> Result<Option<String>> {
    let Some((instance, digest)) = log_digest(run) else { return Ok(None) };
    let end = ReadOptions::part(digest.size_bytes().saturating_sub(MAX_LOG_BYTES), None);
    let blob = match request.stores(instance)?.cas.get(digest, end).await {
        Err(bbb_store::Error::Missing(_)) => return Ok(None),
        found => found?,
    };
    let pieces: Vec<Bytes> = blob.into_stream().try_collect().await?;
    let end = pieces.concat();
    let test = TestRun::ended(label, &run.invocation, Timestamp(run.ts));
    let secrets = Secrets::of(&request.site).with_test(request, &test).await;
    Ok(Some(secrets.output(excerpt::whole_lines(&end, digest.size_bytes()))))
}
