//! `/i/ID.md`: a build's overview as Markdown of at most 16 KiB, for pull requests, CI summaries
//! and coding agents.

use axum::response::IntoResponse;
use bbb_html::format;
use bbb_rows::BuildStatus;
use http::StatusCode;
use http::header::CONTENT_TYPE;

use super::failures::Failure;
use super::invocation::Invocation;
use super::next_steps::NextSteps;
use super::overview::{self, BuildOverview};
use super::{call, frame, labels};
use crate::error::Result;
use crate::headline::Headline;
use crate::markdown::{self, Document, Links, code, code_block};
use crate::request::{PageRequest, PageResult};
use crate::urls;

/// The sizes of the four parts, which add up to 16 KiB. So no part can push out another.
const STATUS_BYTES: usize = 2 << 10;
const FAILURES_BYTES: usize = 9 << 10;
const HEADLINES_BYTES: usize = 2 << 10;
const NEXT_STEPS_BYTES: usize = 3 << 10;
const MAX_FAILURES: usize = 5;
/// The most output of one failure, and of one of its lines.
const OUTPUT_BYTES: usize = 1500;
const LINE_CHARS: usize = 200;

/// Answers 202 instead of 200 while the report may still change, so that the subcommand `report`
/// polls again.
pub(super) async fn page(request: PageRequest) -> PageResult {
    let id = request.param("id");
    let build = Invocation::load_for(&request).await?.ok_or_else(|| frame::unknown(id))?;
    let links = Links { base: request.site.access.base_url(&request.host) };
    let (text, is_final) = if build.is_call() {
        of_call(&request, &build, &links).await?
    } else {
        let view = overview::view(&request, &build, MAX_FAILURES).await?;
        let status = status_section(&build, &view.counts(&build), &links).finish();
        (status + &details(&request, &build, &view, &links), is_final(&build))
    };
    let status = if is_final { StatusCode::OK } else { StatusCode::ACCEPTED };
    // Some browsers would offer Markdown as a download, so browsers get it as plain text.
    let content_type = if request.wants_html() {
        "text/plain; charset=utf-8"
    } else {
        "text/markdown; charset=utf-8"
    };
    Ok((status, [(CONTENT_TYPE, content_type)], text).into_response())
}

/// The report of a call, and whether it is final. The verdict is that of the command. The details
/// are those of the command's latest build that has failed, or else of its latest.
async fn of_call(
    request: &PageRequest,
    call: &Invocation,
    links: &Links,
) -> Result<(String, bool)> {
    // Asked first, because a build may be listed meanwhile.
    let has_all_builds = call::has_all_builds(call);
    let builds = call::builds(request, call).await?;
    let failed = builds.iter().find(|build| build.summary.status == BuildStatus::Failed);
    let shown = failed.or(builds.first());
    let (mut counts, mut text) = (Vec::new(), String::new());
    if let Some(build) = shown {
        let view = overview::view(request, build, MAX_FAILURES).await?;
        counts = view.counts(build);
        if view.failures.total > 0 || call.summary.status != BuildStatus::Failed {
            text = details(request, build, &view, links);
        }
    }
    if text.is_empty() {
        text =
            failures(call::failure(request, call).await.as_slice(), links, request.is_restricted());
    }
    let mut status = status_section(call, &counts, links);
    let item = |build: &Invocation| {
        let link = links.to(code(&build.summary.title()), &urls::build(build.id()));
        let end = build.summary.exit_code.map(|code| format!(" exited with {code}"));
        format!("- {link}{}\n", end.unwrap_or_default())
    };
    // Appends the longest list that fits.
    let list = |count| builds[..count].iter().rev().map(item).collect::<String>();
    (1..=builds.len()).rev().find(|&count| status.push(&list(count)));
    // The runner of a call that has ended is suspended, so a build that still runs sends no more.
    let is_settled = |build: &Invocation| build.is_running() || is_final(build);
    Ok((status.finish() + &text, has_all_builds && shown.is_none_or(is_settled)))
}

