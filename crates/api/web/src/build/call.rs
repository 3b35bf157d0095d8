//! The overview of a call of the subcommand `run`: its command, its verdict, its output, and the
//! builds that its command has started. Those have the call's id as their build id.

use std::sync::OnceLock;

use bbb_html::{Tone, banner, command, section, section_with};
use bbb_row_index::BuildFilter;
use bbb_rows::{BuildStatus, Timestamp};
use bbb_scheduler::{OperationState, Stage};
use maud::{Html, html};
use serde::Serialize;

use super::failures::{self, Failure};
use super::frame::{self, Tab};
use super::invocation::{BuildSource, Invocation};
use super::overview::BuildOverview;
use super::paging::PageWindow;
use super::{attachment, masking, overview};
use crate::action::OutputTail;
use crate::action_failure::with_details;
use crate::error::Result;
use crate::excerpt::Excerpt;
use crate::listings::{BuildListEntry, builds_table};
use crate::live;
use crate::request::{PageRequest, PageResult};
use crate::secrets::Secrets;

/// Of a command with more builds, the latest are shown.
const MAX_BUILDS: usize = 50;
const OUTPUT_LINES: usize = 25;
/// A build that has just ended takes up to this long to be in every node's list.
const LISTING_DELAY_MS: u64 = 3000;

#[derive(Serialize)]
struct CallView {
    #[serde(flatten)]
    overview: BuildOverview,
    /// The end of the output, unless a failure has it.
    output: Vec<Excerpt>,
    /// The stdout and stderr so far, while the command runs.
    live_output: Option<[OutputTail; 2]>,
    /// The builds of the command, the latest first.
    builds: Vec<BuildListEntry>,
}

pub(super) async fn page(request: PageRequest, call: Invocation) -> PageResult {
    let failure = failure(&request, &call).await;
    let view = CallView {
        output: if failure.is_some() { Vec::new() } else { output(&request, &call).await },
        live_output: live_output(&request, &call).await,
        overview: BuildOverview::of_failures(
            PageWindow::named(&request, "offset", 1)?.paginate(failure),
        ),
        builds: listed_builds(&request, &call).await?.into_iter().map(Into::into).collect(),
    };
    let summary = &call.summary;
    let body = html! {
        (failures::draw(&request, &view.overview.failures))
        @if summary.status == BuildStatus::Disconnected {
            (banner(Tone::Warn, "The end of this call was not recorded", "The node that had accepted it stopped."))
        }
        @if !view.builds.is_empty() { (section("Builds of this call", builds_table(&view.builds))) }
        @for output in &view.output { (section_with(&output.name, link_to_all(output), output)) }
        @if let Some([stdout, stderr]) = &view.live_output { (stdout.draw("stdout")) (stderr.draw("stderr")) }
        div.columns {
            (section("About", overview::about(&request, &call)))
            (section("Command", html! {
                (command(format!("{} {}", summary.command, summary.pattern).trim_end()))
                @if call.call_output.is_none() && call.has_events() {
                    p.muted { "Only the caller and administrators see its output." }
                }
            }))
        }
    };
    frame::respond(&request, &call, Tab::Overview, &view, |page| page.body(body))
}

/// Why the call has failed, with as much of its output as the visitor may see.
pub(super) async fn failure(request: &PageRequest, call: &Invocation) -> Option<Failure> {
    if call.summary.status != BuildStatus::Failed {
        return None;
    }
    let start = match call.summary.exit_code {
        Some(0) => "The command exited with 0, but run failed afterwards; its own output says why"
            .to_owned(),
        Some(code) if call.events.exit_name.is_empty() => format!("The exit code is {code}"),
        _ if call.events.exit_name == bbb_build_events::TIMED_OUT_NAME => {
            "The command was interrupted at its timeout".to_owned()
        }
        None if call.source == BuildSource::Requests => {
            "No further details are recorded".to_owned()
        }
        _ => "The command did not run to its end".to_owned(),
    };
    Some(Failure {
        kind: "call",
        message: with_details(start, &call.events.failure),
        output: output(request, call).await,
        ..Failure::default()
    })
}

/// The builds that the command of `call` has started, the latest first. Empty for another build.
pub(super) async fn builds(request: &PageRequest, call: &Invocation) -> Result<Vec<Invocation>> {
    let mut builds = Vec::new();
    for listed in listed_builds(request, call).await? {
        builds.extend(Invocation::load_visible(request, &listed.row.invocation).await?);
    }
    Ok(builds)
}

/// Whether the call has ended so long ago that [`builds`] finds all.
pub(super) fn has_all_builds(call: &Invocation) -> bool {
    let since_end_ms = (Timestamp::now().0 / 1000).abs_diff(call.summary.end_ms());
    !call.is_running() && since_end_ms >= LISTING_DELAY_MS
}

async fn listed_builds(
    request: &PageRequest,
    call: &Invocation,
) -> Result<Vec<bbb_row_index::Build>> {
    if !call.is_call() {
        return Ok(Vec::new());
    }
    let group = Some(call.id().to_owned());
    let filter = BuildFilter { group, without_calls: true, ..BuildFilter::default() };
    let mut builds = request.index().builds(&filter, None, MAX_BUILDS).await?.builds;
    // Anybody can name a build id.
    builds.retain(|build| build.row.identity == call.summary.identity);
    Ok(builds)
}

/// Output with a recognized error comes first.
async fn output(request: &PageRequest, call: &Invocation) -> Vec<Excerpt> {
    let secrets = masking::of_call(request, call).await;
    let failed = call.summary.status == BuildStatus::Failed;
    let mut excerpts = Vec::new();
    for file in attachment::of_call(call) {
        excerpts
            .push(attachment::excerpt(request, call, file, &secrets, failed, OUTPUT_LINES).await);
    }
    excerpts.sort_by_key(|excerpt| excerpt.first_error.is_none());
    excerpts
}

fn link_to_all(output: &Excerpt) -> Html {
    html! { @if output.is_partial { div.row {
        span { "The last " (OUTPUT_LINES) " lines" }
        @if let Some(url) = &output.url { a href=(url) { "Whole output" } }
    } } }
}

/// `None` unless the command runs, and the visitor may see its output.
async fn live_output(request: &PageRequest, call: &Invocation) -> Option<[OutputTail; 2]> {
    call.call_output.as_ref().filter(|_| call.is_running())?;
    // The listed form of a call names neither its action nor its logs.
    let found = OnceLock::new();
    let is_own = |state: &OperationState| {
        bbb_tracker::is_call(state)
            && *state.invocation == *call.id()
            && state.description.identity == call.summary.identity
            && found.set(state.clone()).is_ok()
    };
    live::search(&request.site, is_own, 1).await;
    let OperationState { key, stage, .. } = found.into_inner()?;
    let Stage::Executing { worker, attempt_id: Some(attempt), .. } = stage else { return None };
    let stores = request.visitor.stores(&key.instance).ok()?;
    let secrets = Secrets::of(&request.site).with_action_secrets(&*stores.cas, key.action).await;
    let [stdout, stderr] = bbb_tracker::log_names(&key.instance, &worker, attempt);
    let read = |name| OutputTail::live(&*request.site.logs, name, &secrets);
    Some(tokio::join!(read(&stdout), read(&stderr)).into())
}
