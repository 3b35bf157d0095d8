//! Tests of the background work on stored builds: rows, abandoned builds, expiry and the renewal of
//! blobs. The object store is a folder, whose files can be aged.
//!
//! `script::build(N)` is a start, six events for each of N tests, and a result; one more request
//! ends the stream. Each test gives a row of `tests` and one of `targets`. A build is abandoned
//! after 90 s of silence, so at an age of `HOUR / 30`, and gets those rows after an hour of
//! silence.

use std::{
    fs::File,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function};
use bbb_rows::{AnyRow, BuildStatus};
use object_store::local::LocalFileSystem;
use prost::Message as _;
use tempfile::TempDir;
use tokio::time::sleep;

use super::rig::{HOUR, ID, Node, encoded, keys};
use crate::{Outcome, proto::Event, script};

pub(super) fn folder() -> (TempDir, Arc<LocalFileSystem>) {
    let folder = TempDir::new().unwrap();
    let store = LocalFileSystem::new_with_prefix(&folder).unwrap();
    (folder, Arc::new(store))
}

pub(super) async fn set_age(store: &LocalFileSystem, age: Duration) {
    for key in keys(store).await {
        match File::open(store.path_to_filesystem(&key.into()).unwrap()) {
            // The node's upkeep runs meanwhile, and deletes objects.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            file => file.unwrap().set_modified(SystemTime::now() - age).unwrap(),
        }
    }
}

/// The invocation rows of the next ten minutes, and the number of other rows.
async fn rows(node: &Node) -> (Vec<BuildStatus>, usize) {
    sleep(HOUR / 6).await;
    let rows = std::mem::take(&mut *node.host.rows.lock().unwrap());
    let status =
        |row: &AnyRow| if let AnyRow::Invocation(row) = row { Some(row.status) } else { None };
    let statuses: Vec<_> = rows.iter().filter_map(status).collect();
    let others = rows.len() - statuses.len();
    (statuses, others)
}

#[tokio::test(start_paused = true)]
async fn a_resumed_build_is_recorded_once_and_merged() {
    let (_folder, store) = folder();
    let [first, second] = [(); 2].map(|()| Node::start(&store, None));
    let requests = encoded(script::build(3));
    first.send(&requests[..9]).await;
    assert_eq!(rows(&first).await, (vec![BuildStatus::Running], 0));
    for part in requests[7..].chunks(3) {
        second.send(part).await;
    }
    assert_eq!(rows(&second).await, (vec![BuildStatus::Passed], 6));
    // `e3b0c442` begins the hash of the empty build id.
    let stored =
        ["inv-kept/ID", "inv/ID/e3b0c442-0000000001-0000000021.zst", "inv/ID/summary.json"];
    assert_eq!(keys(&*store).await, stored.map(|key| key.replace("ID", ID)));
    first.send(&requests[15..]).await;
    assert_eq!(rows(&first).await, (vec![], 0));
}

#[tokio::test(start_paused = true)]
async fn the_sweep_closes_a_build_whose_client_and_node_are_gone() {
    let (_folder, store) = folder();
    let gone = Node::start(&store, None);
    gone.send(&encoded(script::build(3))[..7]).await;
    gone.tasks.shut_down(HOUR).await;
    let node = Node::start(&store, None);
    set_age(&store, HOUR / 30).await;
    assert_eq!(rows(&node).await, (vec![BuildStatus::Disconnected], 0));
    set_age(&store, 2 * HOUR).await;
    assert_eq!(rows(&node).await, (vec![], 2));
    assert_eq!(node.build().await.unwrap().outcome, Outcome::Abandoned);
}

#[tokio::test(start_paused = true)]
async fn a_build_that_falls_silent_after_its_result_is_complete() {
    let (_folder, store) = folder();
    let node = Node::start(&store, None);
    let events = script::build(1).map(|event| Event { last_message: false, ..event });
    node.send(&encoded(events)[..8]).await;
    assert!(!node.build().await.unwrap().complete);
    set_age(&store, HOUR / 30).await;
    assert_eq!(rows(&node).await, (vec![BuildStatus::Passed], 2));
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_build_can_still_finish() {
    let (_folder, store) = folder();
    let node = Node::start(&store, None);
    let requests = encoded(script::build(3));
    node.send(&requests[..7]).await;
    set_age(&store, HOUR / 30).await;
    assert_eq!(rows(&node).await, (vec![BuildStatus::Disconnected], 0));
    node.send(&requests[7..]).await;
    assert_eq!(rows(&node).await, (vec![BuildStatus::Passed], 6));
}

#[tokio::test(start_paused = true)]
async fn a_reused_invocation_id_shows_the_latest_build() {
    let (_folder, store) = folder();
    let node = Node::start(&store, None);
    node.send(&encoded(script::build(3))).await;
    assert_eq!(rows(&node).await.1, 6);
    set_age(&store, HOUR).await;
    let again = script::requests(ID, script::build(1)).map(|mut request| {
        request.ordered.as_mut().unwrap().stream.as_mut().unwrap().build_id = "again".into();
        request.encode_to_vec()
    });
    node.send(&again.collect::<Vec<_>>()).await;
    assert_eq!(node.build().await.unwrap().tests.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn test_logs_are_renewed_until_the_build_expires() {
    let (_folder, store) = folder();
    let node = Node::start(&store, None);
    node.send(&encoded(script::build(1))).await;
    sleep(HOUR).await;
    set_age(&store, 23 * HOUR).await;
    sleep(HOUR).await;
    assert_eq!(*node.host.renewed.lock().unwrap(), [Digest::of(Function::Sha256, b"0\n"); 2]);
    assert!(node.build().await.is_some());
    set_age(&store, 25 * HOUR).await;
    sleep(HOUR).await;
    assert_eq!((node.build().await, keys(&*store).await), (None, vec![]));
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_build_leaves_the_store_and_all_caches() {
    let (_folder, store) = folder();
    let node = Node::start(&store, None);
    node.send(&encoded(script::build(1))).await;
    assert!(node.build().await.is_some());
    Node::start(&store, None).builds.forget(ID).await.unwrap();
    assert_eq!((node.build().await, keys(&*store).await), (None, vec![]));
}

#[tokio::test(start_paused = true)]
async fn records_each_test_of_a_build_whose_model_is_full() {
    const TESTS: usize = 9000;
    let node = Node::start(&Arc::new(object_store::memory::InMemory::new()), None);
    node.send(&encoded(script::build(TESTS as _))).await;
    sleep(HOUR).await;
    assert!(
        node.build().await.unwrap().tests.iter().flat_map(|test| &test.attempts).count() < TESTS
    );
    let rows = node.host.rows.lock().unwrap();
    let count = |is_wanted: fn(&AnyRow) -> bool| rows.iter().filter(|row| is_wanted(row)).count();
    assert_eq!(count(|row| matches!(row, AnyRow::Test(it) if !it.log.is_empty())), TESTS);
    assert_eq!(count(|row| matches!(row, AnyRow::Target(it) if !it.kind.is_empty())), TESTS);
    assert_eq!(
        count(
            |row| matches!(row, AnyRow::Invocation(it) if it.tests == TESTS as u64 && it.exit_code.is_some())
        ),
        1
    );
}
