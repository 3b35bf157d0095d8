//! Test harness that checks every effect of a core. It models workers that keep their tasks across
//! disconnects and failovers, and clients that resubmit unfinished operations.
//!
//! A worker's task has `Lease(0)`, which the core never grants, from a disconnect until the
//! scheduler adopts or abandons it.

use std::collections::{BTreeMap, BTreeSet};

use bbb_digest::{Digest, Function, InstanceName};
use bytes::Bytes;

use super::super::{
    limits::{
        AGED_AFTER, EXTERNAL_RECONNECT_GRACE, LOST_AFTER, MIN_RECONNECT_GRACE, RECONNECT_GRACE,
    },
    operation::Phase,
    worker::Vacancy,
    *,
};
use crate::{
    Demand, End, FromWorker, HeldTask, HeldTaskState, KnownOperation, Outcome, Platform, Progress,
    Stage, Submission, Task, WorkerOffer,
};

/// A platform with property `a` if bit 0 is set, and `b` if bit 1 is set.
pub(super) fn platform(bits: u8) -> Platform {
    let names = ["a", "b"].into_iter().enumerate();
    let set = names.filter(|(index, _)| bits & (1 << index) != 0);
    set.map(|(_, name)| (name.to_owned(), "1".to_owned())).collect()
}

/// An action of the invocation `build`. Equal keys are the same action, and a lower priority is
/// more urgent.
pub(super) fn submission(key: u8, priority: i32, build: u8) -> Submission {
    Submission {
        timeout: Duration::from_secs(1),
        priority,
        invocation: format!("build {build}").into(),
        ..Submission::of(ActionKey::new(
            InstanceName::default(),
            Digest::of(Function::Sha256, &[key]),
        ))
    }
}

/// A final result, which ends the operation.
pub(super) fn decided() -> Outcome {
    Outcome::Decided(Bytes::from_static(b"done"))
}

/// The worker's view of a task.
#[derive(Clone, Debug)]
pub(super) struct ModelTask {
    pub(super) lease: Lease,
    pub(super) task: Task,
    pub(super) progress: Progress,
    pub(super) revoked: bool,
    pub(super) recalled: bool,
    /// Whether the scheduler knows that it waits for its image.
    pub(super) awaits_image: bool,
    /// Whether it has waited under any lease.
    has_awaited_image: bool,
    /// The scheduler adopted another worker's copy of the task.
    superseded: bool,
    /// The outcome, if the task ended while the worker was disconnected.
    pub(super) ended: Option<Outcome>,
}

impl ModelTask {
    pub(super) fn needs_slot(&self) -> bool {
        !self.awaits_image && !self.task.submission.is_call()
    }
}

/// A simulated worker, connected or not.
#[derive(Clone, Debug)]
pub(super) struct FakeWorker {
    pub(super) offer: WorkerOffer,
    pub(super) tasks: Vec<ModelTask>,
    last_report_at: Duration,
    left_at: Duration,
    /// Until when its tasks are not given to others.
    awaited_until: Duration,
    /// The worker attached with tasks, or resumed or reordered some, which may exceed its capacity.
    pub(super) has_holdings: bool,
}

/// The client's view of a submitted operation.
#[derive(Debug)]
pub(super) struct Accepted {
    submission: Submission,
    queued_at: SystemTime,
    pub(super) state: Option<Arc<OperationState>>,
    /// The id under which the scheduler publishes the operation.
    published_as: OperationId,
    /// Whether the operation was submitted to the current scheduler.
    submitted_to_current: bool,
}

