//! Checks the core's guarantees with scripted and random event sequences.
//!
//! A `World` is a core with simulated workers and clients. It checks the core's invariants after
//! every event.
//!
//! `submission(key, priority, build)` makes an action: equal keys are the same action, and a lower
//! priority is more urgent. `world.join(slots, 0)` attaches a worker without platform properties.
//! Workers are named `w1`, `w2` and so on. `world.nth_held(0)` is the first task at any worker, as
//! (worker, lease). `decided()` is a final result. `world.granted` lists all grants so far as
//! (worker, operation).

mod abandoned;
mod bad_workers;
mod calls;
mod capacity;
mod claims;
mod drains;
mod exclusion;
mod fairness;
mod farm;
mod hints;
mod images;
mod learning;
mod out_of_memory;
mod replay;
mod runs;
mod scale;
mod shares;
mod takeover;
mod urgency;
mod warming;
mod worker_findings;
mod world;

use std::assert_matches;
use std::collections::BTreeMap;

use proptest::{collection::vec, prelude::*};
use world::{World, decided, platform, submission};

use super::{
    limits::{
        AGED_AFTER, AGED_EVERY, FINISHED_RETENTION, LOST_AFTER, MAX_ATTEMPTS, RECONNECT_GRACE,
        UNWATCHED_GRACE,
    },
    *,
};
use crate::{
    Absence, Demand, Description, End, Failure, FromWorker, InputPart, Measurement, Outcome,
    ProbeResult, Progress, Share, Staged, Submission, WorkerOffer,
};

const LIMITS: Limits = Limits {
    unfinished: 40,
    finished: 10,
    finished_bytes: 20,
    workers: 5,
    worker_wait: Duration::ZERO,
    slot_wait: Duration::from_secs(30),
};

/// One event of a script. Indexes select among the existing workers, operations or tasks.
#[derive(Clone, Debug)]
enum Step {
    Submit {
        key: u8,
        priority: i32,
        build: u8,
        /// The required platform properties, one bit each.
        properties: u8,
        cpus: u8,
        mergeable: bool,
        /// Whether the submitter chooses the operation id.
        named: bool,
    },
    Resubmit(u8),
    FailOver,
    Cancel(u8),
    Forget(u8),
    Watched(u8),
    Unwatched(u8, Absence),
    Join {
        slots: u32,
        /// The offered platform properties, one bit each.
        offers: u8,
        cpus: u8,
        prefetch: u32,
    },
    AnswerRecall(u8),
    /// A worker's first prefetched task starts in the place of the task before it.
    Overtake(u8),
    /// A task begins or ceases to wait for its image.
    Image(u8),
    /// A worker disconnects and keeps its tasks.
    Leave(u8),
    /// A worker disconnects for good.
    Kill(u8),
    /// A disconnected worker reconnects.
    Return(u8),
    /// A disconnected worker's task ends: with a result if true, otherwise with a failure.
    DoneWhileDisconnected(u8, bool),
    ReturnTask(u8),
    Alive(u8),
    Drain(u8),
    Progress(u8, Progress),
    /// A task ends: with a result if true, otherwise with a failure.
    Done(u8, bool),
    /// A command passes or fails after this many seconds, and its task ends.
    Ran(u8, bool, u8),
    /// The oldest probe is answered: with a pass if true.
    Probed(bool),
    /// A worker changes the number of its slots.
    Slots(u8, u32),
    /// A task is killed at this peak, in MiB.
    OutOfMemory(u8, u16),
    /// This many milliseconds pass.
    Wait(u16),
}

