//! Follows the executions whose client has left, by polling the scheduler.

use std::sync::Arc;
use std::time::Duration;

use bbb_reapi::status::Code;
use bbb_rows::Timestamp;
use bbb_scheduler::{Dispatch, OperationFilter, OperationId, OperationState, Page, Stage};
use bbb_sync::lock;
use tokio::time::Instant;

use super::outcome::OperationOutcome;
use super::{Execution, Executions, RequestId};

/// The most executions that are followed without a client. Further ones are recorded as cancelled.
const MAX_DETACHED: usize = 10_000;
const POLLS_PER_ROUND: usize = 200;
/// How long the scheduler may not know an operation, as after a failover, before it is recorded as
/// cancelled.
const MAX_TIME_UNKNOWN: Duration = Duration::from_secs(30);

impl Executions {
    /// Asks the scheduler about the next executions without a client.
    pub(crate) async fn poll_detached(&self, dispatch: &dyn Dispatch) {
        for id in self.next_to_poll() {
            let OperationId(operation) = id.operation;
            // A page of one, after the preceding id, holds this operation if the scheduler knows
            // it.
            let page = Page { after: operation.checked_sub(1).map(OperationId), size: 1 };
            let Ok(listing) =
                dispatch.list(OperationFilter { instance: None, stage: None }, page).await
            else {
                return;
            };
            self.handle_poll(
                id,
                listing
                    .operations
                    .first()
                    .map(Arc::as_ref)
                    .filter(|state| state.id == id.operation),
            );
        }
    }

    /// Records the executions whose end this node will not see. They get no status and no exit
    /// code, because their clients may resume them at other nodes.
    pub(crate) fn abandon_detached(&self) {
        let detached = std::mem::take(&mut lock(&self.unfinished).detached);
        for (id, (_, execution)) in detached {
            self.finish(
                id,
                *execution,
                Timestamp::now(),
                OperationOutcome::without_result(Code::Ok as i32),
            );
        }
    }

    fn next_to_poll(&self) -> Vec<RequestId> {
        let mut unfinished = lock(&self.unfinished);
        let later = unfinished.detached.keys().filter(|id| Some(**id) > unfinished.last_polled);
        let next: Vec<_> = later.take(POLLS_PER_ROUND).copied().collect();
        unfinished.last_polled = next.get(POLLS_PER_ROUND - 1).copied();
        next
    }

    /// Handles the answer to a poll. `state` is `None` if the scheduler does not know the
    /// operation.
    fn handle_poll(&self, id: RequestId, state: Option<&OperationState>) {
        let mut unfinished = lock(&self.unfinished);
        // The client may have come back meanwhile.
        let Some((seen, execution)) = unfinished.detached.get_mut(&id) else { return };
        let (at, ending) = match state {
            Some(state) => {
                *seen = Instant::now();
                execution.observe(state);
                let Stage::Completed { at, end } = &state.stage else { return };
                (Timestamp::from(*at), Some(end))
            }
            None if seen.elapsed() < MAX_TIME_UNKNOWN => return,
            None => (Timestamp::now(), None),
        };
        if let Some((_, execution)) = unfinished.detached.remove(&id) {
            drop(unfinished);
            self.finish(
                id,
                *execution,
                at,
                ending.map_or_else(OperationOutcome::cancelled, OperationOutcome::of),
            );
        }
    }

    /// Starts to poll an execution whose client has left. A duplicate, or one beyond the limit, is
    /// recorded as cancelled.
    pub(super) fn detach(&self, id: RequestId, execution: Box<Execution>) {
        let mut unfinished = lock(&self.unfinished);
        let is_duplicate = !execution.created_operation && unfinished.detached.contains_key(&id);
        let unfollowed = if is_duplicate || unfinished.detached.len() >= MAX_DETACHED {
            Some(execution)
        } else {
            unfinished
                .detached
                .insert(id, (Instant::now(), execution))
                .map(|(_, duplicate)| duplicate)
        };
        drop(unfinished);
        if let Some(execution) = unfollowed {
            self.finish(id, *execution, Timestamp::now(), OperationOutcome::cancelled());
        }
    }
}
