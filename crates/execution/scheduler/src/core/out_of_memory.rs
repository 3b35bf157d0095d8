//! Reserves memory for the retry of an action that was killed because its machine ran out of
//! memory.
//!
//! The retry moves to an action queue whose operations need that much. Most actions declare no
//! memory, so a reservation alone would protect it from nothing: beside such a retry, each of them
//! counts as needing as much (see `worker.rs`). The last attempt gets a whole worker.

use bbb_sync::OrBug as _;

use super::{
    Core, Now, QueueId, action_queue::can_run, fair_queue::OperationSeq, limits::MAX_ATTEMPTS,
};
use crate::Outcome;

/// These strings surround the memory peak in the reason of a failed attempt. They are part of the
/// protocol between nodes: a scheduler that does not know them sees an ordinary failure.
const BEFORE_PEAK: &str = "; the action's memory had reached ";
const AFTER_PEAK: &str = " MiB";

/// Reservations have this many significant bits, which bounds the number of queues.
const SIGNIFICANT_BITS: u32 = 3;

impl Outcome {
    /// The machine ran out of memory and killed the action, which had used up to `peak_bytes`.
    pub fn out_of_memory(reason: &str, peak_bytes: u64) -> Self {
        Self::Failed(format!("{reason}{BEFORE_PEAK}{}{AFTER_PEAK}", peak_bytes.div_ceil(1 << 20)))
    }
}

/// The peak in a reason that [`Outcome::out_of_memory`] made.
pub(super) fn peak_bytes_in(reason: &str) -> Option<u64> {
    let (_, mebibytes) = reason.strip_suffix(AFTER_PEAK)?.rsplit_once(BEFORE_PEAK)?;
    Some(mebibytes.parse::<u64>().ok()?.saturating_mul(1 << 20))
}

impl Core {
    /// Raises the reservation of an operation after a failed attempt, if any attempt ran
    /// out of memory.
    pub(super) fn reserve_memory_for_retry(&mut self, seq: OperationSeq, peak_bytes: Option<u64>) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(queue) = self.queues.get(&operation.queue).or_bug() else { return };
        let before = queue.key.retry_memory_bytes;
        let is_last = operation.attempts.failures.len() + 1 >= MAX_ATTEMPTS;
        let wanted = match peak_bytes {
            // This failure was not for lack of memory. The reservation then grows only for the last
            // attempt, and only if an earlier one ran out of memory.
            None if before == 0 || !is_last => return,
            // The action was still growing when it was killed, so it needs more than its peak.
            Some(peak) if !is_last => peak.saturating_add(peak / 2).max(before.saturating_mul(2)),
            // The last attempt gets all the memory of the largest suitable worker.
            _ => u64::MAX,
        };
        let Some(most) = self.max_retry_memory(operation.queue) else { return };
        self.set_retry_memory(seq, round_up(wanted.max(1)).min(most));
    }

    /// Lowers the reservations in an action queue that has lost its workers to what the remaining
    /// workers have.
    pub(super) fn lower_retry_memory(&mut self, now: Now, id: QueueId) {
        let Some(queue) = self.queues.get(&id).filter(|queue| queue.key.retry_memory_bytes > 0)
        else {
            return;
        };
        let Some(most) = self.max_retry_memory(id) else { return };
        for seq in queue.ready.iter().collect::<Vec<_>>() {
            self.leave_phase(now, seq);
            self.set_retry_memory(seq, most);
            self.enqueue(now, seq);
        }
    }

    /// The memory of the largest worker that offers what the queue's operations declare. It is
    /// rounded down, so that machines of nearly equal size all have it.
    fn max_retry_memory(&self, id: QueueId) -> Option<u64> {
        let queue = self.queues.get(&id).or_bug()?;
        let suitable = self.workers.values().filter(|worker| {
            !worker.draining && can_run(&worker.offer, &queue.key.requirement, queue.key.demand)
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
        fn the_peak_is_read_back_from_any_reason(reason in ".*", peak in 0..1u64 << 50) {
            let Outcome::Failed(text) = Outcome::out_of_memory(&reason, peak) else { unreachable!() };
            prop_assert_eq!(peak_bytes_in(&text), Some(peak.next_multiple_of(1 << 20)));
            prop_assert_eq!(peak_bytes_in(&reason), None);
        }

        #[test]
        fn rounding_changes_a_size_by_at_most_a_quarter(bytes in any::<u64>(), shift in 0..64) {
            let bytes = bytes >> shift;
            prop_assert!(bytes - round_down(bytes) <= bytes / 4);
            prop_assert!(round_up(bytes) - bytes <= bytes / 4);
        }
    }
}
