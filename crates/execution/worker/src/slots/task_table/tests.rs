//! Scripted tests of `TaskTable`, the state machine for a worker's tasks.
//!
//! A *lease* is a scheduler's grant of one task. After the scheduler is lost, the worker reports
//! its tasks and outcomes to the next one as *held tasks*, and that scheduler keeps each under a
//! new lease or abandons it.
//!
//! `Script::new(slots, prefetch)` accepts `slots + prefetch` tasks. `script.run(1, task(2))` grants
//! operation 2 under lease 1; `done` and `returned` take the number of a lease.

use std::time::SystemTime;

use bbb_digest::{Digest, Function};
use bbb_scheduler::{ActionKey, AttemptId, HeldTaskState, Submission, SubmissionKind, ToWorker};
use bytes::Bytes;

use super::*;

const MIB: u64 = 1 << 20;

/// A table with a fake clock.
struct Script {
    table: TaskTable,
    now: Instant,
}

fn task(operation: u128) -> Task {
    Task {
        operation: OperationId(operation),
        submission: Submission::of(ActionKey::new(
            Default::default(),
            Digest::of(Function::Sha256, &operation.to_be_bytes()),
        )),
        queued_at: SystemTime::UNIX_EPOCH,
        attempt: 1,
        attempt_id: AttemptId(operation),
    }
}

fn decided() -> Outcome {
    Outcome::Decided(Bytes::from_static(b"done"))
}

fn failed() -> Outcome {
    Outcome::Failed("no".into())
}

impl Script {
    fn new(slots: u32, prefetch: u32) -> Self {
        let capacity = Demand { millicpus: 4000, memory_bytes: 8 * MIB };
        let offer = WorkerOffer { prefetch, capacity, ..WorkerOffer::of("w", slots) };
        let mut table = TaskTable::new(&offer);
        table.attached();
        Self { table, now: Instant::now() }
    }

    /// Applies an order and returns its effects.
    fn order(&mut self, order: ToWorker) -> Vec<Effect> {
        self.table.on_message(self.now, order);
        self.table.take_effects()
    }

    /// Grants a task and returns the execution that it starts.
    fn run(&mut self, lease: u64, task: Task) -> TaskId {
        let effects = self.order(ToWorker::Run(Lease(lease), Box::new(task)));
        match &effects[..] {
            [Effect::Start(id, _)] => *id,
            other => panic!("{other:?}"),
        }
    }

    fn ready(&mut self, id: TaskId) -> Vec<Effect> {
        self.table.on_update(self.now, id, TaskUpdate::Ready);
        self.table.take_effects()
    }

    fn progress(&mut self, id: TaskId, progress: Progress) -> Vec<Effect> {
        self.table.on_update(self.now, id, TaskUpdate::Progress(progress));
        self.table.take_effects()
    }

    fn end(&mut self, id: TaskId, outcome: Outcome) -> Vec<Effect> {
        self.table.ended(self.now, id, outcome);
        self.table.take_effects()
    }

    fn lost(&mut self) {
        self.table.lost(self.now);
        assert_eq!(self.table.take_effects(), []);
    }

    fn after(&mut self, time: Duration) -> Vec<Effect> {
        self.now += time;
        self.table.tick(self.now);
        self.table.take_effects()
    }

    /// The operations and states to report to the next scheduler.
    fn holdings_by_operation(&self) -> Vec<(u128, HeldTaskState)> {
        let held_tasks = self.table.held_tasks();
        held_tasks.into_iter().map(|holding| (holding.task.operation.0, holding.state)).collect()
    }
}

fn done(lease: u64, outcome: Outcome) -> Vec<Effect> {
    vec![Effect::Report(FromWorker::Done(Lease(lease), outcome))]
}

fn returned(lease: u64) -> Vec<Effect> {
    vec![Effect::Report(FromWorker::Returned(Lease(lease)))]
}

#[test]
fn slots_are_granted_in_arrival_order() {
    let mut script = Script::new(1, 2);
    let [one, two, three] = [1, 2, 3].map(|n| script.run(n, task(n.into())));
    assert_eq!(script.ready(three), [Effect::GrantSlot(three)]);
    assert_eq!(script.ready(two), []);
    assert_eq!(script.ready(one), []);
    // The next command runs while outputs are stored.
    let effects = script.progress(three, Progress::Uploading);
    let sent = FromWorker::Progress(Lease(3), Progress::Uploading);
    assert_eq!(effects, [Effect::Report(sent), Effect::GrantSlot(one)]);
    assert_eq!(script.end(three, decided()), done(3, decided()));
    let effects = script.end(one, failed());
    assert_eq!(effects[0], Effect::GrantSlot(two));
    assert_eq!(effects[1..], done(1, failed()));
}