fn step() -> impl Strategy<Value = Step> {
    let progress =
        prop_oneof![Just(Progress::Fetching), Just(Progress::Running), Just(Progress::Uploading)];
    let absence = prop_oneof![1 => Just(Absence::MayReturn), 3 => Just(Absence::Left)];
    prop_oneof![
        8 => (0..30u8, -2..3i32, 0..4u8, 0..4u8, 0..4u8, any::<bool>(), any::<bool>()).prop_map(
            |(key, priority, build, properties, cpus, mergeable, named)|
                Step::Submit { key, priority, build, properties, cpus, mergeable, named }
        ),
        4 => any::<u8>().prop_map(Step::Resubmit),
        1 => Just(Step::FailOver),
        1 => any::<u8>().prop_map(Step::Cancel),
        1 => any::<u8>().prop_map(Step::Forget),
        2 => any::<u8>().prop_map(Step::Watched),
        3 => (any::<u8>(), absence).prop_map(|(which, absence)| Step::Unwatched(which, absence)),
        3 => (0..4u32, 0..4u8, 0..5u8, 0..3u32).prop_map(
            |(slots, offers, cpus, prefetch)| Step::Join { slots, offers, cpus, prefetch }
        ),
        2 => any::<u8>().prop_map(Step::AnswerRecall),
        4 => any::<u8>().prop_map(Step::Overtake),
        4 => any::<u8>().prop_map(Step::Image),
        1 => any::<u8>().prop_map(Step::Leave),
        1 => any::<u8>().prop_map(Step::Kill),
        3 => any::<u8>().prop_map(Step::Return),
        2 => (any::<u8>(), any::<bool>()).prop_map(|(which, good)| Step::DoneWhileDisconnected(which, good)),
        1 => any::<u8>().prop_map(Step::ReturnTask),
        4 => any::<u8>().prop_map(Step::Alive),
        1 => any::<u8>().prop_map(Step::Drain),
        2 => (any::<u8>(), progress).prop_map(|(which, progress)| Step::Progress(which, progress)),
        8 => (any::<u8>(), prop::bool::weighted(0.8)).prop_map(|(which, good)| Step::Done(which, good)),
        8 => any::<(u8, bool, u8)>().prop_map(|(which, good, seconds)| Step::Ran(which, good, seconds >> (which % 8))),
        2 => any::<bool>().prop_map(Step::Probed),
        1 => (any::<u8>(), 1..5u32).prop_map(|(which, slots)| Step::Slots(which, slots)),
        2 => (any::<u8>(), 0..3000u16).prop_map(|(which, peak)| Step::OutOfMemory(which, peak)),
        4 => (0..3000u16).prop_map(Step::Wait),
    ]
}

fn play(world: &mut World, step: Step) {
    match step {
        Step::Submit { key, priority, build, properties, cpus, mergeable, named } => {
            let requirement = platform(properties);
            // The same action always has the same requirement.
            let submission = submission(key ^ (properties << 6), priority, build);
            let demand = self::cpus(cpus);
            let inputs = [InputPart { key: (key % 5).into(), bytes: 1000 }].into();
            let target = (key % 7).to_string();
            let description = Description { target, ..Description::default() }.into();
            // The last build is that of a second identity, which has a limit.
            let limited = Share { name: "limited".into(), weight: 2, max_slots: 2 };
            let share = if build == 3 { limited } else { Share::default() };
            let may_repeat = key % 4 != 0;
            let submission = Submission {
                requirement,
                demand,
                mergeable,
                inputs,
                description,
                share,
                may_repeat,
                runs_once: !may_repeat,
                ..submission
            };
            if named {
                world.submit_known(submission)
            } else {
                world.submit(submission)
            };
        }
        Step::Resubmit(which) => {
            // Includes operations that the scheduler already has, since a response can be lost.
            let open = world.accepted.iter().filter(|(_, accepted)| !accepted.has_ended());
            let open: Vec<_> = open.map(|(id, _)| *id).collect();
            if let Some(id) = open.get(usize::from(which) % open.len().max(1)) {
                world.resubmit(*id);
            }
        }
        Step::FailOver => world.fail_over(),
        Step::Cancel(which) => {
            if let Some(id) = world.nth_operation(which) {
                world.core.cancel(world.now(), id, "test");
            }
        }
        Step::Forget(which) => {
            if let Some(id) = world.nth_operation(which) {
                world.core.forget(world.now(), id);
            }
        }
        Step::Watched(which) => {
            if let Some(id) = world.nth_operation(which) {
                world.core.watched(world.now(), id);
            }
        }
        Step::Unwatched(which, absence) => {
            if let Some(id) = world.nth_operation(which) {
                world.core.unwatched(world.now(), id, absence);
            }
        }
        Step::Join { slots, offers, cpus, prefetch } => {
            let offer = WorkerOffer {
                platform: platform(offers),
                capacity: Demand {
                    memory_bytes: u64::from(slots + prefetch) << 30,
                    ..self::cpus(cpus)
                },
                uptime: Some(Duration::from_secs(cpus.into())),
                prefetch,
                max_slots: if cpus % 2 == 0 { 4 } else { 0 },
                is_isolated: true,
                is_preemptible: cpus == 3,
                ..world.worker(slots)
            };
            world.join_as(offer);
        }
        Step::Return(which) => drop(world.return_worker(which.into())),
        Step::Wait(ms) => world.wait(Duration::from_millis(ms.into())),
        worker => play_worker(world, worker),
    }
    world.settle();
}

