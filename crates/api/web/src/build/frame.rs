//! The heading and the tabs that all pages of a build share, and the messages that replace an
//! unknown build or an empty list.

use bbb_html::{Asset, Nav, Page, Tabs, Tone, asset, banner, empty, format, status};
use http::StatusCode;
use maud::{Html, html};
use serde::Serialize;

use super::attempts::{self, InvocationAttempt};
use super::invocation::{BuildSource, Invocation};
use super::labels;
use crate::error::Error;
use crate::request::{PageRequest, PageResult};
use crate::urls;

pub(super) const CSS: Asset = asset!("build.css");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tab {
    Overview,
    Log,
    Targets,
    Tests,
    Actions,
    Timing,
    Cache,
    Files,
    Details,
}

#[derive(Serialize)]
struct BuildPageView<'a, V> {
    build: &'a Invocation,
    /// All attempts of the command, if there are several. Empty for a visitor who may not see the
    /// whole cluster.
    build_attempts: &'a [InvocationAttempt],
    #[serde(flatten)]
    view: &'a V,
}

/// Answers with `view` as JSON, or with what `draw` adds to the frame.
pub(super) fn respond(
    request: &PageRequest,
    build: &Invocation,
    tab: Tab,
    view: &impl Serialize,
    draw: impl FnOnce(Page) -> Page,
) -> PageResult {
    // A call has no actions, targets or tests, and its overview has the builds that do.
    let is_of_actions =
        matches!(tab, Tab::Targets | Tab::Tests | Tab::Actions | Tab::Timing | Tab::Cache);
    if build.is_call() && is_of_actions && !request.wants_json {
        return request.redirect(&urls::build(build.id()));
    }
    let build_attempts = if request.is_restricted() { &[][..] } else { &build.attempts };
    let framed = BuildPageView { build, build_attempts, view };
    request.respond(&framed, |_| draw(heading(request, build, build_attempts, tab)))
}

/// The page of a build that is not known. Bazel prints the link before it sends the first event, so
/// the page refreshes until the build appears.
pub(super) fn waiting(request: &PageRequest) -> PageResult {
    if request.wants_json {
        return Err(unknown(request.param("id")));
    }
    let explanation = html! {
        p { "A build that has just started appears here within seconds. This page refreshes by itself." }
        p {
            "If it stays empty, check that " code { "--bes_backend" } " names this cluster. "
            "The build may also have expired or been deleted."
        }
    };
    let page = Page::new(Nav::Builds, "Waiting for this build")
        .crumb("Builds", &urls::build_list())
        .meta(status(Tone::Waiting, "No events yet"))
        .meta(html! { code { (format::clip(request.param("id"), 80)) } })
        .body(empty("Nothing has arrived under this id", explanation))
        .body(html! { noscript data-static { meta http-equiv="refresh" content="5"; } })
        .asset(CSS)
        .live(true);
    let mut response = request.html(&page);
    *response.status_mut() = StatusCode::NOT_FOUND;
    Ok(response)
}

pub(super) fn unknown(id: &str) -> Error {
    let detail = format!("The build {id} has not started yet, has expired, or was deleted.");
    Error::not_found("No such build", detail)
}

/// Explains an empty list of `things` that come from build events.
pub(super) fn no_rows(request: &PageRequest, build: &Invocation, things: &str, hint: &str) -> Html {
    let hint = match build.source {
        _ if is_filtered(request) => return no_match(things),
        BuildSource::Requests => "This needs build events, and the client sent none.",
        BuildSource::Tables => "This needs the build's events, which are not available.",
        BuildSource::Events if build.is_running() => {
            "The build is running. This page refreshes by itself."
        }
        BuildSource::Events => hint,
    };
    empty(&format!("No {things}"), hint)
}

