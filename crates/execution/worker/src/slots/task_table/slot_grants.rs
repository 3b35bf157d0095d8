//! Decides which staged task starts next: grants the worker's slots in arrival order, within its
//! CPUs and memory.

use bbb_scheduler::{Demand, FromWorker};
use bbb_sync::OrBug as _;

use super::{Effect, Fate, SlotState, TaskEntry, TaskId, TaskTable};
use crate::slots::auto::SlotUse;

impl TaskTable {
    /// How the slots are used.
    pub(in crate::slots) fn usage(&self) -> SlotUse {
        SlotUse { slots: self.slots, busy: self.in_slots, has_waiting: !self.waiting.is_empty() }
    }

    /// Changes the number of slots, and tells the scheduler. Running commands go on.
    pub(in crate::slots) fn resize(&mut self, slots: usize) {
        self.slots = slots;
        if self.is_attached {
            self.report(FromWorker::Slots(slots as u32));
        }
        self.grant_slots();
    }

    /// Counts the memory of running calls. An action that runs alone starts in spite of it, because
    /// the calls may wait for that action.
    pub(in crate::slots) fn set_call_memory(&mut self, bytes: u64) {
        self.call_bytes = bytes;
        self.grant_slots();
    }

    /// Grants slots in arrival order. The first waiting task gets one if a slot is left over after
    /// the more urgent tasks before it, and if its demand fits or nothing else runs. Smaller tasks
    /// do not overtake it.
    pub(super) fn grant_slots(&mut self) {
        while self.in_slots < self.slots
            && let Some(&id) = self.waiting.first()
            && let Some(entry) = self.entries.get(&id)
            && self.in_slots + self.urgent_ahead_of(id, entry) < self.slots
            && (self.in_slots == 0 || self.fits(entry.task.submission.demand))
        {
            self.enter_slot(id);
            self.effects.push(Effect::GrantSlot(id));
        }
    }

    /// How many more urgent tasks came before a task and are about to need a slot.
    fn urgent_ahead_of(&self, id: TaskId, entry: &TaskEntry) -> usize {
        let is_ahead = |other: &&TaskEntry| {
            other.task.submission.priority < entry.task.submission.priority
                && (other.stage, other.fate) == (SlotState::Staging, Fate::Completes)
                && !other.is_delayed
                && !other.awaits_image
                && !other.task.submission.is_call()
        };
        self.entries.range(..id).map(|(_, other)| other).filter(is_ahead).count()
    }

    /// Whether the worker has the processors and the memory for `demand` beside the tasks in slots.
    fn fits(&self, demand: Demand) -> bool {
        let fits = |used: u64, requested: u64, all: u64| {
            requested == 0 || used.saturating_add(requested) <= all
        };
        let used = self.in_use;
        let all = self.capacity;
        fits(used.millicpus, demand.millicpus, all.millicpus)
            && fits(
                used.memory_bytes.saturating_add(self.call_bytes),
                demand.memory_bytes,
                all.memory_bytes,
            )
    }

    pub(super) fn enter_slot(&mut self, id: TaskId) {
        let Some(entry) = self.entries.get_mut(&id).or_bug() else { return };
        self.waiting.remove(&id);
        if matches!(entry.stage, SlotState::Staging | SlotState::Waiting { .. }) {
            entry.stage = SlotState::InSlot;
            let demand = entry.task.submission.demand;
            self.in_slots += 1;
            self.in_use.millicpus = self.in_use.millicpus.saturating_add(demand.millicpus);
            self.in_use.memory_bytes = self.in_use.memory_bytes.saturating_add(demand.memory_bytes);
        }
    }

    /// Moves a task to `stage`, and passes its slot on if it had one.
    pub(super) fn leave_slot(&mut self, id: TaskId, stage: SlotState) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        self.waiting.remove(&id);
        if std::mem::replace(&mut entry.stage, stage) == SlotState::InSlot {
            let demand = entry.task.submission.demand;
            self.in_slots -= 1;
            self.in_use.millicpus = self.in_use.millicpus.saturating_sub(demand.millicpus);
            self.in_use.memory_bytes = self.in_use.memory_bytes.saturating_sub(demand.memory_bytes);
        }
        self.grant_slots();
    }
}
