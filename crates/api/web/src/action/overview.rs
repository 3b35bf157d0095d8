//! An action's Overview tab: its command, stdout and stderr, output files, and the time and memory
//! that it used.
//!
//! The tab combines the `Action` in the CAS, the cached result, and either the selected
//! [`ActionRow`] or the scheduler's live state. Any of them may be missing.

use bbb_action_diff::{ActionView, TreeEntry, TreeNode, Variable};
use bbb_html::{
    Column, Figures, KeyValues, Page, Table, Tone, banner, command, empty, format, paging, section,
    section_with, stacked_bar,
};
use bbb_rows::{ActionRow, ConflictRow, Outcome, QueueCause};
use bbb_tracker::{LiveAction, worker_text};
use maud::{Html, html};
use serde::Serialize;

use super::output::OutputTail;
use super::viewed::ViewedAction;
use super::{discarded, reuse};
use crate::action_failure::{ActionFailure, with_circumstances};
use crate::addressed_blob::digest_text;
use crate::error::Result;
use crate::listings::{AllColumns, first_non_empty};
use crate::request::{PageRequest, PageResult};
use crate::secrets::Secrets;
use crate::{connect, live, urls};

const OUTPUTS_PER_PAGE: usize = 200;

#[derive(Serialize)]
struct OverviewView<'a> {
    digest: String,
    instance: &'a str,
    action: Option<&'a ActionView>,
    run: Option<AllColumns<ActionRow>>,
    live: Option<&'a LiveAction>,
    /// Why the action failed.
    failure: Option<String>,
    stdout: OutputTail,
    stderr: OutputTail,
    /// The outputs of the currently cached result.
    outputs: Vec<TreeEntry>,
    /// Set if two executions gave different outputs.
    conflict: Option<AllColumns<ConflictRow>>,
    replay: String,
    /// How the result that is cached now was made.
    made_with: ResultProvenance,
}

/// The tools that produced a result, from the worker's auxiliary metadata.
#[derive(Serialize)]
struct ResultProvenance {
    image: Option<String>,
    persistent_worker: Option<String>,
}

impl ResultProvenance {
    fn of(viewed: &ViewedAction) -> Self {
        // If the selected execution failed, a cached result belongs to another execution, so its
        // provenance is not shown.
        let result =
            viewed.result.as_ref().filter(|_| !viewed.row.as_ref().is_some_and(ActionRow::failed));
        let text =
            |name| worker_text(&result?.execution_metadata.as_ref()?.auxiliary_metadata, name);
        Self { image: text("image"), persistent_worker: text("persistent_worker") }
    }
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let viewed = ViewedAction::read(&request).await?;
    let address = &viewed.address;
    let digest = digest_text(&address.digest);
    let secrets =
        Secrets::of(&request.site).with_action_secrets(&*address.stores.cas, address.digest).await;
    let (stdout, stderr) = read_stdout_and_stderr(&request, &viewed, &secrets).await?;
    let outputs = viewed
        .result
        .as_ref()
        .map(|result| bbb_action_diff::outputs(address.digest.function(), result));
    let overview = OverviewView {
        conflict: viewed.conflict(&request).await?.map(AllColumns),
        digest,
        instance: &address.instance,
        action: viewed.action.as_ref(),
        run: viewed.row.clone().map(AllColumns),
        live: viewed.live.as_ref(),
        failure: viewed.row.as_ref().and_then(failure_reason).map(|cause| secrets.text(&cause)),
        stdout,
        stderr,
        outputs: outputs.unwrap_or_default(),
        replay: connect::tool_command(&request, "replay", &address.instance, &address.digest),
        made_with: ResultProvenance::of(&viewed),
    };
    let offset = request.parsed("offset")?.unwrap_or(0).min(overview.outputs.len());
    let discarded = discarded::notice(&request, &viewed).await?;
    request.respond(&overview, |overview| draw(&viewed, overview, &discarded, offset))
}

fn failure_reason(row: &ActionRow) -> Option<String> {
    let ActionRow { mnemonic, status, exit_code, message: details, .. } = row;
    let failure = ActionFailure { mnemonic, status: *status, exit_code: *exit_code, details };
    (row.failed() && !row.cancelled()).then(|| failure.sentence())
}

