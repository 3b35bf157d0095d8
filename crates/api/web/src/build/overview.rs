//! The first page of a build: the failures or the end of the log, the headlines and the key
//! figures.
//!
//! `markdown_report` shows the same [`BuildOverview`] as text.

use bbb_build_events::Counts;
use bbb_html::{Figures, KeyValues, Tone, Url, banner, format, section, section_with};
use bbb_rows::BuildStatus;
use bbb_timeline::Action;
use bbb_tracker::LiveAction;
use maud::{Html, html};
use serde::Serialize;

use super::counts::{self, nonzero_counts};
use super::failures::{self, Failure};
use super::frame::{self, Tab};
use super::invocation::{BuildSource, Invocation};
use super::next_steps::NextSteps;
use super::paging::Paged;
use super::repeat::RepeatCommand;
use super::{action_list, call, labels, log, progress, time_spent, why_ran};
use crate::error::Result;
use crate::excerpt::Excerpt;
use crate::headline::{self, Headline};
use crate::request::{PageRequest, PageResult};
use crate::urls;

const PAGE_FAILURES: usize = 3;
const LOG_LINES: usize = 14;
const LISTED_ACTIONS: usize = 8;

#[derive(Serialize)]
pub(super) struct BuildOverview {
    #[serde(rename = "conclusions")]
    pub(super) headlines: Vec<Headline>,
    pub(super) failures: Paged<Failure>,
    pub(super) next_steps: NextSteps,
    targets: Counts,
    tests: Counts,
    critical_path_ms: u64,
    log: Excerpt,
    pub(super) repeat: Option<RepeatCommand>,
    /// The first actions that are running or queued.
    in_progress: Vec<LiveAction>,
    /// Stands in for the log of a build without events.
    latest_actions: Vec<Action>,
}

pub(super) async fn page(request: PageRequest, build: Invocation) -> PageResult {
    if build.is_call() {
        return call::page(request, build).await;
    }
    let view = view(&request, &build, PAGE_FAILURES).await?;
    frame::respond(&request, &build, Tab::Overview, &view, |page| {
        page.live(build.live || why_ran::is_pending(&view.headlines))
            .body(draw(&request, &build, &view))
    })
}

/// The content of the page and of its Markdown form, with `rows` failures by default.
pub(super) async fn view(
    request: &PageRequest,
    build: &Invocation,
    rows: usize,
) -> Result<BuildOverview> {
    let events = &build.events;
    let screen = log::console_screen(&request.site, build).await?;
    let mut latest_actions = Vec::new();
    if !build.has_events() {
        let actions = build.actions(&request.site).await?;
        latest_actions.extend(actions.all.iter().rev().take(LISTED_ACTIONS).cloned());
    }
    let (time, causes, failures, next_steps) = tokio::join!(
        time_spent::headlines(request, build),
        why_ran::headlines(request, build),
        failures::find(request, build, &screen, rows),
        NextSteps::of(request, build),
    );
    Ok(BuildOverview {
        headlines: [time, causes].concat(),
        failures: failures?,
        next_steps,
        targets: events.target_counts(),
        tests: events.test_counts(),
        critical_path_ms: events.metrics.as_ref().map_or(0, |metrics| metrics.critical_path_ms),
        log: Excerpt::of_end(&screen, 0..screen.len(), LOG_LINES)
            .with_source("log", Some(build.url("log"))),
        repeat: RepeatCommand::of_build(events),
        in_progress: progress::first_actions(&request.site, build).await,
        latest_actions,
    })
}

impl BuildOverview {
    /// That of a call, which has none of the other parts.
    pub(super) fn of_failures(failures: Paged<Failure>) -> Self {
        Self {
            headlines: Vec::new(),
            failures,
            next_steps: NextSteps::default(),
            targets: Counts::default(),
            tests: Counts::default(),
            critical_path_ms: 0,
            log: Excerpt::default(),
            repeat: None,
            in_progress: Vec::new(),
            latest_actions: Vec::new(),
        }
    }

    /// `3 tests (1 failed)`, and likewise the targets.
    pub(super) fn counts(&self, build: &Invocation) -> Vec<String> {
        let all = [
            (self.targets.total, "target", counts::of_targets(build, &self.targets)),
            (self.tests.total, "test", counts::of_tests(build, &self.tests)),
        ];
        let present = all.into_iter().filter(|(total, ..)| *total > 0);
        present
            .map(|(total, noun, note)| format!("{} ({note})", format::plural(total, noun)))
            .collect()
    }
}

