//! The state machine for a worker's tasks, driven by the worker loop. Pure: events and time in,
//! effects out.
//!
//! When the scheduler is lost, all leases are void and the tasks become unclaimed. They keep
//! running, and are reported to the next scheduler together with the outcomes that may not have
//! been delivered.
//!
//! Guarantees:
//! - An action's command starts only within the worker's slots and capacity. The scheduler limits
//!   the calls of `run`.
//! - Ready tasks get slots in arrival order, but leave a slot for each more urgent task that
//!   arrived earlier and is still staging.
//! - A task that no scheduler claims for [`ORPHANED_AFTER`] is stopped.
//! - Each lease ends with one report, sent after the task has fully stopped, unless the disk
//!   hangs.
//!
//! This file follows a task from its start to its end. `leases` handles the scheduler's messages,
//! and `slot_grants` decides which task runs next.

mod leases;
mod slot_grants;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use bbb_scheduler::{
    Demand, FromWorker, Lease, Measurement, OperationId, Outcome, Progress, Staged, Task,
    WorkerOffer,
};
use bbb_sync::OrBug as _;
use tokio::time::Instant;

use super::retained::RetainedOutcomes;
use crate::executor::TaskUpdate;

/// How long a task goes on without a scheduler that claims it.
pub(super) const ORPHANED_AFTER: Duration = Duration::from_secs(60);

/// How long a staged task waits for a slot before it is returned. Shorter than the scheduler's
/// fetch deadline; also bounds how long unused inputs stay pinned.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(10 * 60);

/// Identifies a task at this worker. Later tasks have greater ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct TaskId(u64);

/// An instruction for the worker loop. Effects must be applied in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// Start the task on the executor.
    Start(TaskId, Box<Task>),
    /// Grant the task a slot.
    GrantSlot(TaskId),
    /// Cancel the task.
    Stop(TaskId),
    /// Send a report to the attached scheduler.
    Report(FromWorker),
}

/// All tasks of a worker.
#[derive(Debug, Default)]
pub(super) struct TaskTable {
    slots: usize,
    max_tasks: usize,
    capacity: Demand,
    entries: BTreeMap<TaskId, TaskEntry>,
    leases: HashMap<Lease, TaskId>,
    /// Active tasks without a lease.
    unclaimed: BTreeMap<OperationId, TaskId>,
    /// Tasks waiting for a slot.
    waiting: BTreeSet<TaskId>,
    in_slots: usize,
    in_use: Demand,
    /// The memory of the runners in which calls run. Calls take no slot.
    call_bytes: u64,
    retained: RetainedOutcomes,
    is_attached: bool,
    is_draining: bool,
    refuses_calls: bool,
    /// The latest lease under which the attached scheduler has sent a task.
    last_received: Lease,
    /// Whether the worker takes no tasks until [`Self::resume`].
    is_aside: bool,
    effects: Vec<Effect>,
    last_task_id: u64,
}

#[derive(Debug)]
struct TaskEntry {
    task: Task,
    claim: LeaseState,
    progress: Progress,
    /// Staging statistics not yet reported.
    staged: Option<Staged>,
    stage: SlotState,
    /// Whether it waits for an image or a device, which can take long. No slot is held back for it,
    /// because the task that has the device may need that slot.
    is_delayed: bool,
    /// Whether it waits for its image, and so leaves room for another task.
    awaits_image: bool,
    fate: Fate,
}

/// Whether a scheduler knows that the worker has a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseState {
    Leased(Lease),
    Unclaimed { since: Instant },
}

/// A task's progress through its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotState {
    Staging,
    Waiting {
        since: Instant,
    },
    InSlot,
    /// Its command has ended, or it is a call, which starts without a slot.
    Released,
}

/// How a task will end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// With the executor's outcome.
    Completes,
    /// Being stopped, to be scheduled again.
    Returned,
    /// Being stopped, because the result is no longer wanted.
    Stopped,
}

impl TaskTable {
    pub(super) fn new(offer: &WorkerOffer) -> Self {
        Self {
            slots: offer.slots as usize,
            max_tasks: offer.slots.max(offer.max_slots).saturating_add(offer.prefetch) as usize,
            capacity: offer.capacity,
            ..Self::default()
        }
    }

    /// Takes the effects produced since the last call.
    pub(super) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    pub(super) fn is_attached(&self) -> bool {
        self.is_attached
    }

    /// Whether the worker takes no further tasks.
    pub(super) fn is_draining(&self) -> bool {
        self.is_draining || self.is_aside
    }

    /// Whether draining is complete and the worker can exit.
    pub(super) fn is_drained(&self) -> bool {
        self.is_draining && self.entries.is_empty() && !self.retained.has_unsent()
    }

