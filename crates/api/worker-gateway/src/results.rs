//! Validates the outcome that an untrusted external worker reports, stores its inline outputs,
//! caches its result, and returns the outcome for the scheduler.

use bbb_digest::Digest;
use bbb_logs::RelayedLogs;
use bbb_reapi::{
    proto::reapi::{ActionResult, ExecuteResponse},
    required_digest,
};
use bbb_scheduler::{Outcome, Task};
use bbb_store::{MadeWith, Provenance};
use bbb_sync::with_causes;
use bbb_work_wire::{MAX_INLINE_OUTPUT_BYTES, MAX_INLINE_OUTPUTS, proto};
use bbb_worker::{
    Coordinator as _, ExecutionFacts, FinishedExecution, NodeCoordinator, PersistentExecution,
    ResultWriter, UploadState,
};
use bytes::Bytes;
use futures::{
    TryFutureExt as _,
    future::{try_join, try_join_all},
};
use prost::Message as _;

/// The longest text of a worker that this node passes on.
const MAX_TEXT_BYTES: usize = 4 << 10;

/// A task's end, as its worker reports it.
pub(crate) struct ReportedOutcome {
    pub(crate) outcome: Outcome,
    /// The worker's claims about the execution, such as whether it was hermetic. They decide
    /// whether the result is cached, and in which scope.
    pub(crate) facts: proto::RunFacts,
    /// The contents of outputs that are not stored yet.
    pub(crate) inline_outputs: Vec<Bytes>,
    pub(crate) logs: Option<RelayedLogs>,
}

pub(crate) fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

impl ReportedOutcome {
    /// Stores the result, and returns the outcome without the claims that only a node may make:
    /// provenance, worker name and `cached_result`.
    pub(crate) async fn accept(
        self,
        coordinator: &NodeCoordinator,
        writer: ResultWriter<'_>,
        task: &Task,
    ) -> Outcome {
        let mut response = match self.outcome {
            Outcome::Failed(reason) => return Outcome::Failed(truncated(&reason).to_owned()),
            Outcome::Decided(bytes) => match ExecuteResponse::decode(bytes) {
                Ok(response) => ExecuteResponse { cached_result: false, ..response },
                Err(error) => {
                    return Outcome::Failed(format!("the worker's response is malformed: {error}"));
                }
            },
        };
        let has_error = response.status.as_ref().is_some_and(|status| status.code != 0);
        if let Some(result) = &mut response.result {
            Provenance::remove(result);
            writer.name.clone_into(&mut result.execution_metadata.get_or_insert_default().worker);
            let facts = &checked_facts(self.facts, task, !has_error && result.exit_code == 0);
            let execution = FinishedExecution { task, facts, result };
            if let Err(why) = store(coordinator, writer, execution, self.inline_outputs).await {
                return Outcome::Failed(why);
            }
            if let Some(logs) = self.logs {
                end_logs(logs, task, result);
            }
        } else if !has_error {
            return Outcome::Failed(
                "the worker's response has neither a result nor an error".into(),
            );
        }
        Outcome::Decided(response.encode_to_vec().into())
    }
}

/// Stores the inline outputs and the result. Normally the outputs are stored first, so that no
/// result names a missing blob. If all outputs are inline and the bucket has packs, both are
/// written concurrently, so that they can share one request to the bucket.
async fn store(
    coordinator: &NodeCoordinator,
    writer: ResultWriter<'_>,
    execution: FinishedExecution<'_>,
    inline_outputs: Vec<Bytes>,
) -> Result<(), String> {
    let bytes: u64 = inline_outputs.iter().map(|it| it.len() as u64).sum();
    if inline_outputs.len() > MAX_INLINE_OUTPUTS || bytes > MAX_INLINE_OUTPUT_BYTES {
        return Err("the worker has enclosed too many outputs".into());
    }
    let function = execution.task.submission.key.action.function();
    let digests: Vec<_> = inline_outputs.iter().map(|it| Digest::of(function, it)).collect();
    let result = execution.result;
    let mut outputs = (result.output_files.iter().map(|file| &file.digest))
        .chain([&result.stdout_digest, &result.stderr_digest].into_iter().filter(|it| it.is_some()))
        .map(|it| required_digest(function, "output", it.as_ref()));
    let stores = coordinator.stores(execution.task);
    let is_one_write = coordinator.records_with_outputs()
        && stores.index().is_some()
        && result.output_directories.is_empty()
        && outputs
            .all(|it| it.is_ok_and(|digest| digest.size_bytes() == 0 || digests.contains(&digest)));
    let puts =
        digests.iter().zip(inline_outputs).map(|(it, bytes)| stores.cas.put(*it, bytes.into()));
    let storing =
        try_join_all(puts).map_err(|it| format!("cannot store an output: {}", with_causes(&it)));
    let recording =
        |outputs| coordinator.record_of(writer, execution, outputs).map_err(|it| with_causes(&it));
    if is_one_write {
        return try_join(storing, recording(UploadState::InFlight)).await.map(drop);
    }
    storing.await?;
    recording(UploadState::Stored).await
}

/// The facts that the worker claims, corrected where the task or the result contradicts them.
fn checked_facts(claimed: proto::RunFacts, task: &Task, has_passed: bool) -> ExecutionFacts {
    let submission = &task.submission;
    let warm = claimed.warm.map(|proto::WarmRun { tool, is_reused, follows_edit }| {
        PersistentExecution { tool: truncated(&tool).to_owned(), is_reused, follows_edit }
    });
    let made_with = claimed.made_with.filter(|encoded| encoded.len() <= MAX_TEXT_BYTES);
    ExecutionFacts {
        // Actions that are not mergeable set `do_not_cache`, or are rechecks.
        is_cacheable: claimed.is_cacheable && has_passed && submission.mergeable,
        had_network: claimed.had_network,
        was_denied_network: claimed.was_denied_network && submission.key.restrictions.no_network,
        // A hermetic result may be shared beyond its scope. The network, a device (`runs_once`) or
        // a persistent worker (`warm`) can influence it in ways that the action's digest does not
        // cover.
        is_hermetic: claimed.is_hermetic
            && !claimed.had_network
            && !submission.runs_once
            && warm.is_none(),
        warm,
        // Only a member's sandbox records read sets.
        recording: None,
        made_with: made_with.and_then(|encoded| MadeWith::decode(encoded).ok()),
    }
}

/// Ends the live logs with the digests of the stored stdout and stderr.
fn end_logs(logs: RelayedLogs, task: &Task, result: &ActionResult) {
    let function = task.submission.key.action.function();
    let digests = [&result.stdout_digest, &result.stderr_digest]
        .map(|it| required_digest(function, "log", it.as_ref()));
    if let [Ok(stdout), Ok(stderr)] = digests {
        logs.end(stdout, stderr);
    }
}
