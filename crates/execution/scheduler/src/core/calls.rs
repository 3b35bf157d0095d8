//! Places the calls of the subcommand `run`.
//!
//! A call takes neither a slot nor reserved resources, because it may wait for actions that need
//! them. Each worker has [`max_calls`](crate::WorkerOffer::max_calls) places for calls instead, so
//! a call also reaches its runner on a worker whose slots are full.

use std::cmp::Reverse;

use bbb_sync::OrBug as _;

use super::{Core, Effect, Now, QueueId, WorkerId, fair_queue::OperationSeq, worker::Worker};
use crate::{End, Failure, Progress, ToWorker};

impl Core {
    pub(super) fn is_call(&self, seq: OperationSeq) -> bool {
        self.operations.get(&seq).is_some_and(|operation| operation.spec.kind.grant().is_some())
    }

    /// Ends a call whose command may have started.
    pub(super) fn end_call(&mut self, now: Now, seq: OperationSeq, reason: &str) {
        let why = format!("the call has no result, and is not repeated: {reason}");
        self.end(now, seq, End::Failed(Failure::Unsatisfiable(why.into())));
    }

    /// Grants queued calls while a worker has a place for them, the most urgent first.
    pub(super) fn place_calls(&mut self, now: Now) {
        loop {
            let placeable = self.call_queues.iter().filter_map(|id| {
                let head = self.queues.get(id).or_bug()?.ready.head()?;
                Some((head, self.worker_for_call(*id, head.seq)?))
            });
            let Some((head, worker)) = placeable.min() else { return };
            let Some((lease, task)) = self.grant(now, head.seq, worker).or_bug() else { return };
            self.add_grant(now, worker, lease, head.seq, Progress::Fetching);
            self.effects.push(Effect::Send(worker, ToWorker::Run(lease, Box::new(task))));
            self.publish(head.seq);
        }
    }

    /// Prefers an idle runner of the call, and of those the one that was used last. Then comes a
    /// worker with a busy one, which has the files and the image, and then the least busy worker.
    fn worker_for_call(&self, queue: QueueId, seq: OperationSeq) -> Option<WorkerId> {
        let key = self.operations.get(&seq).or_bug()?.spec.kind.grant().or_bug()?.runner_key;
        let rank = |(id, worker): &(&WorkerId, &Worker)| {
            let own = worker.runners.iter().filter(|runner| runner.key == key);
            let warmest = own.map(|runner| (!runner.is_busy, runner.called_ms)).max();
            (Reverse(warmest), worker.calls.len(), worker.load(**id))
        };
        let suitable = (self.workers.iter())
            .filter(|(_, worker)| worker.takes_call() && worker.queues.contains(&queue));
        suitable.min_by_key(rank).map(|(id, _)| *id)
    }
}
