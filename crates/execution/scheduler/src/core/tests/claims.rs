//! Counted resources and exclusive devices. `submission(key, priority, build)` makes an action.

use proptest::prelude::*;

use super::{
    super::{Limits, WorkerId},
    world::{World, decided, submission},
};
use crate::{Platform, Submission, WorkerOffer};

const GPU: &str = "resources:gpu";

fn join(world: &mut World, offered: (&str, &str)) -> WorkerId {
    let offer = world.worker(4);
    world.join_as(WorkerOffer {
        platform: Platform::default().with([offered]),
        prefetch: 2,
        ..offer
    })
}

fn asking(key: u8, required: &[(&str, &str)]) -> Submission {
    Submission {
        requirement: Platform::default().with(required.iter().copied()),
        ..submission(key, 0, 0)
    }
}

/// How many GPUs each task of a worker has asked for.
fn gpus(world: &World, worker: WorkerId) -> Vec<u32> {
    let required = world.connected[&worker].tasks.iter().map(|it| &it.task.submission.requirement);
    required.map(|it| it.iter().next().map_or(0, |(_, count)| count.parse().unwrap())).collect()
}

fn end_task(world: &mut World, worker: WorkerId, index: usize) {
    world.done(worker, world.connected[&worker].tasks[index].lease, decided());
}

#[test]
fn a_large_claim_neither_blocks_other_actions_nor_starves() {
    let mut world = World::new(Limits::default());
    let worker = join(&mut world, (GPU, "2"));
    for (key, count) in (0..).zip(["1", "1", "2", "1", "1", "0"]) {
        world.submit(asking(key, &[(GPU, count)]));
    }
    assert_eq!(gpus(&world, worker), [1, 1, 0]);
    end_task(&mut world, worker, 0);
    assert_eq!(gpus(&world, worker), [1, 0], "the free GPU waits for the older action");
    end_task(&mut world, worker, 0);
    assert_eq!(gpus(&world, worker), [0, 2]);
    end_task(&mut world, worker, 1);
    assert_eq!(gpus(&world, worker), [0, 1, 1]);
}

#[test]
fn an_exclusive_action_goes_to_the_worker_whose_device_is_free() {
    let device = ("sandbox-device", "/dev/kvm");
    let mut world = World::new(Limits::default());
    let first = join(&mut world, device);
    world.submit(asking(0, &[device]));
    world.submit(asking(1, &[device]));
    world.submit(asking(2, &[device, ("sandbox-device-exclusive", device.1)]));
    let second = join(&mut world, device);
    world.submit(asking(3, &[device]));
    let workers: Vec<_> = world.granted.iter().map(|(worker, _)| *worker).collect();
    assert_eq!(workers, [first, first, second, first]);
}

proptest! {
    #[test]
    fn no_worker_is_granted_more_than_it_has_and_all_actions_run(
        counts in prop::collection::vec(0..4_u32, 1..20),
        endings in prop::collection::vec(any::<prop::sample::Index>(), 20),
    ) {
        let mut world = World::new(Limits::default());
        let workers = [2, 3].map(|total| (join(&mut world, (GPU, &total.to_string())), total));
        for (key, count) in (0..).zip(&counts) {
            world.submit(asking(key, &[(GPU, &count.to_string())]));
        }
        for ending in &endings[..counts.len()] {
            // A worker whose reservation has ended is filled by the next tick.
            world.wait(std::time::Duration::from_millis(1));
            let mut tasks = Vec::new();
            for (worker, total) in workers {
                let claimed = gpus(&world, worker);
                prop_assert!(claimed.iter().sum::<u32>() <= total);
                tasks.extend((0..claimed.len()).map(|index| (worker, index)));
            }
            let (worker, index) = *ending.get(&tasks);
            end_task(&mut world, worker, index);
        }
        prop_assert_eq!(world.core.counts(), (0, 0, counts.len()));
    }
}