fn play_worker(world: &mut World, step: Step) {
    match step {
        Step::DoneWhileDisconnected(which, good) => {
            let tasks = world.disconnected.iter_mut().flat_map(|fake| &mut fake.tasks);
            if let Some(held_task) = tasks.filter(|task| task.ended.is_none()).nth(which.into()) {
                held_task.ended = Some(outcome(good));
            }
        }
        Step::Leave(which) | Step::Kill(which) | Step::Alive(which) | Step::Drain(which) => {
            let Some(id) = world.nth_worker(which) else { return };
            match step {
                Step::Leave(_) => world.leave(id),
                Step::Kill(_) => world.kill(id),
                Step::Alive(_) => world.on_report(id, FromWorker::Alive),
                _ if which % 2 == 0 => world.on_report(id, FromWorker::Draining),
                _ => world.on_report(id, FromWorker::CannotStore),
            }
        }
        Step::Progress(which, progress) => {
            let Some((worker, lease)) = world.nth_held(which) else { return };
            if !world.has_slot(worker, lease) {
                return;
            }
            let staged = Staged { needed_bytes: 1000, fetched_bytes: u64::from(which) * 4 };
            world.on_report(worker, FromWorker::Staged(lease, staged));
            let held_task = world.held_task(worker, lease);
            held_task.progress = held_task.progress.max(progress);
            world.on_report(worker, FromWorker::Progress(lease, progress));
        }
        Step::Done(which, good) => {
            if let Some((worker, lease)) = world.nth_held(which) {
                world.done(worker, lease, outcome(good));
            }
        }
        Step::Ran(which, has_passed, seconds) => run_command(world, which, has_passed, seconds),
        Step::Probed(_) if world.probes.is_empty() => {}
        Step::Probed(has_passed) => {
            let (worker, lease, _) = world.probes.remove(0);
            let result =
                if has_passed { ProbeResult::Passed(Duration::ZERO) } else { ProbeResult::Failed };
            world.on_report(worker, FromWorker::Probed(lease, result));
        }
        Step::Slots(which, slots) => world.resize(which, slots),
        Step::OutOfMemory(which, peak_mib) => {
            if let Some((worker, lease)) = world.nth_held(which) {
                let taken = crate::Taken::Memory { bytes: u64::from(peak_mib) << 20 };
                let outcome = if peak_mib % 2 == 0 {
                    Outcome::repeat("bad")
                } else {
                    Outcome::Failed("bad".into())
                };
                world.done(worker, lease, outcome.having_taken(taken));
            }
        }
        Step::ReturnTask(which) => {
            if let Some((worker, lease)) = world.nth_held(which) {
                world.return_task(worker, lease);
            }
        }
        Step::Image(which) => {
            if let Some((worker, lease)) = world.nth_held(which) {
                world.toggle_image(worker, lease);
            }
        }
        Step::AnswerRecall(which) => answer_recall(world, which),
        Step::Overtake(which) => overtake(world, which),
        other => unreachable!("{other:?} is no worker's"),
    }
}

fn run_command(world: &mut World, which: u8, has_passed: bool, seconds: u8) {
    let Some((worker, lease)) = world.nth_held(which) else { return };
    if world.has_slot(worker, lease) {
        let run = Duration::from_secs(seconds.into());
        let cpu = run * u32::from(seconds % 3);
        let measured = Measurement { has_passed, run_time: run, cpu, memory_bytes: 0 };
        world.on_report(worker, FromWorker::Ran(lease, measured));
        world.done(worker, lease, decided());
    }
}