/// All that follows the status.
fn details(
    request: &PageRequest,
    build: &Invocation,
    view: &BuildOverview,
    links: &Links,
) -> String {
    [
        failures(&view.failures.items, links, request.is_restricted()),
        headlines(&view.headlines, links, request.is_restricted()),
        next_steps(build, view, links),
    ]
    .concat()
}

/// Whether the report is final: the build no longer changes, or its last event has arrived and the
/// cluster has recorded as many actions as Bazel counts.
pub(super) fn is_final(build: &Invocation) -> bool {
    !build.live || build.events.complete && build.summary.action_count() >= build.reported_actions()
}

fn status_section(build: &Invocation, counts: &[String], links: &Links) -> Document {
    let summary = &build.summary;
    let origin = &summary.origin;
    let mut document = Document::new(STATUS_BYTES);
    document.push(&format!("## {}: {}", labels::summary(summary).text, code(&summary.title())));
    let mut summary_parts = vec![format::millis(summary.duration_ms)];
    summary_parts.extend(counts.iter().map(|count| markdown::words(count)));
    let sources = [&format::clip(&origin.branch, 80), format::short(&origin.commit)];
    summary_parts.extend(sources.into_iter().filter(|text| !text.is_empty()).map(code));
    summary_parts.push(links.to("Open the build", &urls::build(build.id())));
    document.push(&summary_parts.join(" · "));
    document.push(match summary.status {
        BuildStatus::Running => "The build has not ended. This is what has arrived so far.",
        BuildStatus::Disconnected if build.is_call() => "The call's node stopped before its end.",
        BuildStatus::Disconnected => "The client stopped sending events before the result.",
        _ => "",
    });
    for warning in &build.warnings {
        document.push(&format!("Incomplete: {}", code(warning)));
    }
    document
}

/// Each failure gets an equal share of the space.
fn failures(failures: &[Failure], links: &Links, is_restricted: bool) -> String {
    let share = FAILURES_BYTES / failures.len().max(1);
    let of_failure = |failure: &Failure| {
        let mut document = Document::new(share);
        let name = if failure.label.is_empty() {
            failure.general_title().to_owned()
        } else {
            code(&failure.label)
        };
        // A test's page is part of the build. An action's is not, so a restricted visitor cannot
        // open it.
        let url = failure.url.as_ref().filter(|_| failure.kind == "test" || !is_restricted);
        if !url.is_some_and(|url| document.push(&format!("### {}", links.to(&name, url)))) {
            document.push(&format!("### {name}"));
        }
        document.push(&code(&failure.message));
        document.push(&list(&failure.history, links, is_restricted));
        let output = output(failure);
        // If the output does not fit, a third of its size is tried. That still holds the first
        // error, with which the output begins.
        for bytes in [OUTPUT_BYTES, OUTPUT_BYTES / 3] {
            if output.is_empty() || document.push(&code_block("text", &shortened(&output, bytes))) {
                break;
            }
        }
        document.finish()
    };
    failures.iter().map(of_failure).collect()
}

fn output(failure: &Failure) -> String {
    let mut text = String::new();
    for case in &failure.cases {
        text += &format!("FAILED {}\n{}", labels::joined(&[&case.suite, &case.name]), case.text);
    }
    if let more @ 1.. = failure.failed_cases - failure.cases.len() {
        text += &format!("({})\n", format::plural(more as u64, "more failed case"));
    }
    if !failure.has_case_messages() {
        text.extend(failure.output.iter().map(|output| &*output.text));
    }
    text
}

/// Cuts long lines, and then drops lines from the middle until about `limit_bytes` are left.
fn shortened(text: &str, limit_bytes: usize) -> String {
    let mut lines: Vec<_> = text.lines().map(|line| format::clip(line, LINE_CHARS)).collect();
    let mut gap = None;
    while lines.len() > 1 && lines.iter().map(|line| line.len() + 1).sum::<usize>() > limit_bytes {
        let index = lines.len() * 3 / 4;
        lines.remove(index);
        gap = Some(index);
    }
    if let Some(index) = gap {
        lines.insert(index, "…".to_owned());
    }
    lines.join("\n")
}