#[test]
fn respects_capacity_without_starving_large_tasks() {
    let mut script = Script::new(4, 4);
    let demanding = |n: u64, memory_bytes| {
        let mut task = task(n.into());
        task.submission.demand.memory_bytes = memory_bytes;
        task
    };
    let small = script.run(1, demanding(1, 2 * MIB));
    assert_eq!(script.ready(small), [Effect::GrantSlot(small)]);
    let big = script.run(2, demanding(2, 7 * MIB));
    assert_eq!(script.ready(big), []);
    let next = script.run(3, demanding(3, MIB));
    assert_eq!(script.ready(next), []);
    let effects = script.end(small, failed());
    assert_eq!(effects[..2], [Effect::GrantSlot(big), Effect::GrantSlot(next)]);
    // A task that exceeds the capacity runs alone rather than never.
    let huge = script.run(4, demanding(4, 100 * MIB));
    assert_eq!(script.ready(huge), []);
    script.end(big, failed());
    assert_eq!(script.end(next, failed())[0], Effect::GrantSlot(huge));
}

#[test]
fn recall_works_until_slot_is_granted() {
    let mut script = Script::new(1, 1);
    let one = script.run(1, task(1));
    let two = script.run(2, task(2));
    script.ready(one);
    assert_eq!(script.order(ToWorker::Recall(Lease(1))), []);
    assert_eq!(script.order(ToWorker::Recall(Lease(2))), [Effect::Stop(two)]);
    // Too late to be ready.
    assert_eq!(script.ready(two), []);
    assert_eq!(script.end(two, failed()), returned(2));
    assert_eq!(script.order(ToWorker::Recall(Lease(2))), []);
    script.progress(one, Progress::Running);
    assert_eq!(script.end(one, decided()), done(1, decided()));
}

#[test]
fn running_tasks_continue_under_next_scheduler() {
    let mut script = Script::new(2, 0);
    let one = script.run(1, task(1));
    let two = script.run(2, task(2));
    script.ready(one);
    script.lost();
    script.progress(one, Progress::Running);
    let mut holdings_by_operation = script.holdings_by_operation();
    holdings_by_operation.sort_by_key(|(operation, _)| *operation);
    let held = |progress| HeldTaskState::Held(progress);
    assert_eq!(
        holdings_by_operation,
        [(1, held(Progress::Running)), (2, held(Progress::Fetching))]
    );
    script.table.attached();
    let effects = script.order(ToWorker::Keep(Lease(10), OperationId(1)));
    let sent = FromWorker::Progress(Lease(10), Progress::Running);
    assert_eq!(effects, [Effect::Report(sent)]);
    assert_eq!(script.order(ToWorker::Abandon(OperationId(2))), [Effect::Stop(two)]);
    assert_eq!(script.end(two, failed()), []);
    // The old leases mean nothing any more.
    assert_eq!(script.order(ToWorker::Revoke(Lease(1))), []);
    assert_eq!(script.end(one, decided()), done(10, decided()));
}

#[test]
fn retains_outcomes_until_a_scheduler_receives_them() {
    let mut script = Script::new(3, 0);
    let [one, two, three] = [1, 2, 3].map(|n| script.run(n, task(n.into())));
    // One outcome is sent just before the scheduler is lost; the others are never sent.
    script.end(one, decided());
    script.lost();
    assert_eq!(script.end(two, decided()), []);
    assert_eq!(script.end(three, failed()), []);
    assert_eq!(script.holdings_by_operation().len(), 3);
    assert!(script.holdings_by_operation().contains(&(3, HeldTaskState::Ended(failed()))));
    script.table.attached();
    script.order(ToWorker::Abandon(OperationId(1)));
    script.order(ToWorker::Abandon(OperationId(3)));
    let effects = script.order(ToWorker::Keep(Lease(10), OperationId(2)));
    assert_eq!(effects, done(10, decided()));
    assert_eq!(script.holdings_by_operation(), [(2, HeldTaskState::Ended(decided()))]);
    // A sent outcome is retained for 10 s.
    script.after(Duration::from_secs(11));
    assert_eq!(script.holdings_by_operation(), []);
}

