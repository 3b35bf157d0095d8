//! The first page of a build: the failure, the headline figures and the end of the log.

use bbb_events::Counts;
use bbb_facts::BuildStatus;
use bbb_html::{
    Column, Figures, KeyValues, Table, Tone, Url, banner, command, format, section, section_with,
    status_icon,
};
use bbb_record::LiveAction;
use bbb_timeline::Action;
use maud::{Markup, html};
use serde::Serialize;

use super::attachment::Excerpt;
use super::counts::{self, counted};
use super::failures::{self, Failure};
use super::frame::{self, Tab};
use super::invocation::{Invocation, Source};
use super::list::Paged;
use super::repeat::Repeat;
use super::{action_list, labels, log, time_spent, why_ran};
use crate::conclusion::{self, Conclusion};
use crate::parts::{file_name, first_of};
use crate::visit::{Answer, Visit};
use crate::{live, urls};

const LOG_LINES: usize = 14;
const LISTED_ACTIONS: usize = 8;

#[derive(Serialize)]
struct View {
    conclusions: Vec<Conclusion>,
    failures: Paged<Failure>,
    targets: Counts,
    tests: Counts,
    critical_path_ms: u64,
    log: Excerpt,
    repeat: Option<Repeat>,
    /// The first actions that are running or queued.
    in_progress: Vec<LiveAction>,
    /// Stands in for the log of a build without events.
    latest_actions: Vec<Action>,
}

pub(super) async fn page(visit: Visit, build: Invocation) -> Answer {
    let events = &build.events;
    let screen = log::console_screen(&visit.site, &build).await?;
    let mut latest_actions = Vec::new();
    if !build.has_events() {
        let actions = build.actions(&visit.site).await?;
        latest_actions.extend(actions.all.iter().rev().take(LISTED_ACTIONS).cloned());
    }
    let (time, causes) =
        tokio::join!(time_spent::conclusions(&visit, &build), why_ran::conclusions(&visit, &build));
    let view = View {
        conclusions: [time, causes].concat(),
        failures: failures::find(&visit, &build, &screen).await?,
        targets: events.target_counts(),
        tests: events.test_counts(),
        critical_path_ms: events.metrics.as_ref().map_or(0, |metrics| metrics.critical_path_ms),
        log: Excerpt::of_screen("log", Some(build.url("log")), &screen, LOG_LINES),
        repeat: Repeat::new(events, &events.command, &events.patterns),
        in_progress: in_progress(&visit, &build).await,
        latest_actions,
    };
    frame::answer(&visit, &build, Tab::Overview, &view, |page| {
        page.body(draw(&visit, &build, &view))
    })
}

async fn in_progress(visit: &Visit, build: &Invocation) -> Vec<LiveAction> {
    if !build.live || build.events.complete {
        return Vec::new();
    }
    let actions = visit.site.tracker.live(None, Some(build.id()), LISTED_ACTIONS);
    tokio::time::timeout(live::MAX_WAIT, actions).await.unwrap_or_default()
}

fn draw(visit: &Visit, build: &Invocation, view: &View) -> Markup {
    html! {
        (failures::draw(visit, &view.failures))
        @if build.summary.status == BuildStatus::Disconnected {
            (banner(Tone::Warn, "The events stopped before the result",
                "The client was killed or lost its connection. This is what arrived until then."))
        }
        (conclusion::draw(visit, &view.conclusions))
        (figures(build, view))
        @if !view.in_progress.is_empty() { (section("In progress", progress_table(visit, &view.in_progress))) }
        @if !view.log.text.is_empty() {
            (section_with("Log", html! { a href=(build.url("log")) { "Full log" } }, &view.log))
        }
        @if !view.latest_actions.is_empty() {
            (section_with("Latest actions", html! { a href=(build.url("actions")) { "All actions" } },
                action_list::table(visit, build, &view.latest_actions, None)))
        }
        div.columns {
            (section("About", about(visit, build)))
            @match (&view.repeat, build.source) {
                (Some(repeat), _) => (section("Repeat this build", draw_repeat(repeat))),
                (None, Source::Requests) => (section("No build events", html! { p.muted {
                    "This page is made from the client's requests, so it has no log, targets or tests. "
                    "Bazel sends those when " code { "--bes_backend" } " names this cluster."
                    @if build.id().ends_with("-auto") {
                        " The client sent no invocation id either, so these are the requests that one node "
                        "received close together. They can belong to several builds."
                    }
                } })),
                (None, Source::Tables) => (section("No build events", html! { p.muted {
                    "The log, targets and tests are not available. They are deleted after "
                    code { "--bes_keep" } "; actions are kept for " code { "--insight_keep" } "."
                } })),
                (None, Source::Events) => {}
            }
        }
    }
}

