//! Workers that come and go: the slots that an autoscaler is asked for, sleeping pools, and
//! preemptible workers.

use std::assert_matches;

use super::{
    super::{
        limits::{LAST_WORKER_GRACE, NON_PREEMPTIBLE_WAIT},
        *,
    },
    world::{World, decided, submission},
};
use crate::{
    Demand, Description, End, Failure, FromWorker, Measurement, Platform, Submission, WorkerOffer,
};

fn of_mnemonic(key: u8, mnemonic: &str) -> Submission {
    let description = Description { mnemonic: mnemonic.into(), ..Description::default() };
    Submission { description: description.into(), ..submission(key, 0, 0) }
}

/// Lets one action of the mnemonic pass after this many seconds.
fn teach(world: &mut World, key: u8, mnemonic: &str, seconds: f64) {
    pass(world, of_mnemonic(key, mnemonic), seconds);
}

fn pass(world: &mut World, submission: Submission, seconds: f64) {
    world.submit(submission);
    let (worker, lease) = world.nth_held(0).unwrap();
    let run = Duration::from_secs_f64(seconds);
    let run = Measurement { has_passed: true, run_time: run, ..Measurement::default() };
    world.on_report(worker, FromWorker::Ran(lease, run));
    world.done(worker, lease, decided());
}

fn wanted_slots(world: &World) -> u64 {
    world.core.snapshot(world.now()).queues.iter().map(|pool| pool.wanted_slots).sum()
}

/// Two slots, and 40 actions of the mnemonic.
fn backlog(mnemonic: &str) -> World {
    let mut world = World::new(Limits::default());
    world.join(2, 0);
    teach(&mut world, 200, "Test", 60.0);
    teach(&mut world, 201, "Copy", 0.1);
    for key in 0..40 {
        world.submit(Submission { timeout: Duration::from_hours(1), ..of_mnemonic(key, mnemonic) });
    }
    world
}

#[test]
fn the_wanted_slots_follow_what_waits_and_not_what_ran_last() {
    assert_eq!(wanted_slots(&backlog("Copy")), 2, "the present slots are soon done with them");
    assert_eq!(wanted_slots(&backlog("Test")), 40);
    assert_eq!(wanted_slots(&backlog("NeverSeen")), 40);
}

#[test]
fn a_full_worker_with_a_short_queue_wants_no_further_slot() {
    let mut world = World::new(Limits::default());
    world.join_as(WorkerOffer { prefetch: 4, ..world.worker(4) });
    teach(&mut world, 200, "Copy", 0.1);
    for key in 0..12 {
        world.submit(of_mnemonic(key, "Copy"));
        assert_eq!(wanted_slots(&world), u64::from(key + 1).min(4));
    }
    // The worker starts the prefetched ones while the others store their outputs.
    for (worker, lease) in world.leases() {
        world.begin(worker, lease);
    }
    assert_eq!(wanted_slots(&world), 4);
}

#[test]
fn actions_that_end_on_a_draining_worker_want_no_slot() {
    let mut world = World::new(Limits::default());
    let [leaving, _] = [world.join(4, 0), world.join(4, 0)];
    for key in 0..6 {
        world.submit(submission(key, 0, 0));
    }
    assert_eq!(wanted_slots(&world), 6);
    world.on_report(leaving, FromWorker::Draining);
    assert_eq!(wanted_slots(&world), 3);
}

#[test]
fn a_queue_that_stands_still_wants_slots_whatever_the_estimates_say() {
    let mut world = backlog("Copy");
    world.wait_alive(Duration::from_secs(20));
    assert_eq!(wanted_slots(&world), 40);
}

#[test]
fn actions_that_wait_for_memory_want_whole_workers() {
    let mut world = World::new(Limits::default());
    let memory = |gib: u64| Demand { millicpus: 0, memory_bytes: gib << 30 };
    world.join_as(WorkerOffer { capacity: memory(8), ..world.worker(8) });
    for key in 0..6 {
        world.submit(Submission { demand: memory(4), ..submission(key, 0, 0) });
    }
    assert_eq!(wanted_slots(&world), 3 * 8);
}

