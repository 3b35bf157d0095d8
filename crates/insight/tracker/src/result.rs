//! Fills the columns of an `ActionRow` that come from an `ActionResult`: exit code, outputs, times
//! and resource usage. Hits, uploads and executions all use it.

use bbb_action_diff::{TreeEntry, TreeNode};
use bbb_digest::Function;
use bbb_reapi::proto::{protobuf, reapi};
use bbb_rows::{ActionRow, Outcome};
use bbb_scheduler::{Estimate, EstimateBasis};
use bbb_store::ActionResult;
use prost::Message as _;
use prost_types::{Struct, value::Kind};

use crate::request::{bounded, digest_text};
use crate::shape::Fingerprint;

/// A longer phase comes from a wrong clock, and would distort every sum.
const MAX_PHASE_US: u64 = 7 * 24 * 3600 * 1_000_000;

/// Fills in the columns, and returns the outputs sorted by path.
pub(crate) fn fill(
    row: &mut ActionRow,
    function: Function,
    result: &ActionResult,
) -> Vec<TreeEntry> {
    row.exit_code = Some(result.exit_code.into());
    // The digest as text, and the size. A later run may replace the cached result.
    let stream = |digest: &Option<reapi::Digest>, raw: &[u8]| {
        let digest = digest.as_ref().filter(|digest| digest.size_bytes > 0);
        let digest = digest.and_then(|digest| bbb_reapi::digest(function, digest).ok());
        let text = digest.map(digest_text).unwrap_or_default();
        (text, digest.map_or(raw.len() as u64, |digest| digest.size_bytes()))
    };
    (row.stdout, row.stdout_bytes) = stream(&result.stdout_digest, &result.stdout_raw);
    (row.stderr, row.stderr_bytes) = stream(&result.stderr_digest, &result.stderr_raw);
    if let Some(metadata) = &result.execution_metadata {
        fill_phases(row, metadata);
    }
    let outputs = bbb_action_diff::outputs(function, result);
    fill_outputs(row, &outputs);
    outputs
}

/// Fills in what the scheduler has expected.
pub(crate) fn fill_estimate(row: &mut ActionRow, estimate: Estimate) {
    let basis = match estimate.basis {
        EstimateBasis::Action => "action",
        EstimateBasis::Target => "target",
        EstimateBasis::Mnemonic => "mnemonic",
    };
    row.estimate_basis = basis.to_owned();
    row.estimated_us = u64::from(estimate.run_ms) * 1000;
    row.estimated_path_us = u64::from(estimate.path_ms) * 1000;
    row.estimated_memory_bytes = u64::from(estimate.memory_mib) << 20;
}

/// Whether the action is a test. The outputs of a test contain its run time, so no two runs give
/// the same.
pub fn is_test(mnemonic: &str) -> bool {
    mnemonic == "TestRunner"
}

/// Joins the message of a response's status with the worker's causes, which may repeat it.
pub(crate) fn explanation(status: &str, causes: String) -> String {
    if causes.contains(status) { causes } else { format!("{status}\n{causes}").trim_end().into() }
}

fn fill_outputs(row: &mut ActionRow, outputs: &[TreeEntry]) {
    let mut all = Fingerprint::default();
    for TreeEntry { name, node } in outputs {
        all.add(name);
        match node {
            TreeNode::File { digest, .. } => {
                row.output_bytes += digest.size_bytes();
                all.add(digest.hash());
            }
            TreeNode::Directory { digest } | TreeNode::Tree { digest } => all.add(digest.hash()),
            TreeNode::Symlink { target } => all.add(target),
        }
    }
    row.outputs_hash = all.finish();
    row.output_files = outputs.len() as u64;
    if let Some(first) = outputs.first().filter(|_| row.output.is_empty()) {
        row.output = bounded(&first.name);
    }
}

fn fill_phases(row: &mut ActionRow, times: &reapi::ExecutedActionMetadata) {
    row.worker = bounded(&times.worker);
    let exec_us = between(&times.execution_start_timestamp, &times.execution_completed_timestamp);
    if matches!(row.outcome, Outcome::Hit | Outcome::Merged) {
        row.saved_us = exec_us;
        fill_source(row, &times.auxiliary_metadata);
        return;
    }
    row.exec_us = exec_us;
    row.fetch_us =
        between(&times.input_fetch_start_timestamp, &times.input_fetch_completed_timestamp);
    row.upload_us =
        between(&times.output_upload_start_timestamp, &times.output_upload_completed_timestamp);
    if row.outcome == Outcome::Executed {
        // Workers fetch inputs before a slot is free, so an action can wait again after that.
        let waited_us = between(&times.queued_timestamp, &times.execution_start_timestamp)
            .saturating_sub(row.fetch_us);
        // The worker's clock may be ahead of this node's, so the wait is capped at the time that
        // the other phases leave.
        row.queue_us =
            waited_us.min(row.total_us.saturating_sub(row.fetch_us + exec_us + row.upload_us));
        row.exec_started = times
            .execution_start_timestamp
            .as_ref()
            .map(|time| bbb_reapi::to_system_time(time).into())
            .unwrap_or_default();
        fill_usage(row, &times.auxiliary_metadata);
    }
}

/// Reads the numbers that `bbb-worker` attaches to its results.
fn fill_usage(row: &mut ActionRow, entries: &[protobuf::Any]) {
    let Some(usage) = worker_fields(entries) else { return };
    let number = |name: &str| match usage.fields.get(name).and_then(|value| value.kind.as_ref()) {
        Some(Kind::NumberValue(number)) => *number,
        _ => 0.0,
    };
    row.cpu_us = ((number("user_cpu_ms") + number("system_cpu_ms")) * 1e3) as u64;
    row.max_rss_bytes = number("max_rss_bytes") as u64;
}

/// Reads the source file that `bbb-worker` names in its results.
fn fill_source(row: &mut ActionRow, entries: &[protobuf::Any]) {
    if let Some(path) = worker_text(entries, "source") {
        row.source = path;
    }
}

/// Like [`worker_text`], at its full length and of a result if there is one.
pub(crate) fn text_of(result: Option<&ActionResult>, name: &str) -> Option<String> {
    whole_text(&result?.execution_metadata.as_ref()?.auxiliary_metadata, name)
}

/// The text called `name` that `bbb-worker` has attached to a result's `auxiliary_metadata`, cut to
/// the length of a column.
pub fn worker_text(entries: &[protobuf::Any], name: &str) -> Option<String> {
    whole_text(entries, name).map(|text| bounded(&text))
}

fn whole_text(entries: &[protobuf::Any], name: &str) -> Option<String> {
    match worker_fields(entries)?.fields.remove(name)?.kind? {
        Kind::StringValue(text) => Some(text),
        _ => None,
    }
}

fn worker_fields(entries: &[protobuf::Any]) -> Option<Struct> {
    let entry = entries.iter().find(|entry| entry.type_url.ends_with("/google.protobuf.Struct"))?;
    Struct::decode(&*entry.value).ok()
}

/// Microseconds from `start` to `end`; 0 if a time is absent or invalid, or the span is negative or
/// too long.
fn between(start: &Option<protobuf::Timestamp>, end: &Option<protobuf::Timestamp>) -> u64 {
    let time = |time: &Option<protobuf::Timestamp>| bbb_reapi::timestamp(time.as_ref()?).ok();
    let micros = || u64::try_from(time(end)?.duration_since(time(start)?).ok()?.as_micros()).ok();
    micros().filter(|micros| *micros <= MAX_PHASE_US).unwrap_or(0)
}
