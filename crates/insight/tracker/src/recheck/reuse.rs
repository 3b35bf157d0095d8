//! Checks of reused results: a share of those that clients get, and all that differ from a run of their action.

use std::sync::atomic::Ordering;

use bbb_rows::{Reuse, Verdict};
use bbb_scheduler::{ActionKey, Dispatch, Platform, Submission};
use bbb_store::{ActionResult, Provenance};

use super::{Candidate, Rechecks, Rerun, Run};
use crate::reuse::Reusable;

/// Compares the result that reuse would have given with that of the action's run.
pub(crate) struct Comparison(Candidate);

impl Comparison {
    pub(crate) fn new(submission: &Submission, reusable: &Reusable) -> Self {
        Self(Candidate::of_reuse(submission, reusable))
    }

    /// Queues a check if `result` differs.
    pub(crate) fn finish(self, result: &ActionResult, rechecks: &Rechecks) -> Reuse {
        let Self(candidate) = self;
        let run = Run::of(candidate.key.action, &candidate.metadata, result);
        if run.agrees_with(&candidate.cached) {
            return Reuse::Same;
        }
        rechecks.queue_urgent(candidate);
        Reuse::Differed
    }
}

impl Rechecks {
    /// Notes a result that a client gets, and queues it if it is its turn.
    pub(crate) fn offer_reuse(&self, submission: &Submission, reusable: &Reusable) {
        let every = self.every.load(Ordering::Relaxed);
        if every > 0 && self.reuses.fetch_add(1, Ordering::Relaxed).is_multiple_of(every) {
            self.queue_urgent(Candidate::of_reuse(submission, reusable));
        }
    }
}

impl Candidate {
    fn of_reuse(submission: &Submission, Reusable { result, .. }: &Reusable) -> Self {
        Self::of_submission(submission, result, Provenance::of(result).unwrap_or_default())
    }

    /// The action that made the result, if that is another one.
    pub(super) fn original(&self) -> Option<ActionKey> {
        let original = self.writer.reused.as_ref()?.original.as_ref()?;
        let action = bbb_reapi::digest(self.key.action.function(), original).ok()?;
        Some(ActionKey { action, ..self.key.clone() })
    }

    /// The verdict on a reused result, from which two plain runs differ.
    ///
    /// Two runs of today agree on an output that contains the date. So the original runs again too, and reuse is wrong
    /// unless that shows the action to be nondeterministic.
    pub(super) async fn verdict_on_reuse(
        &self,
        original: &ActionKey,
        [first, second]: [&Run; 2],
        reruns: &impl Rerun,
        dispatch: &dyn Dispatch,
    ) -> Verdict {
        if !second.agrees_with(first) {
            return Verdict::Nondeterministic;
        }
        match self.run_again(original, &Platform::default(), reruns, dispatch, &[]).await {
            Some(again) if !again.agrees_with(&self.cached) => Verdict::Nondeterministic,
            _ => Verdict::WrongReuse,
        }
    }
}