fn overtake(world: &mut World, which: u8) {
    let Some(id) = world.nth_worker(which) else { return };
    let fake = world.connected.get_mut(&id).unwrap();
    let slots = fake.offer.slots as usize;
    let is_plain = fake.tasks.iter().all(|it| it.needs_slot() && !it.revoked && !it.recalled);
    let Some([running @ .., first, second]) = fake.tasks.get_mut(..=slots) else { return };
    if !is_plain || first.progress.max(second.progress) > Progress::Fetching {
        return;
    }
    if running.iter().any(|it| it.progress > Progress::Running) {
        return;
    }
    let overtaken = first.lease;
    std::mem::swap(first, second);
    let started = Vec::from_iter(fake.tasks[..slots].iter().map(|it| it.lease));
    // The real worker keeps its tasks within its capacity, in whatever order they start.
    fake.has_holdings = true;
    world.on_report(id, FromWorker::Staged(overtaken, Staged::default()));
    for lease in started {
        world.held_task(id, lease).progress = Progress::Running;
        world.on_report(id, FromWorker::Progress(lease, Progress::Running));
    }
    assert!(world.core.workers[&id].is_prefetched(overtaken));
}

fn answer_recall(world: &mut World, which: u8) {
    let recalled: Vec<_> = (world.connected.iter())
        .flat_map(|(id, fake)| fake.tasks.iter().map(|held_task| (*id, held_task)))
        .filter(|(_, held_task)| held_task.recalled && held_task.progress == Progress::Fetching)
        .map(|(id, held_task)| (id, held_task.lease))
        .collect();
    if let Some((worker, lease)) = recalled.get(usize::from(which) % recalled.len().max(1)) {
        world.return_task(*worker, *lease);
    }
}

fn cpus(cpus: u8) -> Demand {
    Demand { millicpus: u64::from(cpus) * 1000, memory_bytes: 0 }
}

fn outcome(good: bool) -> Outcome {
    if good { decided() } else { Outcome::Failed("bad".into()) }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(bbb_testing::short_or_long(96, 256)))]

    #[test]
    fn invariants_hold_for_any_event_sequence(steps in vec(step(), 1..200)) {
        let mut world = World::new(LIMITS);
        for step in steps {
            play(&mut world, step);
        }
        world.finish();
        for (id, accepted) in &world.accepted {
            prop_assert!(accepted.has_ended(), "{id} has not ended: {accepted:?}");
        }
        world.wait(FINISHED_RETENTION + 2 * UNWATCHED_GRACE);
        prop_assert!(world.core.operations.is_empty());
        prop_assert!(world.core.mergeable.is_empty() && world.core.decided.is_empty());
        prop_assert!(world.core.by_id.is_empty() && world.core.awaited.is_empty());
        prop_assert!(world.core.shares.is_empty() && world.core.health_checks.is_empty());
    }

    /// Begins with workers that have prefetched tasks, which random steps seldom give.
    #[test]
    fn invariants_hold_while_tasks_overtake(
        steps in vec(prop_oneof![1 => any::<u8>().prop_map(Step::Overtake), 3 => step()], 1..40),
    ) {
        let mut world = World::new(LIMITS);
        for slots in [1, 2] {
            play(&mut world, Step::Join { slots, offers: 3, cpus: 4, prefetch: 2 });
        }
        for key in 0..7 {
            world.submit(submission(key, 0, 0));
        }
        for step in steps {
            play(&mut world, step);
        }
        world.finish();
        prop_assert!(world.accepted.values().all(world::Accepted::has_ended));
    }

    /// Uses one worker, so that the next grant can be predicted from the queue alone.
    #[test]
    fn the_order_is_priority_then_fairness_then_age(
        work in vec((-3..3i32, 0..5u8, 0..50_000u64), 1..60),
        slots in 1..5u32,
        ends in vec(any::<u8>(), 60),
    ) {
        let mut world = World::new(Limits::default());
        // A worker without slots, which gets no task.
        let slotless = world.join(0, 0);
        let mut waiting = BTreeMap::new();
        for (key, (priority, build, later)) in work.into_iter().enumerate() {
            world.on_report(slotless, FromWorker::Alive);
            let id = world.submit(submission(key as u8, priority, build)).unwrap();
            waiting.insert(id, (priority, build, world.at));
            // Lets the operations age while their pool has no worker.
            world.at += Duration::from_millis(later / 60);
        }
        let worker = world.join(slots, 0);
        let mut running: BTreeMap<OperationId, u8> = BTreeMap::new();
        // For each build, the number of its latest grant.
        let mut served = BTreeMap::new();
        let mut taken = 0;
        for which in ends {
            for (_, id) in std::mem::take(&mut world.granted) {
                let count = |build: u8| running.values().filter(|other| **other == build).count();
                let urgent = waiting.iter().min_by_key(|(id, (priority, build, _))| {
                    (*priority, count(*build), served.get(build).copied(), **id)
                });
                let (oldest_id, (_, _, oldest_queued_at)) = waiting.first_key_value().unwrap();
                let aged = taken % AGED_EVERY == AGED_EVERY - 1
                    && *oldest_queued_at + AGED_AFTER <= world.at;
                let expected = if aged { *oldest_id } else { *urgent.unwrap().0 };
                prop_assert_eq!(id, expected);
                running.insert(id, waiting.remove(&id).unwrap().1);
                served.insert(running[&id], taken);
                taken += 1;
            }
            let Some((_, lease)) = world.nth_held(which) else { break };
            running.remove(&world.held_task(worker, lease).task.operation);
            world.done(worker, lease, decided());
        }
    }
}