async fn read_stdout_and_stderr(
    request: &PageRequest,
    viewed: &ViewedAction,
    secrets: &Secrets,
) -> Result<(OutputTail, OutputTail)> {
    if let Some(live) = &viewed.live {
        let logs = &*request.site.logs;
        return Ok(tokio::join!(
            OutputTail::live(logs, &live.stdout, secrets),
            OutputTail::live(logs, &live.stderr, secrets)
        ));
    }
    let address = &viewed.address;
    let function = address.digest.function();
    // Each stream is a pair of its digest, if it has one, and its inline bytes.
    let of_row = |text| (bbb_action_diff::parse_digest(function.name(), text), &[][..]);
    let of_result = |digest: Option<_>| bbb_reapi::digest(function, digest?).ok();
    let [(stdout_digest, stdout_raw), (stderr_digest, stderr_raw)] =
        match (&viewed.row, &viewed.result) {
            // The cached result may belong to another execution.
            (Some(row), result) if row.failed() || result.is_none() || names_output(row) => {
                [of_row(&row.stdout), of_row(&row.stderr)]
            }
            (_, Some(result)) => [
                (of_result(result.stdout_digest.as_ref()), &result.stdout_raw[..]),
                (of_result(result.stderr_digest.as_ref()), &result.stderr_raw[..]),
            ],
            _ => Default::default(),
        };
    let failed = viewed.row.as_ref().is_some_and(ActionRow::failed);
    tokio::try_join!(
        OutputTail::from_cas(address, stdout_digest, stdout_raw, "stdout", secrets, failed),
        OutputTail::from_cas(address, stderr_digest, stderr_raw, "stderr", secrets, failed),
    )
}

/// Whether the row has a result, and the digest of each of its streams that is not empty.
fn names_output(row: &ActionRow) -> bool {
    let streams = [(&row.stdout, row.stdout_bytes), (&row.stderr, row.stderr_bytes)];
    row.exit_code.is_some()
        && streams.iter().all(|(digest, bytes)| *bytes == 0 || !digest.is_empty())
}

fn draw(viewed: &ViewedAction, view: &OverviewView<'_>, discarded: &Html, offset: usize) -> Page {
    viewed.page("").live(viewed.is_pending()).body(html! {
        @if let Some(cause) = &view.failure { div.stack {
            (banner(Tone::Bad, cause, ""))
            @if let Some(error) = view.stderr.buried_error().or(view.stdout.buried_error()) { (error) }
        } }
        (discarded)
        @if view.conflict.is_some() {
            (banner(Tone::Warn, "This action is not deterministic", html! {
                "Two runs gave different outputs. " a href=(viewed.url.join("runs")) { "See the difference" }
            }))
        }
        @if let Some(action) = view.live { (progress(action)) }
        @if let Some(row) = &viewed.row { div.stack { (reuse::notice(row)) (resource_figures(row)) } }
        (view.stderr.draw("Standard error"))
        (view.stdout.draw("Standard output"))
        @if let Some(action) = view.action {
            (section("Command", command(&action.command_line())))
            (section("Run it on your machine", command(&view.replay)))
        } @else if bbb_rows::is_stand_in(&digest_text(&viewed.address.digest)) {
            (empty("This action is private", "It is a call of run, or its call has secrets. So the cluster records no way to its command, inputs and output."))
        } @else {
            (empty("The command is not in the cache", "It was evicted, or the client did not upload it."))
        }
        @if !view.outputs.is_empty() {
            (section_with("Outputs", "From the cached result", outputs(viewed, &view.outputs, offset)))
        }
        div.columns {
            (section("Details", details(viewed, &view.made_with)))
            @if let Some(action) = view.action {
                (section("Environment", html! {
                    @if action.environment.is_empty() { p.muted { "No variables." } }
                    @else { pre { (variables(&action.environment)) } }
                }))
            }
        }
    })
}

fn progress(action: &LiveAction) -> Html {
    let figures = Figures::new()
        .figure("Time so far", live::age(action), "")
        .figure("Worker", first_non_empty([&action.worker, format::NONE]), "")
        .figure("Attempt", action.attempt.max(1), "");
    html! {
        @if !action.waiting.is_empty() { (banner(Tone::Waiting, "Waiting", &action.waiting)) }
        @if !action.activity.is_empty() { (banner(Tone::Running, "Preparing", &action.activity)) }
        (figures)
    }
}

