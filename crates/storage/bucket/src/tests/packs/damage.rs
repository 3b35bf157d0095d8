//! Damaged packs and indexes, for readers and for `bucket check`.

use std::assert_matches;
use std::slice::from_ref;

use bbb_store::Error;
use object_store::ObjectStoreExt as _;
use tokio::time::sleep;

use super::rig::*;

#[tokio::test(start_paused = true)]
async fn a_damaged_blob_fails_once_and_is_then_missing_on_all_nodes() {
    let world = World::new(1);
    let [node, other] = [world.start(settings()).await, world.start(settings()).await];
    let all = [Blob::random(100), Blob::random(5 << 20), Blob::random(100)];
    node.put_all(&all).await;
    for blob in &all[..2] {
        world.damage("v2/packs", &blob.bytes[blob.bytes.len() - 50..]).await;
        assert_matches!(node.read(blob).await, Err(Error::Unavailable { .. }));
        assert_matches!(other.read(blob).await, Err(Error::Missing(_)));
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
    node.checkpoint().await;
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
