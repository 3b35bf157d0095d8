//! What one node has acknowledged, the others serve.

use std::{
    assert_matches,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bbb_bucket_packs::internals::MAX_WRITE_DELAY;
use bbb_digest::{Digest, Function};
use bbb_store::{ActionResult, BucketIndex as _, Error, write_time};
use bbb_test_bucket::Faults;
use tokio::time::{Instant, sleep};

use super::rig::*;

#[tokio::test(start_paused = true)]
async fn nodes_without_a_cluster_see_each_others_writes_at_once() {
    let world = World::new(1);
    let first = world.start(settings()).await;
    // The first node holds a lease from before the second one exists.
    let all = blobs(1, 10);
    let (second, ()) = tokio::join!(world.start(settings()), async {
        assert_eq!(first.missing(&all).await, 1);
    });
    second.put_all(&all).await;
    assert_eq!(first.missing(&all).await, 0);
    for exit_code in 0..6 {
        let [writer, reader] =
            if exit_code % 2 == 0 { [&first, &second] } else { [&second, &first] };
        writer.put_result("action", exit_code).await.unwrap();
        assert_eq!(reader.result("action").await.unwrap(), Some(exit_code));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_announcement_costs_a_lookup_but_no_read() {
    let world = World::new(1);
    let cluster = Arc::<Cluster>::default();
    let [writer, reader] = [world.start(settings()).await, world.start(settings()).await];
    [&writer, &reader].into_iter().for_each(|node| cluster.join(node));
    reader.bucket.catch_up(&Default::default(), &[]).await.unwrap();
    sleep(MINUTE).await;
    reader.bucket.catch_up(&Default::default(), &[]).await.unwrap();
    cluster.lose_one_in.store(1, Relaxed);
    let all = blobs(3, 10);
    writer.put_all(&all[..1]).await;
    assert_eq!(reader.missing(&all[..1]).await, 1);
    reader.read(&all[0]).await.unwrap();

    // The next announcement reveals the gap.
    writer.put_all(&all[1..2]).await;
    cluster.lose_one_in.store(0, Relaxed);
    writer.put_all(&all[2..]).await;
    assert_eq!(reader.missing(&all).await, 0);
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_no_miss_and_writes_resume_after_it() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let all = blobs(2, 10);
    node.put_all(&all[..1]).await;
    node.link.set(Faults { outage: true, ..Faults::default() });
    sleep(MINUTE).await;
    assert_eq!(node.missing(&all[..1]).await, 0);
    assert_matches!(node.cas.find_missing(&[all[1].digest]).await, Err(Error::Unavailable { .. }));
    assert_matches!(node.result("action").await, Err(Error::Unavailable { .. }));
    sleep(HOUR).await;
    node.link.set(Faults { full: true, ..Faults::default() });
    assert_matches!(node.put_result("action", 1).await, Err(Error::Full { .. }));
    node.link.set(Faults::default());
    node.put_all(&all).await;
    world.start(settings()).await.read_all(&all).await;
}

#[tokio::test(start_paused = true)]
async fn an_outage_delays_the_stop_of_a_node_by_seconds_and_acknowledges_nothing() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    node.put_result("action", 0).await.unwrap();
    node.link.set(Faults { outage: true, ..Faults::default() });
    let (written, tasks_left) = tokio::join!(node.put_result("action", 1), async {
        sleep(Duration::from_millis(100)).await;
        node.group.shut_down(Duration::from_secs(3)).await
    });
    assert_matches!(written, Err(Error::Unavailable { .. }));
    assert_eq!(tasks_left, 0);
}

#[tokio::test(start_paused = true)]
async fn a_series_stays_open_while_its_failed_write_may_still_arrive() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    node.put_result("action", 0).await.unwrap();
    node.link.set(Faults { full: true, ..Faults::default() });
    node.put_result("action", 1).await.unwrap_err();
    node.link.set(Faults::default());
    let has_ended = async || {
        world.list("v2/state").await.iter().any(|it| it.location.as_ref().contains("/ended-"))
    };
    sleep(MAX_WRITE_DELAY * 9 / 10).await;
    assert!(!has_ended().await);
    sleep(MAX_WRITE_DELAY / 5).await;
    assert!(has_ended().await);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_paused_until_its_series_closed_writes_to_a_new_one() {
    let world = World::new(1);
    let [paused, other] = [world.start(expiring(HOUR)).await, world.start(expiring(HOUR)).await];
    let old = paused.bucket.position().unwrap().series;
    paused.link.conditions().paused_until = Some(Instant::now() + 40 * MINUTE);
    sleep(41 * MINUTE).await;
    assert!(other.bucket.packs.internals().is_closed(old));
    paused.put_result("action", 1).await.unwrap();
    assert_eq!(other.result("action").await.unwrap(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn of_two_overlapping_commits_only_the_later_claim_is_chosen() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    assert_eq!(node.bucket.packs.internals().commit_twice().await.unwrap(), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn the_result_that_was_accepted_last_wins_in_any_order_of_arrival() {
    let world = World::new(1);
    let nodes = [world.start(settings()).await, world.start(settings()).await];
    let now = bbb_sync::wall_clock();
    let put = async |node: usize, action: &str, exit_code, accepted| {
        let mut result = ActionResult { exit_code, ..ActionResult::default() };
        write_time::set(&mut result, accepted);
        nodes[node]
            .results
            .put(Digest::of(Function::Blake3, action.as_bytes()), result)
            .await
            .unwrap();
    };
    let [old, new] = [now - 2 * MINUTE, now - MINUTE];
    put(0, "late", 2, new).await;
    put(1, "late", 1, old).await;
    tokio::join!(put(0, "at once", 2, new), put(1, "at once", 1, old));
    tokio::join!(put(0, "reversed", 1, old), put(1, "reversed", 2, new));
    put(0, "wrong clock", 1, now + 600 * MINUTE).await;
    put(1, "wrong clock", 2, now).await;
    for node in &nodes {
        for action in ["late", "at once", "reversed", "wrong clock"] {
            assert_eq!(node.result(action).await.unwrap(), Some(2), "{action}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_read_the_clock_in_time_says_that_the_bucket_is_slow() {
    let world = World::new(1);
    world.start(settings()).await;
    // A write takes twice as long.
    bbb_sync::lock(&world.conditions).latency = Duration::from_millis(700);
    let error = world.try_start(expiring(DAY)).await.err().unwrap().to_string();
    let cause = "network: the bucket is too slow: two small requests take over 2s";
    assert!(error.ends_with(cause), "{error}");
}