fn gpu_pool(vendor: &str) -> Platform {
    let pairs = [("Pool", "gpu"), ("vendor", vendor)];
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// The pool's last worker left long ago, and its autoscaler has just asked.
fn scaled_to_zero() -> World {
    let mut world = World::new(Limits::default());
    world.join(1, 0);
    let worker = world.join_as(WorkerOffer { platform: gpu_pool("amd"), ..world.worker(1) });
    world.kill(worker);
    world.wait_alive(2 * LAST_WORKER_GRACE);
    world.core.record_autoscaler_poll(world.now(), "gpu");
    world
}

fn submit_for(world: &mut World, requirement: Platform) -> Option<OperationId> {
    world.submit(Submission { requirement, ..submission(0, 0, 0) })
}

fn is_refused(world: &World, id: Option<OperationId>) -> bool {
    id.is_none_or(|id| matches!(world.end(id), Some(End::Failed(Failure::Unsatisfiable(_)))))
}

#[test]
fn actions_wait_for_a_sleeping_pool_and_wake_it() {
    let mut world = scaled_to_zero();
    let id = submit_for(&mut world, gpu_pool("amd")).unwrap();
    world.wait_alive(Duration::from_mins(4));
    let pools = world.core.snapshot(world.now()).queues;
    assert!(pools.iter().any(|pool| pool.is_asleep && pool.wanted_slots == 1), "{pools:?}");
    let worker = world.join_as(WorkerOffer { platform: gpu_pool("amd"), ..world.worker(1) });
    assert_eq!(world.granted, [(worker, id)]);
}

#[test]
fn a_misspelled_property_of_a_sleeping_pool_fails_within_seconds() {
    let mut world = scaled_to_zero();
    let id = submit_for(&mut world, gpu_pool("adm"));
    world.wait_alive(limits::UNSATISFIABLE_GRACE);
    let end = format!("{:?}", world.end(id.unwrap()));
    assert!(
        end.contains("an earlier worker of the pool, but its") && end.contains("amd instead of"),
        "{end}"
    );
}

#[test]
fn actions_stop_waiting_when_the_autoscaler_is_gone() {
    let mut world = scaled_to_zero();
    let id = submit_for(&mut world, gpu_pool("amd"));
    world.wait_alive(Duration::from_mins(4));
    assert!(!is_refused(&world, id));
    world.wait_alive(Duration::from_mins(2));
    assert!(is_refused(&world, id));
}

#[test]
fn a_long_action_waits_a_little_for_a_lasting_worker() {
    let mut world = World::new(Limits::default());
    let lasting = world.join(1, 0);
    let of_target = |key, target: &str| {
        let description = Description {
            target: target.into(),
            mnemonic: "Test".into(),
            ..Description::default()
        };
        Submission {
            timeout: Duration::from_hours(1),
            description: description.into(),
            ..submission(key, 0, 0)
        }
    };
    pass(&mut world, of_target(200, "//:long"), 90.0);
    let spot = world.join_as(WorkerOffer { is_preemptible: true, ..world.worker(4) });
    world.granted.clear();
    let ids = [(0, "//:long"), (1, "//:long"), (2, "//:new")]
        .map(|(key, target)| world.submit(of_target(key, target)).unwrap());
    assert_eq!(world.granted, [(lasting, ids[0]), (spot, ids[2])]);
    world.wait_alive(NON_PREEMPTIBLE_WAIT);
    assert_eq!(world.granted[2..], [(spot, ids[1])]);
}

#[test]
fn what_a_reclaimed_worker_ran_goes_to_a_lasting_one() {
    let mut world = World::new(Limits::default());
    let spot = |world: &World| WorkerOffer { is_preemptible: true, ..world.worker(8) };
    let reclaimed = world.join_as(spot(&world));
    let id = world.submit(submission(0, 0, 0)).unwrap();
    let (_, lease) = world.nth_held(0).unwrap();
    world.begin(reclaimed, lease);
    world.join_as(spot(&world));
    let lasting = world.join(1, 0);
    world.kill(reclaimed);
    world.wait_alive(limits::RECONNECT_GRACE);
    assert_eq!(world.granted, [(reclaimed, id), (lasting, id)]);
}

#[test]
fn after_a_restart_of_all_nodes_an_action_waits_for_its_worker() {
    let gpu: Platform = [("Pool".to_owned(), "gpu".to_owned())].into_iter().collect();
    let mut earlier = World::new(Limits::default());
    earlier.join_as(WorkerOffer { platform: gpu.clone(), ..earlier.worker(1) });
    for (has_other_worker, has_history, waits) in
        [(false, false, true), (true, true, true), (true, false, false)]
    {
        let mut world = World::new(Limits::default());
        if has_other_worker {
            world.join(1, 0);
        }
        if has_history {
            world.core.restore(History::decode(&earlier.core.history().encode()).unwrap());
        }
        let id =
            world.submit(Submission { requirement: gpu.clone(), ..submission(1, 0, 0) }).unwrap();
        world.wait_alive(Duration::from_secs(29));
        assert_eq!(world.end(id).is_none(), waits);
        world.wait(Duration::from_secs(2));
        assert_matches!(world.end(id), Some(End::Failed(Failure::Unsatisfiable(_))));
    }
}