fn headlines(headlines: &[Headline], links: &Links, is_restricted: bool) -> String {
    let mut document = Document::new(HEADLINES_BYTES);
    let block =
        |count| format!("### Findings\n\n{}", list(&headlines[..count], links, is_restricted));
    // Appends the longest list that fits.
    (1..=headlines.len()).rev().find(|&count| document.push(&block(count)));
    document.finish()
}

fn list(headlines: &[Headline], links: &Links, is_restricted: bool) -> String {
    let item = |headline: &Headline| {
        let url = headline.url.as_ref().filter(|_| !is_restricted);
        let link = url.map(|url| format!(" {}", links.to("Details", url))).unwrap_or_default();
        format!("- {}{link}\n", headline.text.encode(markdown::words, code))
    };
    headlines.iter().map(item).collect()
}

fn next_steps(build: &Invocation, view: &BuildOverview, links: &Links) -> String {
    let mut document = Document::new(NEXT_STEPS_BYTES);
    let failures = &view.failures;
    if failures.total == 0 {
        return document.finish();
    }
    let NextSteps { repeat_failed_tests, last_green, .. } = &view.next_steps;
    let mut steps = Vec::new();
    if let more @ 1.. = failures.total - failures.items.len() {
        let label = format!("See {}", format::plural(more as u64, "more failure"));
        steps.push(links.to(label, &urls::build(build.id()).with("offset", failures.items.len())));
    }
    if let Some(green) = last_green {
        let sources = [&*green.branch, format::short(&green.commit)];
        let sources = sources
            .into_iter()
            .filter(|text| !text.is_empty())
            .map(|text| format!(" {}", code(text)));
        let link = links.to("Compare with the last green build", &green.url);
        steps.push(link + &sources.collect::<String>());
    }
    if build.has_events() {
        steps.push(links.to("Read the whole log", &build.url("log").join("raw")));
    }
    if steps.is_empty() && view.repeat.is_none() {
        return String::new();
    }
    document.push("### Next steps");
    document.push(&steps.iter().map(|step| format!("- {step}\n")).collect::<String>());
    let tests = repeat_failed_tests.as_ref().map(|repeat| (view.next_steps.repeat_title(), repeat));
    let all = view.repeat.as_ref().map(|repeat| ("Repeat the build".to_owned(), repeat));
    // Only the first command that fits is shown.
    for (title, repeat) in tests.into_iter().chain(all) {
        let mut block = format!("{title}:\n\n{}", code_block("sh", &repeat.command));
        if !repeat.redacted_options.is_empty() {
            block += &format!(
                "\n\nAdd these options yourself: {}",
                code(&repeat.redacted_options.join(" "))
            );
        }
        if document.push(&block) {
            break;
        }
    }
    document.finish()
}

#[cfg(test)]
mod tests {
    use bbb_html::ansi;

    use super::*;
    use crate::excerpt::Excerpt;

    #[test]
    fn every_failure_keeps_its_first_error_within_the_limit() {
        let output =
            format!("a.c:1:1: error: first\n{}", format!("{}\n", "é".repeat(500)).repeat(50));
        let screen = ansi::parse(output.as_bytes());
        let failure = |_| Failure {
            label: "//a:b".into(),
            message: "m".repeat(600),
            output: vec![Excerpt::of_failure(&screen, 0..screen.len(), 25)],
            ..Failure::default()
        };
        let all: Vec<_> = (0..MAX_FAILURES).map(failure).collect();
        let text = failures(&all, &Links { base: "http://host".into() }, false);
        assert_eq!(text.matches("```text\na.c:1:1: error: first\n").count(), MAX_FAILURES);
        assert!(text.len() <= FAILURES_BYTES);
    }
}
