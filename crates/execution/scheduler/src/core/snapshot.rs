//! Read-only summaries of the core's state, for status pages and metrics.

use std::collections::HashMap;

use super::{Core, Now, action_queue::QueueKey};
use crate::{QueueState, Snapshot, WorkerState};

impl Core {
    /// The numbers of queued, executing and finished operations. Executing includes those that
    /// await their worker. Parked operations are not counted.
    pub fn counts(&self) -> (usize, usize, usize) {
        let finished = self.finished.len();
        (self.operations.len() - finished - self.executing - self.parked, self.executing, finished)
    }

    /// Summarizes operations, workers and queues.
    pub fn snapshot(&self, now: Now) -> Snapshot {
        let (queued, executing, completed) = self.counts();
        let mut workers: Vec<_> = self
            .workers
            .values()
            .map(|worker| WorkerState {
                offer: worker.offer.clone(),
                busy: worker.busy().min(worker.offer.slots),
                draining: worker.draining,
                quarantine_reason: worker.health.trouble().map(str::to_owned),
                findings: worker.observations.findings(now, worker.failures, worker.draining),
                calls: u32::try_from(worker.calls.len()).unwrap_or(u32::MAX),
                runners: worker.runners.clone(),
            })
            .collect();
        workers.sort_by(|one, other| one.offer.name.cmp(&other.offer.name));
        Snapshot {
            // Further workers would not help these calls, so no queue counts them.
            queued: queued + self.jobs.len(),
            executing,
            completed,
            workers,
            queues: self.queue_states(now),
            granted: self.granted,
            retries: self.retries,
            waited: self.waited,
        }
    }

    /// One summary for each requirement and demand, of actions and of calls. Queues that differ
    /// only in the scheduler's own preferences are merged.
    fn queue_states(&self, now: Now) -> Vec<QueueState> {
        let mut states = Vec::new();
        let mut indexes = HashMap::new();
        let mut awaiting_image = HashMap::<_, usize>::new();
        for worker in self.workers.values() {
            let grants = worker.awaiting_image.keys().filter_map(|lease| worker.grants.get(lease));
            for grant in grants.filter(|grant| grant.operation().is_some()) {
                *awaiting_image.entry(grant.queue).or_default() += 1;
            }
        }
        for (id, queue) in self.queues.iter().filter(|(_, queue)| queue.operations > queue.parked) {
            let QueueKey { requirement, demand, is_for_calls, .. } = &queue.key;
            let index = *indexes.entry((requirement, demand, is_for_calls)).or_insert_with(|| {
                states.push(QueueState {
                    requirement: requirement.clone(),
                    demand: *demand,
                    is_for_calls: *is_for_calls,
                    ..QueueState::default()
                });
                states.len() - 1
            });
            let state = &mut states[index];
            let oldest = queue.ready.oldest().and_then(|seq| self.operations.get(&seq));
            state.queued += queue.ready.len();
            state.executing += queue.operations - queue.parked - queue.ready.len();
            state.without_slot += queue.prefetched.len() + awaiting_image.get(id).unwrap_or(&0);
            state.oldest_wait =
                state.oldest_wait.max(oldest.map(|it| it.age(now.since_start)).unwrap_or_default());
            state.slots = state.slots.max(queue.slots);
            state.wanted_slots += self.wanted_slots(now, *id, queue);
            state.is_asleep = state.slots == 0 && self.asleep_until(now, queue).is_some();
        }
        states
    }
}
