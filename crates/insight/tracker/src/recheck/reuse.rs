//! Checks of reused results: a share of those that clients get, and all that differ from a run of their action.

use std::sync::atomic::Ordering;

use bbb_rows::{Reuse, Verdict};
use bbb_scheduler::{ActionKey, LayerUse, Submission};
use bbb_store::{ActionResult, Provenance};
use tokio::time::Instant;

use super::{Candidate, Rechecks, Run};
use crate::reuse::Reusable;

/// How often a difference must repeat before reuse is called wrong. An action that has two outcomes
/// by chance, as a flaky test has, gets that far at most once in 4 to the power of this.
const ROUNDS: usize = 8;

/// Compares the result that reuse would have given with that of the action's plain run.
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
        rechecks.queue_urgent(Candidate { at: Instant::now(), first: Some(run), ..candidate });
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
}

/// The verdict on a reused result from which two equal runs like `plain` differ.
///
/// Two runs of today also agree on an output that contains the date, and a flaky test can fail twice.
/// So `run` repeats in turn what reuse does, which is the original action below the layer, and the
/// plain run. Reuse is wrong only if they stay apart, whether its rule or the layer is the cause.
pub(super) async fn verdict<F>(plain: &Run, mut run: impl FnMut(LayerUse) -> F) -> Verdict
where
    F: Future<Output = Option<Run>>,
{
    for layer_use in [LayerUse::Always, LayerUse::Never].repeat(ROUNDS) {
        let Some(again) = run(layer_use).await else { return Verdict::Inconclusive };
        if again.agrees_with(plain) != (layer_use == LayerUse::Never) {
            return Verdict::Nondeterministic;
        }
    }
    Verdict::WrongReuse
}
