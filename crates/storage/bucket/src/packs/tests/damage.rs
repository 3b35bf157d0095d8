//! Damaged packs and indexes, for readers and for `bucket check`.

use std::slice::from_ref;

use bbb_store::Error;
use object_store::ObjectStoreExt as _;
use tokio::time::sleep;

use super::rig::*;
use crate::packs::merge::checkpoint;

#[tokio::test(start_paused = true)]
async fn a_damaged_blob_fails_once_and_is_then_missing_on_all_nodes() {
    let world = World::new(1);
    let [node, other] = [world.start(settings()).await, world.start(settings()).await];
    let all = [Blob::random(100), Blob::random(5 << 20), Blob::random(100)];
    node.put_all(&all).await;
    for blob in &all[..2] {
        world.damage("v2/packs", &blob.bytes[blob.bytes.len() - 50..]).await;
        assert!(matches!(node.read(blob).await, Err(Error::Unavailable { .. })));
        assert!(matches!(other.read(blob).await, Err(Error::Missing(_))));
    }
    node.read(&all[2]).await.unwrap();
    let (requests, _) = other.cost(other.put_all(&all)).await;
    assert!(requests.bytes_out < 3 << 20, "only the damaged chunk is written again");
    node.read_all(&all).await;
    assert_eq!(world.check(false).await.problems, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_new_node_reads_on_after_a_damaged_table() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let all = blobs(2, 100);
    node.put_all(&all[..1]).await;
    world.damage("v2/packs", b"bbbpack2").await;
    node.put_all(&all[1..]).await;
    let new = world.start(settings()).await;
    assert_eq!((new.missing(&all[..1]).await, new.missing(&all[1..]).await), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn check_names_the_damage_and_repair_removes_it() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let [whole, damaged, lost] = [(); 3].map(|()| Blob::random(100));
    let large = Blob::random(5 << 20);
    node.put_all(from_ref(&lost)).await;
    let lost_pack = world.list("v2/packs").await.remove(0).location;
    node.put_all(&[whole.clone(), damaged.clone(), large.clone()]).await;
    checkpoint(&node.bucket.packs.items.index).await.unwrap().unwrap();
    sleep(3 * MINUTE).await;
    let report = world.check(false).await;
    assert!(
        report.problems.is_empty() && report.entries > 5 && report.bytes > 5 << 20,
        "{report:?}"
    );

    world.server.delete(&lost_pack).await.unwrap();
    let damaged_pack = world.damage("v2/packs", &damaged.bytes).await;
    world.damage("v2/packs", &large.bytes[..50]).await;
    let problems = world.check(true).await.problems.join("\n");
    assert_eq!(problems.lines().count(), 4, "{problems}");
    for part in [
        &format!("{lost_pack} is missing"),
        "the blob of 100 bytes",
        damaged_pack.as_ref(),
        "lacks a chunk",
    ] {
        assert!(problems.contains(part), "{part} is not in {problems}");
    }
    sleep(3 * MINUTE).await;
    assert_eq!(node.missing(&[damaged, lost, large]).await, 3);
    node.read(&whole).await.unwrap();
    assert_eq!(world.check(false).await.problems, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn repair_rebuilds_a_lost_index_while_a_node_runs() {
    for folder in ["v2/index", "v2/state"] {
        let world = World::new(1);
        let node = world.start(settings()).await;
        let all = blobs(50, 100);
        node.put_all(&all).await;
        node.put_result("action", 1).await.unwrap();
        node.put_result("action", 2).await.unwrap();
        checkpoint(&node.bucket.packs.items.index).await.unwrap().unwrap();
        for meta in world.list(folder).await {
            world.server.delete(&meta.location).await.unwrap();
        }
        let error = match world.try_start(settings()).await {
            Ok(new) => bbb_sync::with_causes(&new.result("action").await.unwrap_err()),
            Err(error) => error.to_string(),
        };
        assert!(error.contains("bucket check --repair"), "{error}");
        let report = world.check(true).await;
        assert!(report.is_repaired && report.problem_count == 1, "{report:?}");
        sleep(3 * MINUTE).await;
        node.put_result("later", 3).await.unwrap();
        for node in [node, world.start(settings()).await] {
            node.read_all(&all).await;
            assert_eq!(
                [node.result("action").await.unwrap(), node.result("later").await.unwrap()],
                [Some(2), Some(3)]
            );
        }
    }
}