#[test]
fn old_operation_is_granted_despite_more_urgent_ones() {
    let mut world = World::new(Limits::default());
    let worker = world.join(1, 0);
    let mut key = 0;
    for _ in 0..3 {
        key += 1;
        world.submit(submission(key, 0, 0));
    }
    let low = world.submit(submission(255, 50, 1)).unwrap();
    let mut taken = 0;
    while world.end(low).is_none() {
        key += 1;
        world.submit(submission(key, 0, 0));
        world.wait(Duration::from_secs(1));
        let (_, lease) = world.nth_held(0).unwrap();
        world.done(worker, lease, decided());
        taken += 1;
        assert!(taken < 100, "it starves");
    }
    // One task ends per second, so `taken` is also how long `low` waited.
    assert!(taken as u64 >= AGED_AFTER.as_secs());
}

#[test]
fn worker_wait_keeps_operations_queued_while_workers_scale_up_from_zero() {
    let worker_wait = Duration::from_secs(600);
    let mut world = World::new(Limits { worker_wait, ..Limits::default() });
    let id = world.submit(submission(1, 0, 0)).unwrap();
    // First no worker has ever joined, then the only one is gone.
    for _ in 0..2 {
        world.wait(worker_wait - Duration::from_secs(10));
        assert!(world.end(id).is_none());
        let worker = world.join(1, 0);
        assert!(world.nth_held(0).is_some());
        world.kill(worker);
    }
    world.wait(worker_wait + Duration::from_secs(10));
    assert_matches!(world.end(id), Some(End::Failed(Failure::Unsatisfiable(_))));
}