/// A core with its workers, clients and clock.
pub(super) struct World {
    pub(super) core: Core,
    /// The current time.
    pub(super) at: Duration,
    /// When the current scheduler started.
    began: Duration,
    last_operation_id: u128,
    last_worker_id: u64,
    /// Connected workers.
    pub(super) connected: BTreeMap<WorkerId, FakeWorker>,
    /// Disconnected workers.
    pub(super) disconnected: Vec<FakeWorker>,
    /// The states that the current scheduler has published.
    pub(super) known: BTreeMap<OperationId, Arc<OperationState>>,
    ended: BTreeSet<OperationId>,
    pub(super) accepted: BTreeMap<OperationId, Accepted>,
    /// All priorities that were submitted.
    priorities: BTreeSet<i32>,
    /// The queue of each operation before the current event.
    queues_before: BTreeMap<OperationId, QueueId>,
    greatest_lease: Lease,
    /// All grants, in order.
    pub(super) granted: Vec<(WorkerId, OperationId)>,
    /// All tasks that workers were told to fetch ahead, in order.
    pub(super) warmed: Vec<(WorkerId, Task)>,
    /// The probes that no worker has taken up yet.
    pub(super) probes: Vec<(WorkerId, Lease, Task)>,
}

impl World {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            core: Core::new(limits),
            at: Duration::ZERO,
            began: Duration::ZERO,
            last_operation_id: 0,
            last_worker_id: 0,
            connected: BTreeMap::new(),
            disconnected: Vec::new(),
            known: BTreeMap::new(),
            ended: BTreeSet::new(),
            accepted: BTreeMap::new(),
            priorities: BTreeSet::new(),
            queues_before: BTreeMap::new(),
            greatest_lease: Lease(0),
            granted: Vec::new(),
            warmed: Vec::new(),
            probes: Vec::new(),
        }
    }

    pub(super) fn now(&self) -> Now {
        Now { since_start: self.at - self.began, wall: SystemTime::UNIX_EPOCH + self.at }
    }

    /// Submits an action without an operation id.
    pub(super) fn submit(&mut self, submission: Submission) -> Option<OperationId> {
        self.last_operation_id += 1;
        self.submit_as(OperationId(self.last_operation_id), submission)
    }

    /// Submits an action under a new id that the submitter chose.
    pub(super) fn submit_known(&mut self, submission: Submission) -> Option<OperationId> {
        self.last_operation_id += 1;
        let id = OperationId(self.last_operation_id);
        let known = KnownOperation::new(id, self.now().wall);
        self.submit_as(id, Submission { known: Some(Box::new(known)), ..submission })
    }

    fn submit_as(&mut self, fresh: OperationId, submission: Submission) -> Option<OperationId> {
        let now = self.now();
        self.priorities.insert(submission.priority);
        let published_as = self.core.submit(now, fresh, submission.clone()).ok()?;
        let id = if submission.known.is_some() { fresh } else { published_as };
        self.accepted.entry(id).or_insert(Accepted {
            submission,
            queued_at: now.wall,
            state: None,
            published_as,
            submitted_to_current: true,
        });
        self.settle();
        self.look_up(id);
        Some(id)
    }

    /// Copies the current state to the client, as a new watch would.
    fn look_up(&mut self, id: OperationId) {
        if let Some(accepted) = self.accepted.get_mut(&id)
            && let Some(state) = self.known.get(&accepted.published_as)
            && accepted.submitted_to_current
        {
            accepted.state = Some(Arc::clone(state));
        }
    }

    /// Resubmits an operation with the state that its client last saw.
    pub(super) fn resubmit(&mut self, id: OperationId) {
        let now = self.now();
        let Some(accepted) = self.accepted.get_mut(&id) else { return };
        let held_by = accepted.state.as_ref().and_then(|state| match &state.stage {
            Stage::Executing { worker, .. } => Some(Arc::clone(worker)),
            _ => None,
        });
        let known = KnownOperation {
            assigned_worker: held_by,
            ..KnownOperation::new(id, accepted.queued_at)
        };
        // The failed scheduler may have started a call.
        let is_retry = accepted.submission.is_retry || accepted.submission.is_call();
        let submission =
            Submission { known: Some(Box::new(known)), is_retry, ..accepted.submission.clone() };
        if let Ok(published_as) = self.core.submit(now, id, submission) {
            accepted.published_as = published_as;
            accepted.submitted_to_current = true;
        }
        self.settle();
        self.look_up(id);
    }

    /// Unfinished operations that were not yet submitted to the current scheduler.
    pub(super) fn to_resubmit(&self) -> Vec<OperationId> {
        let missing = self
            .accepted
            .iter()
            .filter(|(_, accepted)| !accepted.submitted_to_current && !accepted.has_ended());
        missing.map(|(id, _)| *id).collect()
    }

    /// Replaces the scheduler with an empty one.
    pub(super) fn fail_over(&mut self) {
        for id in self.connected.keys().copied().collect::<Vec<_>>() {
            self.disconnect(id);
        }
        self.core = Core::new(self.core.limits);
        self.began = self.at;
        self.known.clear();
        self.ended.clear();
        self.greatest_lease = Lease(0);
        for accepted in self.accepted.values_mut() {
            accepted.submitted_to_current = false;
        }
    }

    /// Attaches a new worker. `offers` selects its properties as in [`platform`].
    pub(super) fn join(&mut self, slots: u32, offers: u8) -> WorkerId {
        let offer = self.worker(slots);
        self.join_as(WorkerOffer { platform: platform(offers), ..offer })
    }

    /// An offer with a unique worker name.
    pub(super) fn worker(&self, slots: u32) -> WorkerOffer {
        WorkerOffer::of(format!("w{}", self.last_worker_id + 1), slots)
    }

    pub(super) fn join_as(&mut self, offer: WorkerOffer) -> WorkerId {
        self.attach(FakeWorker {
            offer,
            tasks: Vec::new(),
            last_report_at: self.at,
            left_at: self.at,
            awaited_until: self.at,
            has_holdings: false,
        })
    }

    /// Attaches a worker with its tasks as holdings.
    pub(super) fn attach(&mut self, mut fake: FakeWorker) -> WorkerId {
        fake.last_report_at = self.at;
        self.last_worker_id += 1;
        let id = WorkerId(self.last_worker_id);
        let holdings = fake.tasks.iter().map(|held_task| HeldTask {
            task: held_task.task.clone(),
            state: match &held_task.ended {
                Some(outcome) => HeldTaskState::Ended(outcome.clone()),
                None => HeldTaskState::Held(held_task.progress),
            },
        });
        let offer = fake.offer.clone();
        let holdings = holdings.collect();
        self.connected.insert(id, fake);
        if self.core.join_worker(self.now(), id, offer, holdings).is_err() {
            let fake = self.connected.remove(&id).unwrap();
            self.disconnected.push(fake);
        } else {
            self.settle();
            let answered = |held_task: &ModelTask| held_task.lease != Lease(0);
            let fake = &self.connected[&id];
            assert!(fake.tasks.iter().all(answered), "a holding was not answered: {fake:?}");
        }
        id
    }

    /// Reconnects a disconnected worker.
    pub(super) fn return_worker(&mut self, which: usize) -> Option<WorkerId> {
        if self.disconnected.is_empty() {
            return None;
        }
        let fake = self.disconnected.remove(which % self.disconnected.len());
        Some(self.attach(fake))
    }

    /// Disconnects a worker, which keeps its tasks.
    pub(super) fn leave(&mut self, id: WorkerId) {
        self.disconnect(id);
        self.core.leave_worker(self.now(), id);
        self.settle();
    }

    /// Disconnects a worker permanently.
    pub(super) fn kill(&mut self, id: WorkerId) {
        self.leave(id);
        self.disconnected.pop();
    }

    fn disconnect(&mut self, id: WorkerId) {
        let Some(mut fake) = self.connected.remove(&id) else { return };
        fake.tasks.retain(|held_task| !held_task.revoked);
        for held_task in &mut fake.tasks {
            held_task.lease = Lease(0);
            held_task.recalled = false;
            held_task.awaits_image = false;
        }
        fake.left_at = self.at;
        let lost_at = fake.last_report_at + LOST_AFTER;
        fake.awaited_until = if crate::is_external(&fake.offer.name) {
            self.at + EXTERNAL_RECONNECT_GRACE
        } else {
            lost_at.clamp(self.at + MIN_RECONNECT_GRACE, self.at + RECONNECT_GRACE)
        };
        fake.has_holdings = !fake.tasks.is_empty();
        self.disconnected.push(fake);
    }

    pub(super) fn on_report(&mut self, id: WorkerId, what: FromWorker) {
        if let Some(fake) = self.connected.get_mut(&id) {
            fake.last_report_at = self.at;
        }
        self.core.on_report(self.now(), id, what);
        self.settle();
    }

    pub(super) fn done(&mut self, worker: WorkerId, lease: Lease, outcome: Outcome) {
        self.take(worker, lease);
        self.on_report(worker, FromWorker::Done(lease, outcome));
    }

    /// Changes the slots of a worker that may do so. As a real one, it keeps those that are in use.
    pub(super) fn resize(&mut self, which: u8, slots: u32) {
        let Some(id) = self.nth_worker(which) else { return };
        let fake = self.connected.get_mut(&id).unwrap();
        if fake.offer.max_slots > 0 {
            fake.offer.slots = slots.max(fake.offer.slots.min(fake.tasks.len() as u32));
            let slots = fake.offer.slots;
            self.on_report(id, FromWorker::Slots(slots));
        }
    }

    /// Reports that a task begins to wait for its image, or that it ceases to. As a real one, it
    /// waits once and first.
    pub(super) fn toggle_image(&mut self, worker: WorkerId, lease: Lease) {
        let held_task = self.held_task(worker, lease);
        let is_waiting = !held_task.awaits_image;
        if is_waiting && (held_task.has_awaited_image || held_task.progress > Progress::Fetching) {
            return;
        }
        held_task.awaits_image = is_waiting;
        held_task.has_awaited_image = true;
        self.connected.get_mut(&worker).unwrap().has_holdings |= !is_waiting;
        self.on_report(worker, FromWorker::AwaitsImage(lease, is_waiting));
    }

    pub(super) fn return_task(&mut self, worker: WorkerId, lease: Lease) {
        self.take(worker, lease);
        self.on_report(worker, FromWorker::Returned(lease));
    }

    fn take(&mut self, worker: WorkerId, lease: Lease) {
        if let Some(fake) = self.connected.get_mut(&worker) {
            fake.tasks.retain(|held_task| held_task.lease != lease);
        }
    }

    pub(super) fn held_task(&mut self, worker: WorkerId, lease: Lease) -> &mut ModelTask {
        let tasks = &mut self.connected.get_mut(&worker).unwrap().tasks;
        tasks.iter_mut().find(|held_task| held_task.lease == lease).unwrap()
    }

    /// The leases of all connected workers.
    pub(super) fn leases(&self) -> Vec<(WorkerId, Lease)> {
        let tasks = self
            .connected
            .iter()
            .flat_map(|(id, fake)| fake.tasks.iter().map(|held_task| (*id, held_task.lease)));
        tasks.collect()
    }

    pub(super) fn wait(&mut self, span: Duration) {
        // Ticks like the driver: at each deadline, and at least every second.
        let end = self.at + span;
        while self.at < end {
            let next = self.core.next_deadline().map_or(end, |at| at + self.began).max(self.at);
            self.at = next.min(self.at + Duration::from_secs(1)).min(end);
            let now = self.now();
            self.core.tick(now);
            self.settle();
            let due = self.core.next_deadline();
            if next <= self.at && due.is_some_and(|due| due <= now.since_start) {
                panic!("a deadline stays in the past");
            }
        }
    }

    /// Waits while all connected workers send heartbeats.
    pub(super) fn wait_alive(&mut self, span: Duration) {
        let end = self.at + span;
        while self.at < end {
            self.wait((end - self.at).min(Duration::from_secs(1)));
            for id in self.connected.keys().copied().collect::<Vec<_>>() {
                self.on_report(id, FromWorker::Alive);
            }
        }
    }

    /// Reports that the command of a task runs.
    pub(super) fn begin(&mut self, worker: WorkerId, lease: Lease) {
        self.held_task(worker, lease).progress = Progress::Running;
        self.on_report(worker, FromWorker::Progress(lease, Progress::Running));
    }

    /// Applies the core's effects to the workers and clients, and checks the invariants.
    pub(super) fn settle(&mut self) {
        for effect in self.core.take_effects() {
            self.check(effect);
        }
        self.check_core();
        let Core { by_id, operations, .. } = &self.core;
        self.queues_before = by_id.iter().map(|(id, seq)| (*id, operations[seq].queue)).collect();
    }

    fn check(&mut self, effect: Effect) {
        match effect {
            Effect::Send(worker, order) => self.check_sent(worker, order),
            Effect::Dismiss(id) => {
                self.disconnect(id);
                // A dismissed worker gets no grace period.
                self.disconnected.last_mut().expect("it is away now").awaited_until = self.at;
            }
            Effect::Publish(state) => {
                assert!(!self.ended.contains(&state.id), "shown after its end");
                if state.stage.is_completed() {
                    self.ended.insert(state.id);
                }
                for accepted in self.accepted.values_mut() {
                    if accepted.published_as == state.id && accepted.submitted_to_current {
                        accepted.state = Some(Arc::clone(&state));
                    }
                }
                self.known.insert(state.id, state);
            }
            Effect::Forget(id) => {
                assert!(self.ended.remove(&id), "forgotten before its end, or twice");
                self.known.remove(&id);
            }
        }
    }

    fn check_sent(&mut self, worker: WorkerId, order: ToWorker) {
        match order {
            ToWorker::Run(lease, task) => {
                self.check_lease(lease);
                self.check_single(task.operation);
                self.check_order(task.operation);
                self.check_wanted(task.operation);
                self.granted.push((worker, task.operation));
                let fake = self.connected.get_mut(&worker).expect("orders go to connected workers");
                fake.tasks.push(ModelTask {
                    lease,
                    task: *task,
                    progress: Progress::Fetching,
                    revoked: false,
                    recalled: false,
                    awaits_image: false,
                    has_awaited_image: false,
                    superseded: false,
                    ended: None,
                });
                let most = (fake.offer.slots + fake.offer.prefetch) as usize;
                let counted = fake.tasks.iter().filter(|held_task| held_task.needs_slot());
                assert!(counted.count() <= most, "{worker:?} is oversubscribed");
            }
            ToWorker::Keep(lease, id) => {
                self.check_lease(lease);
                let fake = self.connected.get_mut(&worker).expect("orders go to connected workers");
                let held_task =
                    fake.tasks.iter_mut().find(|held_task| held_task.task.operation == id);
                let held_task = held_task.expect("only a holding is kept");
                assert!(held_task.lease == Lease(0) && held_task.ended.is_none());
                held_task.lease = lease;
                held_task.superseded = false;
                fake.tasks.sort_by_key(|held_task| held_task.lease);
                for other in self.disconnected.iter_mut().flat_map(|fake| &mut fake.tasks) {
                    other.superseded |= other.task.operation == id;
                }
            }
            ToWorker::Abandon(id) => {
                let fake = self.connected.get_mut(&worker).expect("orders go to connected workers");
                let before = fake.tasks.len();
                fake.tasks.retain(|held_task| {
                    held_task.lease != Lease(0) || held_task.task.operation != id
                });
                assert!(fake.tasks.len() < before, "only a holding is abandoned");
            }
            ToWorker::Recall(lease) => {
                let held_task = self.held_task(worker, lease);
                assert!(!held_task.recalled && !held_task.revoked, "recalled twice or too late");
                held_task.recalled = true;
            }
            ToWorker::Revoke(lease) => {
                let held_task = self.held_task(worker, lease);
                assert!(!held_task.revoked, "revoked twice");
                held_task.revoked = true;
            }
            ToWorker::Warm(task) => self.warmed.push((worker, *task)),
            ToWorker::Probe(lease, task) => {
                self.check_lease(lease);
                let is_harmless =
                    task.submission.may_repeat && self.connected[&worker].offer.is_isolated;
                assert!(
                    is_harmless && task.submission.key.restrictions.scope.is_some(),
                    "{task:?}"
                );
                self.probes.push((worker, lease, *task));
            }
            ToWorker::Alive => panic!("only the driver sends heartbeats"),
        }
    }

    fn check_lease(&mut self, lease: Lease) {
        assert!(lease > self.greatest_lease, "a lease was used twice");
        self.greatest_lease = lease;
    }

    /// Checks that no other worker has the operation, connected or within its grace period.
    fn check_single(&self, id: OperationId) {
        let has = |fake: &FakeWorker| {
            fake.tasks.iter().any(|held_task| {
                let goes_on =
                    !held_task.revoked && !held_task.superseded && held_task.ended.is_none();
                held_task.task.operation == id && goes_on
            })
        };
        assert!(!self.connected.values().any(has), "{id} was leased twice");
        let returning = |fake: &&FakeWorker| {
            // A new scheduler does not know about workers that left the previous one.
            fake.awaited_until > self.at && fake.left_at > self.began
        };
        assert!(!self.disconnected.iter().filter(returning).any(has), "{id} was not waited for");
    }

    /// Checks that an operation whose clients have left is not granted.
    fn check_wanted(&self, id: OperationId) {
        let operation = self.core.by_id.get(&id).map(|seq| &self.core.operations[seq]);
        assert!(
            operation.is_none_or(|operation| !operation.ids.have_left()),
            "nobody waits for {id}"
        );
    }

    /// Checks that a grant follows priority, fairness and age within its pool, unless the operation
    /// has waited too long. Uses the published states, which are in step with the grants.
    fn check_order(&self, granted: OperationId) {
        let queue = |state: &OperationState| {
            let seq = self.core.by_id.get(&state.id)?;
            let operation = self.core.operations.get(seq)?;
            // The calls of jobs leave the queue to wait for their runners; see `core/jobs.rs`.
            let has_job = self.core.grant_of(*seq).is_some_and(|grant| grant.job_key != 0);
            (!has_job && !matches!(operation.phase, Phase::Parked))
                .then_some((*seq, operation.queue))
        };
        let Some(state) = self.known.get(&granted) else { panic!("granted, yet not shown") };
        let Some((seq, own)) = queue(state) else { return };
        let age = self.now().wall.duration_since(state.queued_at).unwrap_or_default();
        if age >= AGED_AFTER {
            return;
        }
        let mut running: BTreeMap<&str, BTreeSet<OperationSeq>> = BTreeMap::new();
        let mut waiting = Vec::new();
        for other in self.known.values() {
            let Some((other_seq, _)) = queue(other).filter(|(_, queue)| *queue == own) else {
                continue;
            };
            // If two exclusions end in one tick, the second operation arrives after the grant.
            let has_moved = self.queues_before.get(&other.id).is_some_and(|before| *before != own);
            match &other.stage {
                Stage::Executing { .. } => {
                    running.entry(&other.invocation).or_default().insert(other_seq);
                }
                Stage::Queued(_) if other_seq != seq && !has_moved => {
                    waiting.push((other_seq, other));
                }
                Stage::Queued(_) | Stage::Completed { .. } => {}
            }
        }
        let count =
            |state: &OperationState| running.get(&*state.invocation).map_or(0, BTreeSet::len);
        for (other_seq, other) in waiting {
            assert!(state.priority <= other.priority, "{state:?} was granted before {other:?}");
            let [own, others] = [seq, other_seq].map(|seq| &self.core.operations[&seq]);
            if own.flow.share != others.flow.share {
                continue;
            }
            let rank = |state: &OperationState| (state.priority, count(state));
            assert!(rank(state) <= rank(other), "{state:?} was granted before {other:?}");
            if rank(state) == rank(other) && state.invocation == other.invocation {
                assert!(own.sort_key(seq) < others.sort_key(other_seq), "it was not its turn");
            }
        }
    }

    /// Checks that the core's state is consistent and within its limits.
    fn check_core(&self) {
        let core = &self.core;
        let limits = core.limits;
        let (queued, executing, finished) = core.counts();
        assert!(
            queued + executing + core.parked <= limits.unfinished
                && core.workers.len() <= limits.workers
        );
        assert!(finished <= limits.finished);
        assert!(core.finished_bytes <= limits.finished_bytes || finished == 1);
        assert!(core.idle_queues.len() <= limits::MAX_IDLE_QUEUES);
        let names: usize = core.operations.values().map(|operation| operation.ids.len()).sum();
        assert_eq!(core.by_id.len(), names);
        assert_eq!(self.known.len(), names);
        assert!(core.decided.len() <= finished);
        let waiting: usize = core.queues.values().map(|queue| queue.ready.len()).sum();
        assert_eq!(waiting, queued);
        let unfinished: usize = core.queues.values().map(|queue| queue.operations).sum();
        assert_eq!(unfinished, queued + executing + core.parked);
        assert_eq!(core.queues.values().map(|queue| queue.parked).sum::<usize>(), core.parked);
        for (seq, operation) in &core.operations {
            assert!(matches!(operation.phase, Phase::Parked) || !core.jobs.is_waiting(*seq));
            let has_task = matches!(operation.phase, Phase::Leased(_) | Phase::Awaiting(_));
            assert!(
                has_task || operation.executions.current.is_none(),
                "a run was left without a record: {operation:?}"
            );
            match operation.phase {
                Phase::Parked if core.jobs.is_waiting(*seq) => {
                    assert!(!operation.ids.have_left(), "{operation:?}");
                }
                Phase::Parked if operation.flow.share.max_slots == 0 => {
                    assert!(!operation.ids.are_watched(), "{operation:?}");
                }
                Phase::Queued { .. } => assert!(!operation.ids.have_left(), "{operation:?}"),
                _ => {}
            }
        }
        assert_eq!(
            core.workers.keys().collect::<Vec<_>>(),
            self.connected.keys().collect::<Vec<_>>()
        );
        for (id, queue) in &core.queues {
            // With several priorities, a worker may decline to prefetch; see `core/urgency.rs`.
            let idle = queue.ready.len() == 0
                || queue.with_free_slot.is_empty()
                    && (queue.with_prefetch_room.is_empty() || self.priorities.len() > 1);
            assert!(idle, "a slot is idle, yet work waits");
            assert!(queue.worker_count > 0 || queue.ready.len() == 0 || queue.refuses_at.is_some());
            let worker_count = core.workers.values().filter(|worker| worker.queues.contains(id));
            assert_eq!(worker_count.count(), queue.worker_count);
        }
        self.check_workers();
        self.check_no_priority_inversion();
        let tasks = self.connected.values().flat_map(|fake| &fake.tasks);
        let valid = tasks.filter(|held_task| !held_task.revoked).count();
        assert_eq!(valid + core.awaited.len(), executing);
    }

    /// No worker would start a prefetched task while a more urgent operation that it could run is
    /// queued.
    fn check_no_priority_inversion(&self) {
        let core = &self.core;
        for worker in core.workers.values() {
            let heads = core.queues_of(worker).filter_map(|queue| queue.ready.head());
            let Some(head) = heads.min() else { continue };
            for (_, grant) in worker.prefetched() {
                let worker::GrantState::For(seq) = grant.state else { continue };
                let operation = &core.operations[&seq];
                let may_stay = operation.priority <= head.priority
                    || operation.age(self.now().since_start) >= AGED_AFTER
                    || operation.attempts.displacements == limits::MAX_DISPLACEMENTS;
                assert!(may_stay || grant.recalled_for.is_some(), "{grant:?} is ahead of {head:?}");
            }
        }
    }

    fn check_workers(&self) {
        let core = &self.core;
        for (id, worker) in &core.workers {
            let fake = &self.connected[id];
            assert_eq!(worker.grants.len(), fake.tasks.len());
            for held_task in fake.tasks.iter().filter(|it| !it.revoked && !it.recalled) {
                let is_set_aside = worker.awaiting_image.contains_key(&held_task.lease);
                assert_eq!(held_task.awaits_image, is_set_aside, "{held_task:?}");
            }
            assert!(worker.reserved.is_none_or(|reserved| !worker.lacks_image_of(reserved.queue)));
            for queue_id in &worker.queues {
                let queue = &core.queues[queue_id];
                let vacancy = queue.vacancy_at(*queue_id, worker);
                let load = worker.load(*id);
                assert_eq!(
                    queue.with_free_slot.contains(&load),
                    vacancy == Some(Vacancy::Slot),
                    "{worker:?}"
                );
                assert_eq!(
                    queue.with_prefetch_room.contains(&load),
                    vacancy == Some(Vacancy::Prefetch)
                );
            }
            let recalled = core.workers.values().flat_map(|other| other.grants.values());
            let recalled = recalled.filter(|grant| grant.recalled_for == Some(*id)).count();
            assert_eq!(worker.recalls as usize, recalled);
            let reserved = core
                .queues
                .iter()
                .find(|(_, queue)| queue.reserved.is_some_and(|reserved| reserved.worker == *id));
            assert_eq!(
                worker.reserved.map(|reserved| reserved.queue),
                reserved.map(|(queue_id, _)| *queue_id)
            );
            if !fake.has_holdings {
                let slots = fake.offer.slots as usize;
                let running = fake.tasks.iter().filter(|it| it.needs_slot()).take(slots);
                let taken = running.map(|held_task| held_task.task.submission.demand);
                let taken = taken.fold(Demand::default(), Demand::plus);
                assert!(fake.offer.capacity.covers(taken), "more than it has: {fake:?}");
                // No task of the scripts declares memory, so each counts like the largest retry.
                let retries =
                    fake.tasks.iter().map(|held_task| held_task.task.submission.retry_memory_bytes);
                let assumed = retries.max().unwrap_or(0) * fake.tasks.len() as u64;
                assert!(
                    assumed <= fake.offer.capacity.memory_bytes,
                    "a retry is crowded: {fake:?}"
                );
            }
        }
        for queue in core.queues.values() {
            for (lease, holder) in &queue.recallable {
                assert!(core.workers[holder].is_prefetched(*lease), "{lease:?} has a slot");
            }
            if let Some(reserved) = queue.reserved {
                assert!(
                    queue.ready.iter().any(|other| other == reserved.seq),
                    "reserved for nothing"
                );
            }
        }
    }

    /// Whether the worker has a slot for this task.
    pub(super) fn has_slot(&self, worker: WorkerId, lease: Lease) -> bool {
        let fake = &self.connected[&worker];
        let mut counted = fake.tasks.iter().filter(|held_task| held_task.needs_slot());
        let before = counted.position(|held_task| held_task.lease == lease);
        before.is_some_and(|before| before < fake.offer.slots as usize)
    }

    pub(super) fn nth_operation(&self, which: u8) -> Option<OperationId> {
        let count = self.known.len().max(1);
        self.known.keys().nth(usize::from(which) % count).copied()
    }

    pub(super) fn nth_worker(&self, which: u8) -> Option<WorkerId> {
        let count = self.connected.len().max(1);
        self.connected.keys().nth(usize::from(which) % count).copied()
    }

    /// One of the tasks at connected workers. `which` wraps around.
    pub(super) fn nth_held(&self, which: u8) -> Option<(WorkerId, Lease)> {
        let leases = self.leases();
        leases.get(usize::from(which) % leases.len().max(1)).copied()
    }

    /// Reconnects workers, resubmits operations and completes tasks until all operations have
    /// ended.
    pub(super) fn finish(&mut self) {
        // A share with a limit has its actions refused a few at a time.
        for _ in 0..4000 {
            if self.accepted.values().all(Accepted::has_ended) {
                return;
            }
            while self.core.workers.len() < self.core.limits.workers
                && self.return_worker(0).is_some()
            {}
            for id in self.to_resubmit() {
                self.resubmit(id);
            }
            for (worker, lease) in self.leases() {
                self.done(worker, lease, decided());
            }
            for worker in self.connected.keys().copied().collect::<Vec<_>>() {
                self.on_report(worker, FromWorker::Alive);
                if self.core.workers[&worker].draining {
                    self.kill(worker);
                }
            }
            self.wait(Duration::from_millis(500));
        }
    }

    /// How an operation ended, as its client saw it.
    pub(super) fn end(&self, id: OperationId) -> Option<&End> {
        match &self.accepted.get(&id)?.state.as_ref()?.stage {
            Stage::Completed { end, .. } => Some(end),
            _ => None,
        }
    }
}

impl Accepted {
    pub(super) fn stage(&self) -> Option<&Stage> {
        self.state.as_ref().map(|state| &state.stage)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.stage.is_completed())
    }
}
