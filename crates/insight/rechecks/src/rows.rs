//! Records a recheck that found a difference in the table `rechecks`, and a nondeterministic action
//! also in `conflicts`. The web UI reads both.

use bbb_rows::{ActionRow, RecheckRow, Recorder, Timestamp, Verdict};
use bbb_tracker::{ResultSummary, conflict_row, digest_text};

use crate::candidate::Candidate;

impl Candidate {
    /// Records and returns the row. `first` is the recheck's first execution, which differs from
    /// the cached result, and `second_worker` ran the second one.
    pub(crate) fn record(
        &self,
        recorder: &Recorder,
        verdict: Verdict,
        first: &ResultSummary,
        second_worker: String,
    ) -> RecheckRow {
        let mut execution = ActionRow {
            ts: Timestamp::now(),
            instance: self.key.instance.to_string(),
            target: self.metadata.target.clone(),
            mnemonic: self.metadata.mnemonic.clone(),
            digest_function: self.key.action.function().name().to_owned(),
            action: digest_text(self.key.action),
            worker: first.worker.clone(),
            ..ActionRow::default()
        };
        if self.is_private {
            execution.make_private();
        }
        let conflict_row =
            conflict_row(&execution, (&self.cached.worker, &self.cached.outputs), &first.outputs);
        let ActionRow { ts, instance, target, mnemonic, digest_function, action, worker, .. } =
            execution;
        let row = RecheckRow {
            ts,
            instance,
            verdict,
            target,
            mnemonic,
            digest_function,
            action,
            writer: self.writer.identity.clone(),
            writer_node: self.writer.node.clone(),
            uploaded: self.writer.is_uploaded,
            first_worker: worker,
            second_worker,
            paths: if first.has_passed { conflict_row.paths.clone() } else { String::new() },
            reused_from: self.original().map(|key| digest_text(key.action)).unwrap_or_default(),
            ..RecheckRow::default()
        };
        recorder.record(row.clone());
        // A conflict is two successful executions of the same action, so reused and failed results
        // give none.
        let is_same_action = row.reused_from.is_empty();
        let have_passed = first.has_passed && self.cached.has_passed;
        if verdict == Verdict::Nondeterministic && is_same_action && have_passed && !self.is_private
        {
            recorder.record(conflict_row);
        }
        row
    }
}