/// Explains an empty list of actions.
pub(super) fn no_actions(request: &PageRequest, build: &Invocation) -> Html {
    let is_set = |name| build.events.option(name).is_some_and(|value| !value.is_empty());
    let hint = if build.unrecorded_actions().is_some() {
        "Bazel reports remote actions, but no record of them has arrived here."
    } else if is_set("remote_executor") || is_set("remote_cache") {
        "The client asked this cluster for no action: all were up to date or local, or the build ended first."
    } else {
        "The build did not use this cluster's cache or workers. Add --remote_executor or --remote_cache."
    };
    no_rows(request, build, "actions", hint)
}

pub(super) fn no_match(things: &str) -> Html {
    empty(&format!("No matching {things}"), "Change or clear the filters.")
}

fn is_filtered(request: &PageRequest) -> bool {
    let filters =
        ["q", "status", "outcome", "reason", "cause", "mnemonic", "target", "worker", "offset"];
    filters.iter().any(|name| request.url.get(name).is_some())
}

fn heading(
    request: &PageRequest,
    build: &Invocation,
    attempts: &[InvocationAttempt],
    tab: Tab,
) -> Page {
    let summary = &build.summary;
    let origin = &summary.origin;
    let filter = |label: &str, value: &str, shown: &str| {
        let builds = urls::build_list().with(&label.to_lowercase(), value);
        html! { @if !value.is_empty() {
            (label) " " span.origin { (request.link(&builds, format::clip(shown, 48))) }
        } }
    };
    Page::new(Nav::Builds, summary.title())
        .crumb("Builds", &urls::build_list())
        .meta(labels::summary(summary))
        .meta(summary.wait_reason.as_deref().unwrap_or_default())
        .meta(format::millis(summary.duration_ms))
        .meta(format::time(summary.start_ms))
        .meta(html! { @if !summary.identity.is_empty() {
            "Verified as " span.origin title=(summary.identity) { (format::clip(&summary.identity, 48)) }
            @if !summary.scope.is_empty() { " in the scope " (format::clip(&summary.scope, 64)) }
        } })
        .meta(html! {
            (filter("User", &origin.user, &origin.user))
            @if !summary.identity.is_empty() && !origin.user.is_empty() { " (as the client says)" }
        })
        .meta(filter("Branch", &origin.branch, &origin.branch))
        .meta(html! {
            (filter("Commit", &origin.commit, format::short(&origin.commit)))
            @if let Some(link) = &build.commit_link {
                " on " a href=(link.url) rel="noreferrer" title=(link.url) { (link.forge) }
            }
        })
        .action(html! { @if !request.is_restricted() && !build.is_call() { a.button href=(build.url("vs")) { "Compare" } } })
        .action(request.share_button(build.id()))
        .tabs(tabs(build, tab))
        .body(html! { div.stack {
            (attempts::draw(attempts))
            @if !build.warnings.is_empty() {
                (banner(Tone::Warn, "This page is incomplete", build.warnings.join(" ")))
            }
        } })
        .asset(CSS)
        .live(build.live)
}

fn tabs(build: &Invocation, current: Tab) -> Tabs {
    let events = build.has_events();
    let tests = build.events.test_counts().total;
    // Each tab with its label, the count that it shows unless that is 0, and whether the build has
    // it.
    let all = [
        (Tab::Log, "Log", 0, events),
        (Tab::Targets, "Targets", build.events.target_counts().total, events),
        (Tab::Tests, "Tests", tests, tests > 0 || build.events.command == "test"),
        (Tab::Actions, "Actions", build.summary.action_count(), true),
        (Tab::Timing, "Timing", 0, true),
        (Tab::Cache, "Cache", 0, true),
        (Tab::Files, "Files", 0, events),
        (Tab::Details, "Details", 0, events),
    ];
    let mut tabs = Tabs::new().tab("Overview", &urls::build(build.id()), current == Tab::Overview);
    for (tab, label, count, applies) in all {
        if applies && !build.is_call() || tab == current {
            tabs = tabs.counted(label, count, &build.url(&label.to_lowercase()), tab == current);
        }
    }
    tabs
}