#[test]
fn action_that_kills_its_workers_fails_with_the_attempt_history() {
    let mut world = World::new(Limits::default());
    let id = world.submit(submission(1, 0, 0)).unwrap();
    for attempt in 1..=MAX_ATTEMPTS {
        let worker = world.join(1, 0);
        let (_, lease) = world.nth_held(0).expect("it was granted");
        assert_eq!(world.held_task(worker, lease).task.attempt as usize, attempt);
        world.kill(worker);
        world.wait(RECONNECT_GRACE);
    }
    match world.end(id) {
        Some(End::Failed(Failure::Attempts(failed_attempts))) => {
            assert_eq!(failed_attempts.0.len(), MAX_ATTEMPTS);
            assert!(
                failed_attempts.to_string().contains("attempt 2: worker w2 was lost"),
                "{failed_attempts}"
            );
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn failing_worker_backs_off_and_others_are_preferred() {
    let mut world = World::new(Limits::default());
    let bad = world.join(4, 0);
    let id = world.submit(submission(1, 0, 0)).unwrap();
    let (_, lease) = world.nth_held(0).unwrap();
    world.done(bad, lease, Outcome::Failed("disk is full".into()));
    assert!(world.leases().is_empty(), "it rests");
    let good = world.join(1, 0);
    let (worker, lease) = world.nth_held(0).unwrap();
    assert_eq!(worker, good);
    world.done(worker, lease, decided());
    assert_matches!(world.end(id), Some(End::Decided(_)));
}

#[test]
fn a_full_disk_fails_operations_at_once_only_when_no_other_worker_has_space() {
    let mut world = World::new(Limits::default());
    world.join(1, 0);
    world.join(1, 0);
    let report_full = |world: &mut World| {
        let (worker, lease) = world.nth_held(0).unwrap();
        world.done(worker, lease, Outcome::disk_full("/cache"));
    };
    let first = world.submit(submission(1, 0, 0)).unwrap();
    report_full(&mut world);
    assert!(world.end(first).is_none(), "the other worker gets it");
    report_full(&mut world);
    let second = world.submit(submission(2, 0, 0)).unwrap();
    report_full(&mut world);
    for id in [first, second] {
        let Some(End::Failed(failure)) = world.end(id) else { panic!("it still waits") };
        assert!(failure.to_string().contains("disk full: /cache"), "{failure}");
    }
}

#[test]
fn a_full_disk_does_not_fail_operations_while_another_worker_restarts() {
    let mut world = World::new(Limits::default());
    world.join(1, 0);
    let restarting = world.join(1, 0);
    world.on_report(restarting, FromWorker::Draining);
    let id = world.submit(submission(1, 0, 0)).unwrap();
    let (worker, lease) = world.nth_held(0).unwrap();
    world.done(worker, lease, Outcome::disk_full("/cache"));
    assert!(world.end(id).is_none());
}

#[test]
fn silent_worker_is_lost_but_a_scheduler_pause_loses_none() {
    let mut world = World::new(Limits::default());
    let first = world.join(1, 0);
    let second = world.join(1, 0);
    // Simulates a pause of this process: no events and no ticks.
    world.at += Duration::from_secs(60);
    world.core.tick(world.now());
    world.settle();
    assert_eq!(world.connected.len(), 2);
    for _ in 0..2 * LOST_AFTER.as_secs() {
        world.wait(Duration::from_secs(1));
        world.on_report(first, FromWorker::Alive);
    }
    assert!(world.connected.contains_key(&first) && !world.connected.contains_key(&second));
}

#[test]
fn load_is_kept_even() {
    let mut world = World::new(Limits::default());
    world.join(4, 0);
    world.join(2, 0);
    for key in 0..3 {
        world.submit(submission(key, 0, 0));
    }
    let on = |id| world.connected[&WorkerId(id)].tasks.len();
    // The tasks are spread in proportion to the slots, 4 to 2.
    assert_eq!((on(1), on(2)), (2, 1));
}

#[test]
fn merging_raises_the_priority() {
    let mut world = World::new(Limits::default());
    let first = world.submit(submission(1, 0, 0)).unwrap();
    let second = world.submit(submission(2, 7, 0)).unwrap();
    assert_eq!(world.submit(submission(2, -7, 1)), Some(second));
    assert_eq!(world.known[&second].priority, -7);
    world.join(1, 0);
    assert_eq!(world.granted[0].1, second);
    assert!(world.end(first).is_none());
}

#[test]
fn unwatched_work_ends_unless_its_watcher_comes_back() {
    let mut world = World::new(Limits::default());
    let gone = world.submit(submission(1, 0, 0)).unwrap();
    let back = world.submit(submission(2, 0, 0)).unwrap();
    let worker = world.join(2, 0);
    for id in [gone, back] {
        world.core.unwatched(world.now(), id, Absence::MayReturn);
    }
    for second in 0..UNWATCHED_GRACE.as_secs() + 1 {
        world.wait(Duration::from_secs(1));
        world.on_report(worker, FromWorker::Alive);
        if second == 30 {
            world.core.watched(world.now(), back);
        }
    }
    assert_matches!(world.end(gone), Some(End::Failed(Failure::Cancelled(_))));
    assert!(world.end(back).is_none());
}