    /// Handles an update from an executor.
    pub(super) fn on_update(&mut self, now: Instant, id: TaskId, update: TaskUpdate) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        match update {
            TaskUpdate::Progress(progress) => self.progressed(id, progress, None),
            TaskUpdate::Ran(measured) => self.progressed(id, Progress::Uploading, Some(measured)),
            TaskUpdate::Activity(text) => {
                entry.is_delayed = !text.is_empty();
                if let LeaseState::Leased(lease) = entry.claim {
                    self.report(FromWorker::Activity(lease, text));
                }
                self.grant_slots();
            }
            TaskUpdate::AwaitsImage(is_waiting) => {
                entry.awaits_image = is_waiting;
                if let LeaseState::Leased(lease) = entry.claim {
                    self.report(FromWorker::AwaitsImage(lease, is_waiting));
                }
                self.grant_slots();
            }
            TaskUpdate::Staged(staged) => {
                entry.staged = Some(staged);
                self.report_staged(id);
            }
            TaskUpdate::Ready
                if entry.stage == SlotState::Staging && entry.fate == Fate::Completes =>
            {
                if entry.task.submission.is_call() {
                    entry.stage = SlotState::Released;
                    return self.effects.push(Effect::GrantSlot(id));
                }
                entry.stage = SlotState::Waiting { since: now };
                self.waiting.insert(id);
                self.grant_slots();
            }
            TaskUpdate::Ready => {}
        }
    }

    /// Handles a task that has fully stopped.
    pub(super) fn ended(&mut self, now: Instant, id: TaskId, outcome: Outcome) {
        self.leave_slot(id, SlotState::Released);
        let Some(entry) = self.entries.remove(&id) else { return };
        if self.unclaimed.get(&entry.task.operation) == Some(&id) {
            self.unclaimed.remove(&entry.task.operation);
        }
        match (entry.claim, entry.fate) {
            (LeaseState::Leased(lease), fate) => {
                self.leases.remove(&lease);
                if fate == Fate::Returned {
                    self.report(FromWorker::Returned(lease));
                } else {
                    self.report(FromWorker::Done(lease, outcome.clone()));
                }
                if fate == Fate::Completes {
                    self.retained.sent(now, entry.task, outcome);
                }
            }
            (LeaseState::Unclaimed { .. }, Fate::Completes) => {
                self.retained.unsent(now, entry.task, outcome);
            }
            (LeaseState::Unclaimed { .. }, Fate::Returned | Fate::Stopped) => {}
        }
    }

    /// Takes no further calls, and returns those that have not begun. One without a lease runs,
    /// because the next scheduler could not know that it has not begun.
    pub(super) fn refuse_calls(&mut self) {
        if std::mem::replace(&mut self.refuses_calls, true) {
            return;
        }
        if self.is_attached {
            self.report(FromWorker::RefusesCalls(self.last_received));
        }
        self.return_tasks(|entry| {
            entry.task.submission.is_call()
                && !entry.has_begun()
                && matches!(entry.claim, LeaseState::Leased(_))
        });
    }

    /// The key of the job of each call that a client waits for.
    pub(super) fn jobs_of_calls(&self) -> impl Iterator<Item = u64> {
        let submissions = self.entries.values().map(|entry| &entry.task.submission);
        let calls = submissions.filter(|submission| submission.is_call_of_job());
        calls.filter_map(|call| Some(call.kind.grant()?.job_key))
    }

    /// Takes no further tasks, and returns those whose commands have not begun.
    pub(super) fn drain(&mut self) {
        if std::mem::replace(&mut self.is_draining, true) {
            return;
        }
        if self.is_attached {
            self.report(FromWorker::Draining);
        }
        self.return_tasks(|entry| !entry.has_begun());
    }

    /// Returns all tasks to the scheduler, killing those that run.
    pub(super) fn return_all(&mut self) {
        self.drain();
        for TaskEntry { task, .. } in self.entries.values().filter(|entry| entry.is_active_action())
        {
            tracing::warn!(
                id = "action_outlasted_drain",
                operation = %task.operation,
                action = %task.submission.key.action,
                "Killing an action that outlasted --drain_timeout; it will run again. If this is frequent, raise the timeout"
            );
        }
        let calls = self.entries.values().filter(|entry| entry.task.submission.is_call());
        for TaskEntry { task, .. } in calls.filter(|entry| entry.fate == Fate::Completes) {
            tracing::warn!(
                id = "call_outlasted_drain",
                operation = %task.operation,
                "Ending a call that outlasted the wait for calls and --drain_timeout; it fails. If this is frequent, raise the timeout"
            );
        }
        self.return_tasks(|_| true);
    }

    /// Returns the tasks whose commands have not begun. The others may outlast the fault. The
    /// worker stays attached as a draining one, so actions that only it can run wait for it.
    pub(super) fn step_aside(&mut self) {
        if !std::mem::replace(&mut self.is_aside, true) && self.is_attached {
            self.report(FromWorker::Draining);
        }
        self.waiting.clear();
        self.return_tasks(|entry| !entry.has_begun());
    }

    /// Lets the scheduler move the running commands to other workers.
    pub(super) fn report_unable_to_store(&mut self) {
        if self.is_attached && !self.leases.is_empty() {
            self.report(FromWorker::CannotStore);
        }
    }

    /// Stops all tasks and returns their leases at once, because a task on a hung disk cannot stop.
    pub(super) fn give_up_leases(&mut self, now: Instant) {
        self.return_tasks(|_| true);
        self.leases.clear();
        for entry in self.entries.values_mut() {
            if let LeaseState::Leased(lease) = entry.claim {
                entry.claim = LeaseState::Unclaimed { since: now };
                self.effects.push(Effect::Report(FromWorker::Returned(lease)));
            }
        }
    }

    /// Takes tasks again after [`Self::step_aside`].
    pub(super) fn resume(&mut self) {
        self.is_aside = false;
    }

    /// Checks timeouts. Call about once a second.
    pub(super) fn tick(&mut self, now: Instant) {
        self.retained.tick(now);
        let mut late = Vec::new();
        for (id, entry) in self.entries.iter().filter(|(_, entry)| entry.fate == Fate::Completes) {
            match (entry.claim, entry.stage) {
                (LeaseState::Unclaimed { since }, _) if since + ORPHANED_AFTER <= now => {
                    late.push((*id, Fate::Stopped));
                }
                (_, SlotState::Waiting { since }) if since + LONGEST_WAIT <= now => {
                    late.push((*id, Fate::Returned));
                }
                _ => {}
            }
        }
        for (id, fate) in late {
            tracing::warn!(
                id = "task_waited_too_long", operation = %self.entries[&id].task.operation, ?fate,
                "Stopping a task that waited too long for a scheduler or a slot; unless long actions fill the slots, check the network between the nodes"
            );
            self.stop(id, fate);
        }
    }

    fn progressed(&mut self, id: TaskId, progress: Progress, measured: Option<Measurement>) {
        let Some(entry) = self.entries.get_mut(&id).or_bug() else { return };
        // Only forward progress is reported.
        if entry.progress > progress {
            return;
        }
        let is_new = entry.progress < progress;
        entry.progress = progress;
        if is_new && let LeaseState::Leased(lease) = entry.claim {
            self.report(
                measured
                    .map_or(FromWorker::Progress(lease, progress), |it| FromWorker::Ran(lease, it)),
            );
        }
        match progress {
            Progress::Fetching => {}
            // Some executors start without requesting a slot.
            Progress::Running => self.enter_slot(id),
            Progress::Uploading => self.leave_slot(id, SlotState::Released),
        }
    }

    fn report_staged(&mut self, id: TaskId) {
        let Some(entry) = self.entries.get_mut(&id).or_bug() else { return };
        if let (LeaseState::Leased(lease), Some(staged)) = (entry.claim, entry.staged) {
            entry.staged = None;
            self.report(FromWorker::Staged(lease, staged));
        }
    }

    fn return_tasks(&mut self, should_return: impl Fn(&TaskEntry) -> bool) {
        let chosen: Vec<_> = self
            .entries
            .iter()
            .filter(|(_, entry)| should_return(entry))
            .map(|(id, _)| *id)
            .collect();
        for id in chosen {
            self.stop(id, Fate::Returned);
        }
    }

    /// Stops a task. It holds its slot until it has fully ended.
    fn stop(&mut self, id: TaskId, fate: Fate) {
        let Some(entry) = self.entries.get_mut(&id).or_bug() else { return };
        if entry.fate == Fate::Completes {
            self.effects.push(Effect::Stop(id));
        }
        // A task whose result is no longer wanted must not be scheduled again.
        if entry.fate != Fate::Stopped {
            entry.fate = fate;
        }
        if self.unclaimed.get(&entry.task.operation) == Some(&id) {
            self.unclaimed.remove(&entry.task.operation);
        }
        self.waiting.remove(&id);
        self.grant_slots();
    }

    fn report(&mut self, report: FromWorker) {
        self.effects.push(Effect::Report(report));
    }
}

impl TaskEntry {
    fn is_active_action(&self) -> bool {
        self.fate == Fate::Completes && !self.task.submission.is_call()
    }

    fn has_begun(&self) -> bool {
        matches!(self.stage, SlotState::InSlot | SlotState::Released)
    }
}

#[cfg(test)]
mod invariants;
#[cfg(test)]
mod tests;
