//! The series of a member that has left.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::ObjectClients;
use bbb_lifecycle::TaskGroup;
use tokio::time::{Instant, sleep, timeout};

use super::rig::*;
use crate::Bucket;

const SECOND: Duration = Duration::from_secs(1);

/// The GETs of ten lookups in a row, with a lease.
async fn gets_of_lookups(node: &Node) -> u64 {
    node.result("action").await.unwrap();
    let lookups = async {
        for _ in 0..10 {
            assert_eq!(node.result("action").await.unwrap(), Some(1));
        }
    };
    node.cost(lookups).await.0.get
}

#[tokio::test(start_paused = true)]
async fn lookups_are_free_again_seconds_after_a_member_has_crashed() {
    let world = World::new(1);
    let cluster = Arc::<Cluster>::default();
    let [lost, member] = [world.start(settings()).await, world.start(settings()).await];
    [&lost, &member].into_iter().for_each(|node| cluster.join(node));
    lost.put_result("action", 1).await.unwrap();
    lost.link.conditions().crash_in = Some(0);
    member.bucket.unfollow(lost.bucket.position().unwrap().series);
    assert!(gets_of_lookups(&member).await >= 10);
    sleep(7 * SECOND).await;
    assert_eq!(gets_of_lookups(&member).await, 0);
    member.stop().await;
    assert_eq!(gets_of_lookups(&world.start(settings()).await).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_cut_off_and_writes_keeps_its_series() {
    let world = World::new(1);
    let [cut_off, member] = [world.start(settings()).await, world.start(settings()).await];
    cut_off.put_result("action", 0).await.unwrap();
    let series = cut_off.bucket.position().unwrap().series;
    member.bucket.unfollow(series);
    for exit_code in 0..20 {
        cut_off.put_result("action", exit_code).await.unwrap();
        sleep(SECOND / 2).await;
    }
    assert_eq!(cut_off.bucket.position().unwrap().series, series);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_is_in_flight_while_its_series_becomes_dormant_is_found() {
    let world = World::new(1);
    let [writer, reader] = [world.start(settings()).await, world.start(settings()).await];
    writer.put_result("action", 0).await.unwrap();
    let series = writer.bucket.position().unwrap().series;
    writer.bucket.follow(reader.bucket.position().unwrap(), Instant::now() + DAY);
    // With a lease and no series to read, the writer's next request is that of its pack.
    writer.result("action").await.unwrap();
    writer.link.conditions().pause = Some((0, 8 * SECOND));
    let (written, ()) = tokio::join!(writer.put_result("action", 1), async {
        reader.bucket.packs.internals().make_dormant(series).await.unwrap();
        assert_eq!(reader.result("action").await.unwrap(), Some(0));
    });
    written.unwrap();
    assert_eq!(reader.result("action").await.unwrap(), Some(1));
    writer.put_result("action", 2).await.unwrap();
    assert_ne!(writer.bucket.position().unwrap().series, series);
    assert_eq!(reader.result("action").await.unwrap(), Some(2));
}

/// Members announce their writes only to a node that has a series.
#[tokio::test(start_paused = true)]
async fn a_node_that_only_reads_replaces_its_dormant_series_without_a_pause() {
    let world = World::new(1);
    let [reader, member] = [world.start(settings()).await, world.start(settings()).await];
    let series = || reader.bucket.position().map(|position| position.series);
    let dormant = series().unwrap();
    member.bucket.packs.internals().make_dormant(dormant).await.unwrap();
    let mut seconds_without = 0;
    for _ in 0..600 {
        sleep(SECOND).await;
        seconds_without += u32::from(series().is_none());
    }
    assert!(seconds_without <= 1, "{seconds_without}");
    assert_ne!(series().unwrap(), dormant);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_stopped_at_any_moment_of_its_start_leaves_no_open_series() {
    let world = World::new(1);
    let member = world.start(settings()).await;
    member.put_result("action", 1).await.unwrap();
    for ms in (0..1500).step_by(50) {
        let (clients, group) = (ObjectClients::basic(world.link()), TaskGroup::new("node"));
        let opening = Bucket::open_over(clients, settings(), &group);
        drop(timeout(Duration::from_millis(ms), opening).await);
        assert_eq!(group.shut_down(MINUTE).await, 0);
        sleep(3 * SECOND).await;
        assert_eq!(gets_of_lookups(&member).await, 0, "stopped after {ms} ms");
    }
}