fn draw(request: &PageRequest, build: &Invocation, view: &BuildOverview) -> Html {
    // The log of a failed build ends with the errors that the failure cards already show, so it is
    // left out.
    let shows_log = view.failures.total == 0 || build.summary.status != BuildStatus::Failed;
    html! {
        (failures::draw(request, &view.failures))
        (view.next_steps.draw())
        @if build.summary.status == BuildStatus::Disconnected {
            (banner(Tone::Warn, "The events stopped before the result",
                "The client was killed or lost its connection. This is what arrived until then."))
        }
        (headline::draw(request, &view.headlines))
        (figures(build, view))
        @if !view.in_progress.is_empty() { (section("In progress", progress::table(request, &view.in_progress))) }
        @if shows_log && !view.log.text.is_empty() {
            (section_with("Log", html! { a href=(build.url("log")) { "Full log" } }, &view.log))
        }
        @if !view.latest_actions.is_empty() {
            (section_with("Latest actions", html! { a href=(build.url("actions")) { "All actions" } },
                action_list::table(request, build, &view.latest_actions, None)))
        }
        div.columns {
            (section("About", about(request, build)))
            @match (&view.repeat, build.source) {
                (Some(repeat), _) => (section("Repeat this build", repeat)),
                (None, BuildSource::Requests) => (section("No build events", html! { p.muted {
                    "This page is made from the client's requests, so it shows only the actions that reached the cluster."
                    @if build.summary.tool == "bazel" {
                        " Bazel sends its log, targets and tests when " code { "--bes_backend" } " names this cluster."
                    }
                    @if build.id().ends_with("-auto") {
                        " The client sent no id of the whole build either, so its requests are grouped by their "
                        "origin and time. They can belong to several builds."
                    }
                } })),
                (None, BuildSource::Tables) => (section("No build events", html! { p.muted {
                    "The log, targets and tests are not available. They are deleted after "
                    code { "--bes_keep" } "; actions are kept for " code { "--insight_keep" } "."
                } })),
                (None, BuildSource::Events) => {}
            }
        }
    }
}

fn figures(build: &Invocation, view: &BuildOverview) -> Figures {
    let summary = &build.summary;
    let totals = &summary.actions;
    let link =
        |url: &Url, text: String| html! { @if !text.is_empty() { a.quiet href=(url) { (text) } } };
    let time = |us: u64, what| {
        if us > 0 { format!("{} {what}", format::micros(us)) } else { String::new() }
    };
    let [timing, actions] = ["timing", "actions"].map(|page| build.url(page));
    let mut figures = Figures::new().figure(
        "Duration",
        link(&timing, format::millis(summary.duration_ms)),
        link(&timing, time(view.critical_path_ms.saturating_mul(1000), "critical path")),
    );
    // These lists begin with what did not pass, so the links need no filter.
    if build.has_events() {
        let url = build.url("targets");
        let count = link(&url, format::count(view.targets.total));
        figures =
            figures.figure("Targets", count, link(&url, counts::of_targets(build, &view.targets)));
    }
    if view.tests.total > 0 {
        let url = build.url("tests");
        let count = link(&url, format::count(view.tests.total));
        figures = figures.figure("Tests", count, link(&url, counts::of_tests(build, &view.tests)));
    }
    // Each count, its words, and the value of `outcome` that lists its actions.
    let ran = [
        (totals.executed, "executed", "executed"),
        (totals.merged, "merged", "merged"),
        (totals.uploaded, "ran locally", "uploaded"),
        (totals.cancelled, "cancelled", "cancelled"),
    ];
    let ran = html! { @for (index, (count, what, outcome)) in ran.iter().filter(|(count, ..)| *count > 0).enumerate() {
        @if index > 0 { ", " }
        (link(&actions.with("outcome", outcome), nonzero_counts(&[(*count, what)])))
    } };
    let by_run_time = actions.with("sort", "run");
    figures
        .figure("Remote actions", link(&actions, format::count(summary.action_count())), ran)
        .figure(
            "Action cache hits",
            link(&build.url("cache"), summary.hit_rate()),
            link(&actions.with("outcome", "hit"), time(totals.saved_us, "saved")),
        )
        .figure(
            "Run time of actions",
            link(&by_run_time, labels::or_dash(totals.exec_us, format::micros)),
            link(&by_run_time, time(totals.cpu_us, "of CPU")),
        )
}

pub(super) fn about(request: &PageRequest, build: &Invocation) -> KeyValues {
    let summary = &build.summary;
    let origin = &summary.origin;
    let link = |url: Url, text: &str| html! { @if !text.is_empty() { (request.link(&url, text)) } };
    let exit = summary.exit_code.filter(|&code| code != 0 || build.is_call());
    KeyValues::new()
        .row("Id", html! { code { (summary.id) } })
        .row("Client", format!("{} {}", summary.tool, summary.tool_version).trim())
        .optional(
            "Exit code",
            exit.map(|code| labels::joined(&[&code.to_string(), &build.events.exit_name])),
        )
        .row("Repository", link(urls::build_list().with("repo", &origin.repo), &origin.repo))
        .row("Commit", html! { @if !origin.commit.is_empty() { code { (origin.commit) } } })
        .row(
            if build.is_call() { "Job" } else { "Group" },
            link(Url::new("/g").join(&origin.group), &origin.group),
        )
        .row("Host", &origin.host)
        .row("Role", &origin.role)
        .row("Instance", &summary.instance)
        .row("Report", html! { a href=(build.markdown_url()) { "Markdown" } })
}
