//! Records the rows of an execution that has ended.

use bbb_rows::{MissReason, Outcome, Reuse, Timestamp};
use bbb_sync::lock;

use super::{Execution, Executions, RequestId, outcome::OperationOutcome};
use crate::{
    discarded_run, observer::CacheObserver, request::bounded, result,
    result_summary::ResultSummary, shape::shape,
};

impl Executions {
    pub(super) fn finish(
        &self,
        id: RequestId,
        mut execution: Execution,
        at: Timestamp,
        ending: OperationOutcome,
    ) {
        execution.compare_with_reuse(&ending, &*self.observer);
        if let Some(call) = execution.call.take() {
            ending.end_call(call.0, call.1, execution.row.timeout_us > 0);
        }
        let mut overlapping = lock(&self.unfinished).remove(id, &execution);
        let Execution { key, mut row, client, hashes, mut cause, queue, phases, .. } = execution;
        for discarded in
            execution.discarded_executions.iter().filter(|_| row.outcome == Outcome::Executed)
        {
            self.rows.recorder.record(discarded_run::row(
                &key.instance,
                &row,
                discarded,
                &self.redaction,
            ));
        }
        let arrived = row.started();
        row.ts = at.max(arrived);
        row.total_us = at.micros_since(arrived);
        row.status = ending.status.unsigned_abs().into();
        if ending.is_cached {
            row.outcome = Outcome::Merged;
        }
        let result = ending.result.as_ref();
        let outputs = result.map(|result| result::fill(&mut row, key.action.function(), result));
        if row.failed() {
            let redacted = |text: String| bounded(&self.redaction.text(&text).unwrap_or(text));
            row.message = redacted(ending.message);
            row.circumstances =
                redacted(result::text_of(result, "circumstances").unwrap_or_default());
        }
        if row.outcome == Outcome::Merged {
            row.attempts = 0;
            return self.rows.record_uncached(key, row, &client, MissReason::Concurrent.into());
        }
        if outputs.is_none() {
            let abandoned = execution.detached_at.filter(|_| row.cancelled());
            phases.fill(&mut row, abandoned);
            if abandoned.is_some() {
                overlapping = execution.overlapped_until_detached;
            }
        }
        // A result proves one attempt, even if no executing state was seen.
        row.attempts = row.attempts.max(outputs.is_some().into());
        row.queue_cause = queue.cause(row.queue_us, row.attempts, overlapping);
        if let Some(outputs) = outputs.filter(|_| hashes.is_some() && !row.is_private()) {
            if let (MissReason::New, Some(first)) = (cause.reason, outputs.first()) {
                // A cache hit shows only the outputs that were written. Tests declare more than
                // those, so an action that seems new is looked up again by its written outputs.
                let written = shape(&row, outputs.iter().map(|output| output.name.as_str()));
                let output = bounded(&first.name);
                let history = self.rows.history();
                cause = history
                    .and_then(|history| history.change(key.action, written, &output, hashes))
                    .unwrap_or(cause);
            }
            self.rows.remember(&key, &row, hashes, outputs);
        }
        self.rows.record_uncached(key, row, &client, cause);
    }
}

impl Execution {
    /// Fills in whether reuse would have served the result that the execution produced, and
    /// notifies the observer if not.
    fn compare_with_reuse(&mut self, ending: &OperationOutcome, observer: &dyn CacheObserver) {
        let has_run =
            self.row.outcome == Outcome::Executed && ending.status == 0 && !ending.is_cached;
        if let Some((compared, result)) = self.reusable.take().zip(ending.result.as_ref())
            && has_run
        {
            let (submission, reusable) = *compared;
            let summary = |result| {
                ResultSummary::of(submission.key.action, &submission.description.mnemonic, result)
            };
            let executed = summary(result);
            let earlier = summary(&reusable.result);
            let reuse = if executed.agrees_with(&earlier) {
                Reuse::Same
            } else if executed.had_distinct_times != earlier.had_distinct_times {
                return;
            } else {
                observer.reuse_differed(&submission, &reusable, executed);
                Reuse::Differed
            };
            reusable.fill(&mut self.row, reuse);
        }
    }
}