fn resource_figures(row: &ActionRow) -> Html {
    let known = |value, show: fn(u64) -> String| {
        if value > 0 { show(value) } else { format::NONE.to_owned() }
    };
    let figures = match row.outcome {
        Outcome::Miss | Outcome::Uploaded | Outcome::Unknown => return html! {},
        Outcome::Hit | Outcome::Merged => Figures::new()
            .figure("Answered in", format::micros(row.total_us), "")
            .figure("Run time saved", known(row.saved_us, format::micros), ""),
        Outcome::Executed => Figures::new()
            .figure("Total time", format::micros(row.total_us), "")
            .figure("CPU time", known(row.cpu_us, format::micros), "")
            .figure("Peak memory", known(row.max_rss_bytes, format::bytes), ""),
    };
    let exit_code = row.exit_code.map_or_else(|| format::NONE.to_owned(), |code| code.to_string());
    let status = html! { @if row.status != 0 { "gRPC status " (row.status) } };
    let phases = [
        ("Queue", row.queue_us),
        ("Fetch", row.fetch_us),
        ("Run", row.exec_us),
        ("Upload", row.upload_us),
    ];
    html! {
        div.stack {
            (figures.figure("Exit code", exit_code, status))
            @if row.outcome == Outcome::Executed { (stacked_bar(&phases, format::micros)) }
        }
    }
}

fn outputs(viewed: &ViewedAction, entries: &[TreeEntry], offset: usize) -> Html {
    let mut table = Table::new("Outputs", [Column::prose("Path"), Column::number("Size")]);
    let action = digest_text(&viewed.address.digest);
    let end = entries.len().min(offset + OUTPUTS_PER_PAGE);
    for TreeEntry { name, node } in &entries[offset..end] {
        let size = match node {
            TreeNode::File { digest, .. } => format::bytes(digest.size_bytes()),
            TreeNode::Symlink { target } => format!("link to {target}"),
            TreeNode::Directory { .. } | TreeNode::Tree { .. } => "directory".to_owned(),
        };
        table.row(&[
            &html! { a.mono href=[urls::entry(&viewed.address.instance, node, name, &action)] { (name) } },
            &size,
        ]);
    }
    let previous =
        (offset > 0).then(|| viewed.url.with("offset", offset.saturating_sub(OUTPUTS_PER_PAGE)));
    let next = (end < entries.len()).then(|| viewed.url.with("offset", end));
    html! { (table) (paging(&format::plural(entries.len() as u64, "output"), previous, next)) }
}

fn details(viewed: &ViewedAction, made_with: &ResultProvenance) -> KeyValues {
    let mut pairs = KeyValues::new();
    if let Some(row) = viewed.row.as_ref().filter(|row| row.outcome == Outcome::Executed) {
        let inputs = format!(
            "{}, {}",
            format::plural(row.input_files, "file"),
            format::bytes(row.input_bytes)
        );
        pairs = pairs
            .row("Worker", html! { @if !row.worker.is_empty() { a href=[&viewed.worker_url] { (row.worker) } } })
            .row("Attempts", row.attempts)
            .optional("Expected", scheduler_estimate(row))
            .optional("Queued because", (row.queue_cause != QueueCause::Unknown).then(|| row.queue_cause.doc()))
            .row("Inputs", html! { a href=(viewed.url.join("inputs")) { (inputs) } });
        pairs = with_circumstances(pairs, row.circumstances.lines());
    }
    if let Some(action) = &viewed.action {
        let timeout = action.timeout_seconds.map(std::time::Duration::from_secs);
        pairs = pairs
            .row("Platform", variables(&action.platform))
            .row("Directory", &action.working_directory)
            .optional("Timeout", timeout.map(format::duration))
            .optional("Cacheable", action.do_not_cache.then_some("No"));
    }
    let digest = viewed.address.digest;
    let as_code = |text: &Option<String>| text.as_ref().map(|text| html! { code { (text) } });
    pairs
        .optional("Image", as_code(&made_with.image))
        .optional("Persistent worker", made_with.persistent_worker.as_deref())
        .row("Instance", &viewed.address.instance)
        .row("Digest", html! { code { (digest.hex()) wbr; "/" (digest.size_bytes()) } })
}

fn variables(variables: &[Variable]) -> Html {
    html! { @for Variable { name, value } in variables { code.line { span.muted { (name) "=" } (value) } } }
}

/// The scheduler's estimate of run time and memory, and the basis of that estimate.
fn scheduler_estimate(row: &ActionRow) -> Option<String> {
    let basis = match &*row.estimate_basis {
        "" => return None,
        "action" => "its earlier runs".to_owned(),
        basis => format!("other actions of its {basis}"),
    };
    let dependents_us = row.estimated_path_us.saturating_sub(row.estimated_us);
    let path = (dependents_us > 0)
        .then(|| format!("; actions of {} wait for it", format::micros(dependents_us)));
    let (time, memory) =
        (format::micros(row.estimated_us), format::bytes(row.estimated_memory_bytes));
    Some(format!("{time} and {memory}, from {basis}{}", path.unwrap_or_default()))
}
