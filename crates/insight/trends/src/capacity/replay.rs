//! For the capacity report: simulates a first-come, first-served queue with the recorded
//! executions, and searches for the fewest slots that keep the waits acceptable.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bbb_row_index::rollup::{Arrivals, HOUR_US};

use super::AcceptableWait;

const HOUR_MS: u64 = HOUR_US / 1000;
/// One action in so many may wait too long.
const LATE_ONE_IN: usize = 20;

/// Executions in the order of their arrival.
pub(super) struct Replay {
    /// Arrival and run time in milliseconds.
    actions: Vec<(u64, u64)>,
    /// Busy hours are sampled. Each action stands for `2^halvings` actions, and each slot for as
    /// many slots.
    halvings: u32,
}

impl Replay {
    /// `hours` are in order, with their numbers since 1970.
    pub(super) fn of<'a>(hours: impl Iterator<Item = (&'a u64, &'a Arrivals)> + Clone) -> Self {
        let halvings = hours.clone().map(|(_, hour)| hour.halvings).max().unwrap_or(0);
        let mut actions = Vec::new();
        for (number, hour) in hours {
            let sample = hour.sample.iter().filter(|arrival| arrival.survives(halvings));
            actions.extend(
                sample.map(|it| (number * HOUR_MS + u64::from(it.at_ms), it.run_ms.into())),
            );
        }
        Self { actions, halvings }
    }

    pub(super) fn len(&self) -> u64 {
        self.actions.len() as u64
    }

    /// The fewest slots with which 95% of the actions start within `wait`. The search begins at
    /// `guess`.
    pub(super) fn slots_needed(&self, wait: AcceptableWait, guess: u64) -> u64 {
        if self.actions.is_empty() {
            return 0;
        }
        let mut too_few = 0;
        let mut enough = (guess >> self.halvings).clamp(1, self.len());
        while !self.is_enough(enough, wait) {
            too_few = enough;
            enough *= 2;
        }
        while too_few + 1 < enough {
            let slots = enough.midpoint(too_few);
            if self.is_enough(slots, wait) {
                enough = slots;
            } else {
                too_few = slots;
            }
        }
        enough << self.halvings
    }

    /// An action holds one slot from its start to its end, however many others are free.
    fn is_enough(&self, slots: u64, AcceptableWait(wait_us): AcceptableWait) -> bool {
        let mut free_at = BinaryHeap::from(vec![Reverse(0); slots as usize]);
        let mut late = 0;
        for &(arrival, run_ms) in &self.actions {
            let Some(mut first_free) = free_at.peek_mut() else { return false };
            let Reverse(free_ms) = *first_free;
            let start = free_ms.max(arrival);
            *first_free = Reverse(start + run_ms);
            late += usize::from(start - arrival > wait_us / 1000);
            if late * LATE_ONE_IN > self.actions.len() {
                return false;
            }
        }
        true
    }
}
