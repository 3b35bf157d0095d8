//! Tests that several runs of Bazel with one invocation id each keep their own events and rows.

use std::sync::Arc;

use bbb_rows::{AnyRow, BuildStatus, InvocationAttemptId};
use futures::TryStreamExt as _;
use object_store::memory::InMemory;
use prost::Message as _;
use tokio::time::sleep;

use super::{
    maintenance::{folder, set_age},
    rig::{HOUR, ID, Node},
};
use crate::{proto::event::Payload, script};

/// The stream of a passing run with this start time and number of tests.
fn run(start_ms: u64, build_id: &str, tests: usize) -> Vec<Vec<u8>> {
    let events = script::build(tests).map(|mut event| {
        if let Some(Payload::Started(started)) = &mut event.payload {
            started.start_ms = start_ms;
        }
        event
    });
    let requests = script::requests(ID, events).map(|mut request| {
        request.ordered.as_mut().unwrap().stream.as_mut().unwrap().build_id = build_id.into();
        request.encode_to_vec()
    });
    requests.collect()
}

/// The log of a run, from its model and from the store.
async fn log(node: &Node, start_ms: Option<u64>) -> String {
    let id = InvocationAttemptId { invocation: ID, start_ms }.to_string();
    let stored: Vec<_> = node.builds.full_log(&id).await.unwrap().try_collect().await.unwrap();
    let build = node.builds.get(&id).await.unwrap().unwrap();
    assert_eq!(build.log.head.as_bytes(), stored.concat());
    build.log.head.clone()
}

#[tokio::test(start_paused = true)]
async fn each_run_keeps_its_events_when_it_is_resumed_or_sent_again() {
    for build_ids in [["job", "job", "job"], ["a", "b", "a"]] {
        let store = Arc::new(InMemory::new());
        let nodes = [(); 2].map(|()| Node::start(&store, None));
        for (build_id, (start_ms, tests)) in build_ids.into_iter().zip([(1, 3), (2, 1), (3, 2)]) {
            let requests = run(start_ms, build_id, tests);
            nodes[0].send(&requests[..4]).await;
            nodes[1].send(&requests[..6]).await;
            nodes[0].send(&requests[5..]).await;
            assert_eq!(nodes[1].build().await.unwrap().tests.len(), tests);
        }
        // Each test prints its number. Without a start time, the id means the latest run.
        assert_eq!(log(&nodes[1], None).await, "0\n1\n");
        assert_eq!(log(&nodes[1], Some(1)).await, "0\n1\n2\n");
        assert_eq!(log(&nodes[1], Some(2)).await, "0\n");
        let unknown = InvocationAttemptId { invocation: ID, start_ms: Some(4) }.to_string();
        assert_eq!(nodes[1].builds.get(&unknown).await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_killed_run_gets_its_rows_once_although_another_has_taken_its_id() {
    let (_folder, store) = folder();
    let node = Node::start(&store, None);
    node.send(&run(1, "job", 3)[..7]).await;
    node.send(&run(2, "job", 2)).await;
    assert!(node.build().await.unwrap().complete);
    for age in [HOUR / 30, 2 * HOUR, 3 * HOUR] {
        set_age(&store, age).await;
        sleep(HOUR / 6).await;
    }
    let rows = node.host.rows.lock().unwrap().clone();
    let rows = rows.iter().filter_map(|row| match row {
        AnyRow::Invocation(row) => Some((row.started.0 / 1000, Some(row.status))),
        AnyRow::Test(row) => Some((row.build_started.0 / 1000, None)),
        _ => None,
    });
    let [passed, disconnected] = [BuildStatus::Passed, BuildStatus::Disconnected].map(Some);
    let mut rows: Vec<_> = rows.collect();
    rows.sort();
    // The run's start, and the status of an invocation row or `None` for a test row. Run 1 got
    // through one test.
    assert_eq!(rows, [(1, None), (1, disconnected), (2, None), (2, None), (2, passed)]);
}

#[tokio::test(start_paused = true)]
async fn a_running_build_outlives_the_expired_one_whose_id_it_has() {
    let (_folder, store) = folder();
    let node = Node::start(&store, None);
    node.send(&run(1, "job", 3)).await;
    set_age(&store, 2 * HOUR).await;
    sleep(HOUR / 2).await;
    set_age(&store, 25 * HOUR).await;
    node.send(&run(2, "job", 2)[..7]).await;
    sleep(HOUR).await;
    assert_eq!(log(&node, Some(2)).await, "0\n");
}
