//! Applies the scheduler's messages (run, keep, abandon, recall, revoke) to the task table, and
//! keeps the tasks across a reconnect or a failover.

use bbb_scheduler::{
    FromWorker, HeldTask, HeldTaskState, Lease, MAX_AWAITING_IMAGE, OperationId, Progress, Task,
    ToWorker,
};
use bbb_sync::OrBug as _;
use tokio::time::Instant;

use super::{Effect, Fate, LeaseState, SlotState, TaskEntry, TaskId, TaskTable};

impl TaskTable {
    /// Handles a message from the scheduler.
    pub(in crate::slots) fn on_message(&mut self, now: Instant, message: ToWorker) {
        match message {
            ToWorker::Alive | ToWorker::Warm(_) | ToWorker::Probe(..) => {}
            ToWorker::Run(lease, task) => self.accept(lease, *task),
            ToWorker::Keep(lease, operation) => self.keep(now, lease, operation),
            ToWorker::Abandon(operation) => {
                self.retained.acknowledge(operation);
                if let Some(id) = self.unclaimed.remove(&operation) {
                    self.stop(id, Fate::Stopped);
                }
            }
            ToWorker::Recall(lease) => {
                let Some(&id) = self.leases.get(&lease) else { return };
                if self.entries.get(&id).is_some_and(|entry| !entry.has_begun()) {
                    self.stop(id, Fate::Returned);
                }
            }
            ToWorker::Revoke(lease) => {
                let Some(&id) = self.leases.get(&lease) else { return };
                self.stop(id, Fate::Stopped);
            }
        }
    }

    /// Records that a scheduler accepted the worker.
    pub(in crate::slots) fn attached(&mut self) {
        self.is_attached = true;
        self.last_received = Lease::default();
        if self.refuses_calls {
            self.report(FromWorker::RefusesCalls(self.last_received));
        }
        if self.is_draining() {
            self.report(FromWorker::Draining);
        }
    }

    /// Records the loss of the scheduler, which voids all leases.
    pub(in crate::slots) fn lost(&mut self, now: Instant) {
        self.is_attached = false;
        self.retained.mark_all_unsent();
        self.leases.clear();
        for (id, entry) in &mut self.entries {
            if let LeaseState::Leased(_) = entry.claim {
                entry.claim = LeaseState::Unclaimed { since: now };
                if entry.fate == Fate::Completes {
                    self.unclaimed.insert(entry.task.operation, *id);
                }
            }
        }
    }

    /// The unclaimed tasks in arrival order, then the retained outcomes. Sent when attaching.
    pub(in crate::slots) fn held_tasks(&self) -> Vec<HeldTask> {
        let unclaimed_tasks = (self.entries.iter())
            .filter(|(id, entry)| self.unclaimed.get(&entry.task.operation) == Some(*id))
            .map(|(_, entry)| HeldTask {
                task: entry.task.clone(),
                state: HeldTaskState::Held(entry.progress),
            });
        unclaimed_tasks.chain(self.retained.held_tasks()).collect()
    }

    fn accept(&mut self, lease: Lease, task: Task) {
        self.last_received = lease;
        // A grant for a task that is already here claims it instead of starting it again.
        if let Some(id) = self.unclaimed.remove(&task.operation) {
            return self.claim(id, lease);
        }
        let active = || self.entries.values().filter(|entry| entry.is_active_action());
        // A few tasks that wait for their image do not count, so that a slow pull leaves no slot
        // idle.
        let set_aside =
            active().filter(|entry| entry.awaits_image).take(MAX_AWAITING_IMAGE as usize);
        let is_full = active().count() - set_aside.count() >= self.max_tasks;
        let is_refused = if task.submission.is_call() { self.refuses_calls } else { is_full };
        if self.is_draining() || is_refused {
            return self.report(FromWorker::Returned(lease));
        }
        self.last_task_id += 1;
        let id = TaskId(self.last_task_id);
        let entry = TaskEntry {
            task: task.clone(),
            claim: LeaseState::Leased(lease),
            progress: Progress::Fetching,
            staged: None,
            stage: SlotState::Staging,
            is_delayed: false,
            awaits_image: false,
            fate: Fate::Completes,
        };
        self.entries.insert(id, entry);
        self.leases.insert(lease, id);
        self.effects.push(Effect::Start(id, Box::new(task)));
    }

    /// Leases a task that was reported when attaching. If the task has since ended or been stopped,
    /// reports that instead.
    fn keep(&mut self, now: Instant, lease: Lease, operation: OperationId) {
        if let Some(id) = self.unclaimed.remove(&operation) {
            self.claim(id, lease);
        } else if let Some(outcome) = self.retained.take_for_sending(now, operation) {
            self.report(FromWorker::Done(lease, outcome));
        } else {
            self.report(FromWorker::Returned(lease));
        }
    }

    fn claim(&mut self, id: TaskId, lease: Lease) {
        let Some(entry) = self.entries.get_mut(&id).or_bug() else { return };
        entry.claim = LeaseState::Leased(lease);
        self.leases.insert(lease, id);
        let progress = entry.progress;
        if entry.awaits_image {
            self.report(FromWorker::AwaitsImage(lease, true));
        }
        if progress > Progress::Fetching {
            self.report(FromWorker::Progress(lease, progress));
        }
        self.report_staged(id);
    }
}
