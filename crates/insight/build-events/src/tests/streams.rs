//! Tests of acknowledgements, resumed streams, limits and the spool. The *spool* is a local folder
//! that takes events while the bucket is unreachable. A *chunk* is a stored object of consecutive
//! events.

use std::{assert_matches, sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use object_store::{
    ObjectStoreExt as _,
    memory::InMemory,
    throttle::{ThrottleConfig, ThrottledStore},
};
use proptest::prelude::*;
use tokio::time::{Instant, sleep};

use super::rig::{HOUR, ID, Node, encoded, keys, numbers};
use crate::{
    Backlog, MessagePiece, Outcome, Spool, StreamError, TargetStatus, TestStatus,
    proto::event::Payload, script,
};

fn memory() -> Arc<InMemory> {
    Arc::new(InMemory::new())
}

fn slow_store(wait_put_per_call: Duration) -> Arc<ThrottledStore<InMemory>> {
    let config = ThrottleConfig { wait_put_per_call, ..ThrottleConfig::default() };
    Arc::new(ThrottledStore::new(InMemory::new(), config))
}

/// Sends parts of a stream of 27 requests, then whatever they left out. A part is a node, a start
/// and a length.
async fn check_parts(parts: Vec<(usize, usize, usize)>) {
    let requests = encoded(script::build(4));
    let reference = Node::start(&memory(), None);
    reference.send(&requests).await;
    let store = memory();
    let nodes = [(); 3].map(|()| Node::start(&store, None));
    let mut unsent: Vec<_> = (0..requests.len()).collect();
    for (node, start, length) in parts {
        let part = start..requests.len().min(start + length);
        unsent.retain(|index| !part.contains(index));
        let expected: Vec<_> = part.clone().map(|index| index as u64 + 1).collect();
        assert_eq!(nodes[node].send(&requests[part]).await, expected);
        nodes[(node + 1) % 3].build().await;
    }
    let rest: Vec<_> = unsent.iter().map(|&index| requests[index].clone()).collect();
    assert_eq!(nodes[0].send(&rest).await.len(), rest.len());
    for node in &nodes {
        assert_eq!(node.build().await, reference.build().await);
    }
    let log: Vec<_> = nodes[0].builds.full_log(ID).await.unwrap().try_collect().await.unwrap();
    assert_eq!(log.concat(), b"0\n1\n2\n3\n");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_cut_repeat_or_move_folds_to_the_same_model(
        parts in prop::collection::vec((0..3_usize, 0..27_usize, 1..12_usize), 0..10),
    ) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(check_parts(parts));
    }
}

#[tokio::test(start_paused = true)]
async fn another_node_shows_whatever_was_acknowledged() {
    let store = slow_store(Duration::from_secs(2));
    let node = Node::start(&store, None);
    let mut acks = node.open(&encoded(script::build(1))[..3]);
    assert_eq!(numbers(acks.next().await.unwrap().unwrap()), [1, 2, 3]);
    let build = Node::start(&store, None).builds.get(" 0A-1B ").await.unwrap().unwrap();
    assert_eq!((build.outcome, &*build.log.head), (Outcome::Running, "0\n"));
    sleep(Duration::from_secs(40)).await;
    assert!(keys(&*store).await.contains(&format!("inv/{ID}/alive")));
}