fn figures(build: &Invocation, view: &View) -> Figures {
    let summary = &build.summary;
    let totals = &summary.actions;
    let link = |page, text: String| html! { a.quiet href=(build.url(page)) { (text) } };
    let time_note = |us: u64, what| html! { @if us > 0 { (format::micros(us)) " " (what) } };
    let mut figures = Figures::new().figure(
        "Duration",
        link("timing", format::millis(summary.duration_ms)),
        time_note(view.critical_path_ms.saturating_mul(1000), "critical path"),
    );
    if build.has_events() {
        let count = link("targets", format::count(view.targets.total));
        figures = figures.figure("Targets", count, counts::of_targets(build, &view.targets));
    }
    if view.tests.total > 0 {
        let count = link("tests", format::count(view.tests.total));
        figures = figures.figure("Tests", count, counts::of_tests(build, &view.tests));
    }
    let ran =
        counted(&[(totals.executed + totals.merged, "executed"), (totals.uploaded, "ran locally")]);
    figures
        .figure("Remote actions", link("actions", format::count(summary.action_count())), ran)
        .figure(
            "Action cache hits",
            link("cache", summary.hit_rate()),
            time_note(totals.saved_us, "saved"),
        )
        .figure(
            "Run time of actions",
            link("timing", labels::or_dash(totals.exec_us, format::micros)),
            time_note(totals.cpu_us, "of CPU"),
        )
}

fn progress_table(visit: &Visit, actions: &[LiveAction]) -> Table {
    let columns =
        [Column::main("Action"), Column::prose("State").wide_only(), Column::number("Age")];
    let mut table = Table::new("Actions in progress", columns);
    for action in actions {
        let Some(url) = live::url(action) else { continue };
        let (tone, stage) = live::stage(action);
        let name =
            first_of([&action.target, file_name(&action.output), format::short(&action.action)]);
        table.row(&[
            &html! { (status_icon(tone, stage)) (visit.link(&url, name)) " " span.muted { (action.mnemonic) } },
            &labels::joined(&[stage, first_of([&action.worker, &action.waiting])]),
            &live::age(action),
        ]);
    }
    table
}

fn about(visit: &Visit, build: &Invocation) -> KeyValues {
    let summary = &build.summary;
    let origin = &summary.origin;
    let link = |url: Url, text: &str| html! { @if !text.is_empty() { (visit.link(&url, text)) } };
    let exit = summary.exit_code.filter(|&code| code != 0);
    KeyValues::new()
        .row("Id", html! { code { (summary.id) } })
        .row("Client", format!("{} {}", summary.tool, summary.tool_version).trim())
        .optional(
            "Exit code",
            exit.map(|code| labels::joined(&[&code.to_string(), &build.events.exit_name])),
        )
        .row("Repository", link(urls::history().with("repo", &origin.repo), &origin.repo))
        .row("Commit", html! { @if !origin.commit.is_empty() { code { (origin.commit) } } })
        .row("Group", link(Url::new("/g").join(&origin.group), &origin.group))
        .row("Host", &origin.host)
        .row("Role", &origin.role)
        .row("Instance", &summary.instance)
}

fn draw_repeat(repeat: &Repeat) -> Markup {
    html! {
        (command(&repeat.command))
        @if !repeat.redacted_options.is_empty() {
            p.muted {
                "Add these options yourself, because their values are not stored: "
                code { (repeat.redacted_options.join(" ")) }
            }
        }
    }
}
