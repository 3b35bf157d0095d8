//! Finds an operation that a client names on a node that did not accept it, as in a `WaitExecution`
//! after a reconnect. The node queries the scheduler, then the accepting node, and retries briefly
//! after a failover.

use std::{sync::Arc, time::Duration};

use bbb_scheduler::OperationId;
use bbb_sync::OrBug as _;

use super::{LimitReached, OperationTable, entry::EntryState};
use crate::work::FoundOperation;

/// How long a new scheduler may take to learn of all operations. Failed lookups are retried until
/// then.
const RECOVERY_TIME: Duration = Duration::from_secs(5);

/// Replaces [`RECOVERY_TIME`] if the accepting node is gone or has lost the operation. Only a
/// worker can report it then, and workers reattach at once.
const WORKER_RECOVERY_TIME: Duration = Duration::from_secs(1);

/// The interval between lookups after a failover.
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_millis(250);

impl OperationTable {
    /// Marks an operation as watched. An unknown one is looked up, and later published or
    /// forgotten.
    pub(in crate::work) fn start_lookup(
        &mut self,
        now: Duration,
        id: OperationId,
    ) -> Result<(), LimitReached> {
        if let Some(&seq) = self.by_id.get(&id)
            && let Some(entry) = self.entries.get_mut(&seq)
        {
            entry.unwatched_at = None;
            self.touch(seq);
            return Ok(());
        }
        if self.lookups >= self.limits.lookups {
            return Err(LimitReached(self.limits.lookups, "concurrent operation lookups"));
        }
        self.check_unfinished()?;
        self.lookups += 1;
        self.insert(id, EntryState::LookingUp { since: now });
        Ok(())
    }

    /// Answers another node's lookup, if the operation has ended or its submission is stored here.
    pub(in crate::work) fn found(&self, id: OperationId) -> Option<FoundOperation> {
        let entry = self.entry(id)?;
        match &entry.entry_state {
            EntryState::Open { state, resubmission: Some(resubmission) } => Some(FoundOperation {
                state: Arc::clone(state),
                // Only one node can know whether a scheduler may have started a call.
                submission: (!resubmission.is_call()).then(|| resubmission.clone()),
            }),
            EntryState::Ended { state, .. } => {
                Some(FoundOperation { state: Arc::clone(state), submission: None })
            }
            _ => None,
        }
    }

    /// Handles the accepting node's response to a lookup. `found` is `None` if that node does not
    /// know the operation or is unreachable. `may_resubmit` says whether it may still submit the
    /// operation itself.
    pub(in crate::work) fn on_peer_lookup(
        &mut self,
        now: Duration,
        id: OperationId,
        found: Option<FoundOperation>,
        may_resubmit: bool,
    ) {
        // How long after connecting to a scheduler a failed lookup is still retried.
        let recovery_time = if may_resubmit { RECOVERY_TIME } else { WORKER_RECOVERY_TIME };
        let Some(&seq) = self.by_id.get(&id) else { return };
        let Some(entry) = self.entries.get_mut(&seq).or_bug() else { return };
        if entry.is_ended() {
            return;
        }
        let found =
            found.filter(|found| found.state.stage.is_completed() || found.submission.is_some());
        match found {
            Some(FoundOperation { state, submission }) => {
                self.update_state(now, id, &state);
                // The submission lets this node resubmit the operation. As in `accept`, the number
                // of other operations decides whether its blobs are kept.
                let others = self.unfinished().saturating_sub(1);
                if let Some(entry) = self.entries.get_mut(&seq) {
                    entry.adopt(submission, others);
                    self.touch(seq);
                }
            }
            // A new scheduler may still learn of the operation from another node or a worker.
            None if self.connected_at.is_none_or(|at| now < at + recovery_time) => {
                entry.reset_sent();
                entry.retry_at = Some(now + LOOKUP_RETRY_INTERVAL);
                self.update_timer(seq);
            }
            None => self.remove(seq),
        }
    }
}