#[tokio::test(start_paused = true)]
async fn a_log_download_continues_when_its_chunks_are_merged() {
    let store = memory();
    let node = Node::start(&store, None);
    let requests = encoded(script::build(4));
    for part in requests[..24].chunks(1) {
        node.send(part).await;
    }
    let mut log = node.builds.full_log(ID).await.unwrap();
    let mut parts: Vec<_> = log.by_ref().take(3).try_collect().await.unwrap();
    node.send(&requests[24..]).await;
    sleep(Duration::from_secs(1)).await;
    // The merged chunk, the summary, and the marker that lists the build as retained.
    assert_eq!(keys(&*store).await.len(), 3);
    parts.extend(log.try_collect::<Vec<_>>().await.unwrap());
    assert_eq!(parts.concat(), b"0\n1\n2\n3\n");
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_stream_is_acknowledged_without_delay() {
    let started = Instant::now();
    let acks = Node::start(&memory(), None).open(&encoded(script::build(0))).next().await;
    assert_eq!(
        (numbers(acks.unwrap().unwrap()), started.elapsed()),
        (vec![1, 2, 3], Duration::ZERO)
    );
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_stores_what_it_has_and_asks_for_a_retry() {
    let node = Node::start(&memory(), None);
    let mut acks = node.open(&encoded(script::build(1))[..2]);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(node.tasks.shut_down(Duration::from_millis(1)).await, 0);
    assert_eq!(numbers(acks.next().await.unwrap().unwrap()), [1, 2]);
    assert_eq!(acks.next().await.unwrap().unwrap_err(), StreamError::Stopping);
}

#[tokio::test(start_paused = true)]
async fn a_malformed_event_is_acknowledged_and_counted() {
    let node = Node::start(&memory(), None);
    let mut requests = encoded(script::build(1));
    requests[2].pop();
    assert_eq!(node.send(&requests).await.len(), requests.len());
    let build = node.build().await.unwrap();
    assert_eq!((build.outcome, build.omitted.malformed_events), (Outcome::Passed, 1));
    assert_eq!(node.ingest.stats().malformed_events, 1);
    let unnumbered = node.open(&[Vec::new()]).next().await.unwrap();
    assert_matches!(unnumbered, Err(StreamError::Invalid(_)));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_chunk_costs_only_its_events() {
    let store = memory();
    let requests = encoded(script::build(1));
    let node = Node::start(&store, None);
    node.send(&requests[..3]).await;
    store.put(&keys(&*store).await.pop().unwrap().into(), "damage".into()).await.unwrap();
    node.send(&requests[3..]).await;
    let build = node.build().await.unwrap();
    assert_eq!((build.outcome, build.omitted.missing_events), (Outcome::Passed, 3));
}

#[tokio::test(start_paused = true)]
async fn an_id_cannot_name_other_objects() {
    let store = memory();
    let node = Node::start(&store, None);
    node.send(&script::encoded("../a/b", script::build(0))).await;
    for id in ["", "..", "/"] {
        node.builds.forget(id).await.unwrap();
    }
    assert_eq!(node.builds.get("../a/b").await.unwrap().unwrap().id, "../a/b");
    assert!(keys(&*store).await.iter().all(|key| !key.contains("a/b")));
}

#[test]
fn a_full_model_still_takes_failures_and_the_result() {
    let mut events: Vec<_> = script::build(1000).collect();
    events.splice(events.len() - 1..events.len() - 1, script::test(1000, false));
    events.sort_by_key(|event| !matches!(event.payload, Some(Payload::Configured(_))));
    let build = script::fold(encoded(events).iter().map(Vec::as_slice), usize::MAX);
    assert!(build.tests.len() < 1000 && build.omitted.oversize_events > 0);
    let tests = build.test_counts();
    assert_eq!((tests.total, tests.passed, tests.failed), (1001, 1000, 1));
    assert_eq!(build.target_counts().passed, 1001);
    assert!(build.targets.iter().all(|target| target.status == TargetStatus::Built));
    let last = build.tests.last().unwrap();
    assert_eq!((last.status, last.attempts.len()), (TestStatus::Failed, 1));
    assert_eq!(build.exit_code, Some(0));
}

#[tokio::test(start_paused = true)]
async fn stalled_clients_do_not_hold_up_busy_streams() {
    let node = Node::start(&memory(), None);
    let requests = encoded(vec![script::progress(&"a".repeat(200_000)); 2]);
    let stalled = [(); 2].map(|()| {
        let piece =
            MessagePiece { bytes: requests[0][..190_000].to_vec().into(), ends_message: false };
        node.ingest.receive(None, stream::iter([Ok(piece)]).chain(stream::pending()).boxed())
    });
    let started = Instant::now();
    for acks in join_all((0..4).map(|_| node.send(&requests))).await {
        assert_eq!(acks, [1, 2, 3]);
    }
    assert!(started.elapsed() < Duration::from_secs(5));
    for mut responses in stalled {
        assert_eq!(responses.next().await.unwrap().unwrap_err(), StreamError::Interrupted);
    }
}

#[tokio::test(start_paused = true)]
async fn events_outlast_a_silent_bucket_and_a_restart_in_the_spool() {
    let store = slow_store(HOUR);
    let spool = Spool { objects: memory(), max_bytes: 1 << 20 };
    let node = Node::start(&store, Some(spool.clone()));
    let started = Instant::now();
    for part in encoded(script::build(2)).chunks(4) {
        assert_eq!(node.send(part).await.len(), part.len());
    }
    assert_eq!(started.elapsed().as_secs(), 3, "only the first write waits");
    let build = node.build().await.unwrap();
    assert!(build.complete && node.builds.backlog().spooled_bytes > 0);
    node.tasks.shut_down(HOUR).await;

    let node = Node::start(&store, Some(spool));
    sleep(Duration::from_secs(60)).await;
    assert!(keys(&*store).await.is_empty() && node.builds.backlog().spooled_bytes > 0);
    store.config_mut(|config| config.wait_put_per_call = Duration::ZERO);
    sleep(Duration::from_secs(30)).await;
    assert_eq!(node.builds.backlog(), Backlog::default());
    assert_eq!(Node::start(&store, None).build().await, Some(build));
}

#[tokio::test(start_paused = true)]
async fn a_running_build_keeps_its_page_when_the_bucket_falls_silent() {
    let store = slow_store(Duration::ZERO);
    let node = Node::start(&store, Some(Spool { objects: memory(), max_bytes: 1 << 20 }));
    let requests = encoded(script::build(2));
    let mut acks = node.open(&requests[..3]);
    acks.next().await.unwrap().unwrap();
    let before = node.build().await.unwrap();
    store.config_mut(|config| {
        config.wait_put_per_call = HOUR;
        config.wait_list_per_call = HOUR;
    });
    sleep(Duration::from_secs(60)).await;
    assert_eq!(node.build().await, Some(before));
}

#[tokio::test(start_paused = true)]
async fn a_full_spool_drops_events_and_counts_them() {
    // A spooled file counts for at least 4096 bytes, so the build's marker fits and its chunk does
    // not.
    let node = Node::start(&slow_store(HOUR), Some(Spool { objects: memory(), max_bytes: 5000 }));
    assert_eq!(node.send(&encoded(script::build(0))).await, [1, 2, 3]);
    assert_eq!(node.builds.backlog().dropped_events, 3);
}