#[test]
fn unclaimed_tasks_and_outcomes_expire() {
    let mut script = Script::new(2, 0);
    let one = script.run(1, task(1));
    let two = script.run(2, task(2));
    script.lost();
    script.end(one, decided());
    assert_eq!(script.after(ORPHANED_AFTER - Duration::from_secs(1)), []);
    assert_eq!(script.after(Duration::from_secs(1)), [Effect::Stop(two)]);
    assert_eq!(script.holdings_by_operation(), [(1, HeldTaskState::Ended(decided()))]);
    script.table.attached();
    // A stopping task can no longer be claimed.
    assert_eq!(script.order(ToWorker::Keep(Lease(9), OperationId(2))), returned(9));
    assert_eq!(script.end(two, failed()), []);
    // An unsent outcome is retained for 120 s, of which 60 have passed.
    script.after(Duration::from_secs(61));
    assert_eq!(script.holdings_by_operation(), []);
}

#[test]
fn a_task_that_is_granted_again_is_not_run_twice() {
    let mut script = Script::new(1, 0);
    let one = script.run(1, task(1));
    script.lost();
    script.table.attached();
    assert_eq!(script.order(ToWorker::Run(Lease(5), Box::new(task(1)))), []);
    // Abandoning the old holding does not affect the new lease.
    assert_eq!(script.order(ToWorker::Abandon(OperationId(1))), []);
    assert_eq!(script.end(one, decided()), done(5, decided()));
}

#[test]
fn returns_tasks_beyond_slots_and_prefetch() {
    let mut script = Script::new(1, 1);
    script.run(1, task(1));
    script.run(2, task(2));
    let third = script.order(ToWorker::Run(Lease(3), Box::new(task(3))));
    assert_eq!(third, returned(3));
}

#[test]
fn a_revoked_task_keeps_its_slot_until_nothing_is_left_of_it() {
    let mut script = Script::new(1, 1);
    let one = script.run(1, task(1));
    let two = script.run(2, task(2));
    script.ready(one);
    assert_eq!(script.ready(two), []);
    assert_eq!(script.order(ToWorker::Revoke(Lease(1))), [Effect::Stop(one)]);
    assert_eq!(script.order(ToWorker::Revoke(Lease(1))), []);
    let effects = script.end(one, failed());
    assert_eq!(effects[0], Effect::GrantSlot(two));
    assert_eq!(effects[1..], done(1, failed()));
    assert_eq!(script.holdings_by_operation(), []);
}

#[test]
fn drain_returns_unstarted_tasks_then_all_at_timeout() {
    let mut script = Script::new(1, 1);
    let one = script.run(1, task(1));
    let two = script.run(2, task(2));
    script.ready(one);
    script.table.drain();
    let effects = script.table.take_effects();
    assert_eq!(effects, [Effect::Report(FromWorker::Draining), Effect::Stop(two)]);
    assert_eq!(script.end(two, failed()), returned(2));
    assert_eq!(script.order(ToWorker::Run(Lease(3), Box::new(task(3)))), returned(3));
    assert!(!script.table.is_drained());
    script.table.return_all();
    assert_eq!(script.table.take_effects(), [Effect::Stop(one)]);
    assert_eq!(script.end(one, failed()), returned(1));
    assert!(script.table.is_drained());
}

#[test]
fn drain_waits_until_outcomes_are_delivered() {
    let mut script = Script::new(1, 0);
    let one = script.run(1, task(1));
    script.ready(one);
    script.lost();
    script.table.drain();
    assert_eq!(script.end(one, decided()), []);
    assert!(!script.table.is_drained());
    script.table.attached();
    assert_eq!(script.table.take_effects(), [Effect::Report(FromWorker::Draining)]);
    script.order(ToWorker::Abandon(OperationId(1)));
    assert!(script.table.is_drained());
}

#[test]
fn returns_task_that_waits_too_long_for_a_slot() {
    let mut script = Script::new(1, 1);
    let one = script.run(1, task(1));
    let two = script.run(2, task(2));
    script.ready(one);
    script.ready(two);
    assert_eq!(script.after(LONGEST_WAIT), [Effect::Stop(two)]);
    assert_eq!(script.end(two, failed()), returned(2));
}

#[test]
fn reports_staging_statistics_to_claiming_scheduler() {
    let mut script = Script::new(1, 0);
    let one = script.run(1, task(1));
    script.lost();
    let staged = Staged { needed_bytes: 7, fetched_bytes: 3 };
    script.table.on_update(script.now, one, TaskUpdate::Staged(staged));
    script.table.attached();
    let effects = script.order(ToWorker::Keep(Lease(2), OperationId(1)));
    assert_eq!(effects, [Effect::Report(FromWorker::Staged(Lease(2), staged))]);
}

