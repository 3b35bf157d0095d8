//! Gives the retry of an action fewer neighbours after its machine ran out of memory or disk space.
//!
//! The retry moves to an action queue whose operations reserve memory. Most actions declare no
//! memory, so a reservation alone would protect it from nothing: beside such a retry, each of them
//! counts as needing as much (see `worker.rs`). The last attempt gets a whole worker. A share of
//! the disk stands for the same share of the memory.

use bbb_sync::OrBug as _;

use super::{
    Core, Now, QueueId, action_queue::can_run, fair_queue::OperationSeq, limits::MAX_ATTEMPTS,
};
use crate::{Outcome, Taken};

/// These strings surround what an action had taken, at the end of the reason of a failed attempt.
/// They are part of the protocol between nodes: a scheduler that does not know them sees an
/// ordinary failure.
const MEMORY: (&str, &str) = ("; the action's memory had reached ", " MiB");
const SPACE: (&str, &str) = ("; the action's files had reached ", " % of the worker's space");

/// Reservations have this many significant bits, which bounds the number of queues.
const SIGNIFICANT_BITS: u32 = 3;

impl Outcome {
    /// Adds to a failure that memory or disk space ran out.
    #[must_use]
    pub fn having_taken(self, taken: Taken) -> Self {
        let Self::Failed(reason) = self else { return self };
        let ((before, after), number) = match taken {
            Taken::Memory { bytes } => (MEMORY, bytes.div_ceil(1 << 20)),
            Taken::Space { percent } => (SPACE, percent),
        };
        Self::Failed(format!("{reason}{before}{number}{after}"))
    }
}

/// Splits off what [`Outcome::having_taken`] has added to a reason.
pub(super) fn split_taken(reason: &str) -> (&str, Option<Taken>) {
    let split = |(before, after): (&str, &str), taken: fn(u64) -> Taken| {
        let (rest, number) = reason.strip_suffix(after)?.rsplit_once(before)?;
        Some((rest, Some(taken(number.parse().ok()?))))
    };
    split(MEMORY, |mebibytes| Taken::Memory { bytes: mebibytes.saturating_mul(1 << 20) })
        .or_else(|| split(SPACE, |percent| Taken::Space { percent }))
        .unwrap_or((reason, None))
}

impl Core {
    /// Raises the reservation of an operation after a failed attempt on `worker`, if any attempt
    /// has met a shortage.
    pub(super) fn reserve_memory_for_retry(
        &mut self,
        seq: OperationSeq,
        worker: &str,
        taken: Option<Taken>,
    ) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(queue) = self.queues.get(&operation.queue).or_bug() else { return };
        let before = queue.key.retry_memory_bytes;
        let is_last = operation.attempts.failures.len() + 1 >= MAX_ATTEMPTS;
        let peak = match taken {
            Some(Taken::Memory { bytes }) => bytes,
            Some(Taken::Space { percent }) => {
                let worker = self.worker_names.get(worker).and_then(|id| self.workers.get(id));
                worker.map_or(0, |it| it.offer.capacity.memory_bytes / 100).saturating_mul(percent)
            }
            // After another fault, the reservation grows only for the last attempt, and only if an
            // earlier one has met a shortage.
            None if before == 0 || !is_last => return,
            None => 0,
        };
        // The action was still growing, so it needs more than its peak.
        let needed = peak.saturating_add(peak / 2).max(before);
        let wanted = if is_last { u64::MAX } else { needed.max(before.saturating_mul(2)) };
        // The failed worker may be crowded, so the reservation should fit another one too.
        let elsewhere = self.max_retry_memory(operation.queue, Some(worker));
        let most = elsewhere.filter(|bytes| *bytes >= needed);
        let Some(most) = most.or_else(|| self.max_retry_memory(operation.queue, None)) else {
            return;
        };
        self.set_retry_memory(seq, round_up(wanted.max(1)).min(most));
    }

    /// Lowers the reservations in an action queue that has lost its workers to what the remaining
    /// workers have.
    pub(super) fn lower_retry_memory(&mut self, now: Now, id: QueueId) {
        let Some(queue) = self.queues.get(&id).filter(|queue| queue.key.retry_memory_bytes > 0)
        else {
            return;
        };
        let Some(most) = self.max_retry_memory(id, None) else { return };
        for seq in queue.ready.iter().collect::<Vec<_>>() {
            self.leave_phase(now, seq);
            self.set_retry_memory(seq, most);
            self.enqueue(now, seq);
        }
    }

    /// The memory of the largest worker, `besides` one, that offers what the queue's operations
    /// declare. It is rounded down, so that machines of nearly equal size all have it.
    fn max_retry_memory(&self, id: QueueId, besides: Option<&str>) -> Option<u64> {
        let queue = self.queues.get(&id).or_bug()?;
        let suitable = self.workers.values().filter(|worker| {
            !worker.draining
                && besides != Some(&worker.name)
                && can_run(&worker.offer, &queue.key.requirement, queue.key.demand)
        });
        suitable.map(|worker| round_down(worker.offer.capacity.memory_bytes)).max()
    }

    /// Moves a detached operation to the queue with this reservation.
    fn set_retry_memory(&mut self, seq: OperationSeq, bytes: u64) {
        self.move_to_queue(seq, |key| key.retry_memory_bytes = bytes);
    }
}

/// The distance between reservations of about this size.
fn granularity(bytes: u64) -> u64 {
    1 << (u64::BITS - bytes.leading_zeros()).saturating_sub(SIGNIFICANT_BITS)
}

pub(super) fn round_down(bytes: u64) -> u64 {
    bytes - bytes % granularity(bytes)
}

fn round_up(bytes: u64) -> u64 {
    bytes.checked_next_multiple_of(granularity(bytes)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn what_was_taken_is_read_back_from_any_reason(reason in ".*", number in 0..1u64 << 30) {
            for taken in [Taken::Memory { bytes: number << 20 }, Taken::Space { percent: number }] {
                let outcome = Outcome::Failed(reason.clone()).having_taken(taken);
                let Outcome::Failed(text) = outcome else { unreachable!() };
                prop_assert_eq!(split_taken(&text), (&*reason, Some(taken)));
            }
            prop_assert_eq!(split_taken(&reason).1, None);
        }

        #[test]
        fn rounding_changes_a_size_by_at_most_a_quarter(bytes in any::<u64>(), shift in 0..64) {
            let bytes = bytes >> shift;
            prop_assert!(bytes - round_down(bytes) <= bytes / 4);
            prop_assert!(round_up(bytes) - bytes <= bytes / 4);
        }
    }
}
