//! A lowered limit, and the folders of instances that are no longer used.

use std::assert_matches;

use super::*;
use crate::index::BLOCK_BYTES;

#[tokio::test(flavor = "multi_thread")]
async fn writes_do_not_wait_for_the_excess_over_a_lowered_limit() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    for _ in 0..200 {
        store.put(100).await;
    }
    store.until_index_complete().await;
    store.close().await;

    // Without background eviction, every eviction is one that a write waited for.
    let limit_bytes = 20 * BLOCK_BYTES;
    let store = Store::open_to_be_filled(dir.path(), limit_bytes);
    // The store holds 200 blocks, far above its limit. Each write of one block evicts two, so 50
    // writes leave 150.
    for written in 1..=50 {
        let digest = store.put(100).await;
        assert!(store.is_readable(digest).await);
        assert_eq!(store.disk.stats().evictions, 2 * written);
    }
    assert_eq!(store.disk.stats().taken_bytes, 150 * BLOCK_BYTES);

    store.group.spawn("evict", Arc::clone(&store.disk).evict_in_background(store.group.stop()));
    until(|| store.disk.stats().taken_bytes <= limit_bytes).await;
    let _all = store.disk.reserve(limit_bytes).await.unwrap();
    assert_matches!(store.disk.reserve(1).await, Err(Error::Full { .. }));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_leaves_no_folder_or_name_after_its_last_entry() {
    let dir = TempDir::new().unwrap();
    let folders = |top| fs::read_dir(dir.path().join(top)).map_or(0, Iterator::count);
    let store = Store::open_to_be_filled(dir.path(), 20 * BLOCK_BYTES);
    store.until_index_complete().await;
    let digest = Digest::of(Function::Sha256, b"x");
    for number in 0..10 {
        let name = format!("branch/{number}").parse().unwrap();
        store.disk.cas(&name).put(digest, b"x".to_vec().into()).await.unwrap();
        store.disk.action_cache(&name).put(digest, ActionResult::default()).await.unwrap();
    }
    assert_eq!((folders("cas"), folders("ac")), (10, 10));
    // A blob as large as the store evicts every other entry.
    store.put(20 * BLOCK_BYTES as usize).await;
    assert_eq!((folders("cas"), folders("ac")), (1, 0));
    store.close().await;

    fs::create_dir_all(dir.path().join("cas/left/sha256/00")).unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    until(|| folders("cas") == 1).await;
    assert!(!store.disk.instance_folders.all().iter().any(|name| name.starts_with("branch")));
}