#[test]
fn retained_outcomes_are_bounded() {
    let mut ended = RetainedOutcomes::default();
    let now = Instant::now();
    // The limits are 2 MiB and 1024 outcomes, but one outcome is retained whatever its size.
    let outcome = Outcome::Decided(vec![0; 3 << 20].into());
    for operation in 0..3 {
        ended.unsent(now, task(operation), outcome.clone());
        assert_eq!(ended.held_tasks().count(), 1);
    }
    for operation in 0..5000 {
        ended.unsent(now, task(operation), failed());
    }
    assert_eq!(ended.held_tasks().count(), 1024);
}

#[test]
fn a_task_leaves_the_slot_to_a_more_urgent_one_unless_that_waits_for_a_device_or_image() {
    let [urgent, lazy] = [TaskId(1), TaskId(2)];
    let delayed = TaskUpdate::Activity("waiting for a device".into());
    for (update, first) in [(TaskUpdate::Ready, urgent), (delayed, lazy)] {
        let mut script = Script::new(1, 1);
        for (number, priority) in [(1, -1), (2, 1)] {
            let mut task = task(number.into());
            task.submission.priority = priority;
            script.order(ToWorker::Run(Lease(number), task.into()));
        }
        script.table.on_update(script.now, lazy, TaskUpdate::Ready);
        assert_eq!(script.table.take_effects(), []);
        script.table.on_update(script.now, urgent, update);
        assert_eq!(script.table.take_effects().last(), Some(&Effect::GrantSlot(first)));
    }
}

#[test]
fn a_task_that_waits_for_its_image_leaves_room_for_another_also_with_the_next_scheduler() {
    let awaits = |lease| Effect::Report(FromWorker::AwaitsImage(Lease(lease), true));
    let mut script = Script::new(1, 0);
    let pulling = script.run(1, task(1));
    script.table.on_update(script.now, pulling, TaskUpdate::AwaitsImage(true));
    assert_eq!(script.table.take_effects(), [awaits(1)]);
    script.table.lost(script.now);
    script.table.attached();
    assert_eq!(script.order(ToWorker::Keep(Lease(2), OperationId(1))), [awaits(2)]);
    let other = script.run(3, task(2));
    assert_eq!(script.ready(other), [Effect::GrantSlot(other)]);
    script.table.on_update(script.now, pulling, TaskUpdate::AwaitsImage(false));
    script.table.take_effects();
    assert_eq!(script.ready(pulling), [], "the only slot is taken");
}

#[test]
fn a_command_goes_on_while_its_worker_has_stepped_aside() {
    let mut script = Script::new(1, 1);
    let [running, waiting] = [1, 2].map(|lease| script.run(lease, task(lease.into())));
    script.ready(running);
    script.ready(waiting);
    script.table.step_aside();
    let effects = script.table.take_effects();
    assert_eq!(effects, [Effect::Report(FromWorker::Draining), Effect::Stop(waiting)]);
    assert_eq!(script.end(waiting, failed()), returned(2));
    assert_eq!(script.end(running, decided()), done(1, decided()));
}

#[test]
fn a_worker_that_refuses_calls_keeps_those_that_run_and_still_takes_actions() {
    let call = |operation| {
        let mut call = task(operation);
        call.submission.kind = SubmissionKind::Call(Default::default());
        call
    };
    let mut script = Script::new(1, 0);
    let [running, staging] = [1, 2].map(|number| script.run(number, call(number.into())));
    script.ready(running);
    script.table.refuse_calls();
    let refusal = |lease| Effect::Report(FromWorker::RefusesCalls(Lease(lease)));
    assert_eq!(script.table.take_effects(), [refusal(2), Effect::Stop(staging)]);
    assert_eq!(script.end(staging, failed()), returned(2));
    assert_eq!(script.order(ToWorker::Run(Lease(3), Box::new(call(3)))), returned(3));
    script.run(4, task(4));
    assert_eq!(script.table.jobs_of_calls().count(), 1);
    // The next scheduler learns it too.
    script.lost();
    script.table.attached();
    assert_eq!(script.table.take_effects(), [refusal(0)]);
    script.end(running, decided());
    assert_eq!(script.table.jobs_of_calls().count(), 0);
}
