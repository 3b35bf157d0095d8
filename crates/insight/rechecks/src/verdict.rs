//! Performs one recheck. If the new execution differs from the cached result, a second execution,
//! on another worker if possible, shows which of the two is wrong, or that the action is
//! nondeterministic.

use bbb_rows::{RecheckRow, Recorder, Verdict};
use bbb_scheduler::{Dispatch, LayerUse};
use bbb_store::Provenance;
use bbb_tracker::{ResultSummary, is_test};
use tokio::time::Instant;

use crate::{candidate::Candidate, rerun::Rerun, reuse};

pub(crate) const OUTCOMES: [RecheckOutcome; 8] = [
    RecheckOutcome::Confirmed,
    RecheckOutcome::Skipped,
    RecheckOutcome::Differs(Verdict::Nondeterministic),
    RecheckOutcome::Differs(Verdict::SuspectWriter),
    RecheckOutcome::Differs(Verdict::SuspectWorker),
    RecheckOutcome::Differs(Verdict::SuspectTool),
    RecheckOutcome::Differs(Verdict::WrongReuse),
    RecheckOutcome::Differs(Verdict::Inconclusive),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecheckOutcome {
    Confirmed,
    /// The action could not be run, or the slots were needed.
    Skipped,
    Differs(Verdict),
}

impl Candidate {
    /// Rechecks the result, and records a row if it differs. Calls `withdraw` to ban a shortcut
    /// that is to blame. `None` if an execution did not take place.
    pub(crate) async fn check(
        &self,
        reruns: &impl Rerun,
        dispatch: &dyn Dispatch,
        recorder: &Recorder,
        withdraw: &(impl Fn(&Provenance, &RecheckRow) + Sync),
    ) -> Option<RecheckOutcome> {
        let mut avoided_workers = Vec::new();
        // A cache hit avoids the worker that produced it. The result of a shortcut is best compared
        // on its own worker, where only the shortcut differs.
        if !self.writer.is_uploaded && !self.used_shortcut() {
            avoided_workers.push(self.cached.worker.clone());
        }
        let first = match self.client_execution.clone() {
            Some(first) => first,
            None => {
                self.run_again(LayerUse::Never, self.queued_at, reruns, dispatch, &avoided_workers)
                    .await?
            }
        };
        if first.agrees_with(&self.cached) {
            return Some(RecheckOutcome::Confirmed);
        }
        avoided_workers.push(first.worker.clone());
        let again = |layer_use, avoided_workers| {
            self.run_again(layer_use, Instant::now(), reruns, dispatch, avoided_workers)
        };
        let second = again(LayerUse::Never, &avoided_workers).await?;
        // Only a reused result has an original: the other action that produced it.
        let verdict = match self.original() {
            Some(_) if !second.agrees_with(&first) => Verdict::Nondeterministic,
            Some(_) => reuse::verdict(&first, |layer_use| again(layer_use, &[])).await,
            None => self.verdict(&first, &second),
        };
        let row = self.record(recorder, verdict, &first, second.worker);
        if matches!(verdict, Verdict::SuspectTool | Verdict::WrongReuse) {
            withdraw(&self.writer, &row);
        }
        Some(RecheckOutcome::Differs(verdict))
    }

    /// Assigns the blame, given that `first` differs from the cached result.
    pub(crate) fn verdict(&self, first: &ResultSummary, second: &ResultSummary) -> Verdict {
        if second.agrees_with(first) {
            return if self.used_shortcut() {
                Verdict::SuspectTool
            } else if !first.has_passed && !self.writer.is_uploaded && self.cached.had_sandbox_cache
            {
                // A recheck gets an empty folder. The result may be stale, or the action may need
                // what an earlier one has left there, as in Pants.
                Verdict::Inconclusive
            } else {
                Verdict::SuspectWriter
            };
        }
        // A test never makes a worker suspect, because a flaky test also fails once and then
        // passes.
        let may_blame_worker = second.worker != first.worker && !is_test(&self.metadata.mnemonic);
        if may_blame_worker && second.agrees_with(&self.cached) {
            Verdict::SuspectWorker
        } else {
            Verdict::Nondeterministic
        }
    }
}
