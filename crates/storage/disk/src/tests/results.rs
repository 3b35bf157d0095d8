//! Results that are replaced while they are read.

use bbb_store::conformance::one_thread;

use super::*;

const ACTION: &[u8] = b"action";

/// A result that is large enough to be read on a blocking thread.
fn result(byte: u8) -> ActionResult {
    ActionResult { stdout_raw: vec![byte; 2 * SMALL_BLOB_BYTES as usize], ..Default::default() }
}

/// Replaces a result after a reader has read its file but before the reader continues. A single
/// blocking thread enforces that order. `spoil` modifies the first result's file. Returns the fill
/// bytes seen by that read and by a later one.
fn replace_while_read(spoil: fn(&Path)) -> [Option<u8>; 2] {
    one_thread::run(async {
        let dir = TempDir::new().unwrap();
        let settings =
            DiskSettings { memory_bytes: 1 << 30, ..DiskSettings::new(dir.path(), 1 << 30) };
        let store = Store::open_with(DiskSettings { scrub_bytes_per_second: 0, ..settings });
        store.until_index_complete().await;
        let action = Digest::of(Function::Sha256, ACTION);
        let results = store.results();
        results.put(action, result(1)).await.unwrap();
        spoil(&store.path(FileKind::Result, action));
        store.disk.results.clear();
        let byte = |found: Result<Option<Arc<ActionResult>>>| {
            found.unwrap().map(|result| result.stdout_raw[0])
        };
        let occupied = one_thread::occupy_thread();
        let mut reading = results.get(action);
        assert!(futures::poll!(&mut reading).is_pending());
        drop(occupied);
        results.put(action, result(2)).await.unwrap();
        [byte(reading.await), byte(results.get(action).await)]
    })
}

#[test]
fn concurrent_read_does_not_cache_a_replaced_result() {
    let [read, later_read] = replace_while_read(|_| {});
    assert_eq!((read, later_read), (Some(1), Some(2)));
}

#[test]
fn replacement_of_a_damaged_result_is_not_dropped() {
    let [read, later_read] = replace_while_read(corrupt_keeping_metadata);
    assert_eq!((read, later_read), (Some(2), Some(2)));
}
