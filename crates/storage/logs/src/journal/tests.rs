//! Tests of the journal of live logs and of its stores.

use std::{sync::Arc, time::Duration};

use bbb_bucket::{Bucket, BucketSettings, ObjectClients};
use bbb_disk::{Disk, DiskSettings};
use bbb_lifecycle::TaskGroup;
use bbb_reapi::{Channel, LogHost, LogId};
use bytes::Bytes;
use futures::StreamExt as _;
use object_store::memory::InMemory;

use super::*;

fn log(number: u128) -> LogId {
    LogId { host: LogHost(7), number, channel: Channel::Stdout }
}

/// The name of an entry that node `host` wrote at `at_ms`, with data of the log `number`.
fn entry(host: u64, at_ms: u64, number: u128) -> EntryName {
    let mut filter = LogBloomFilter::default();
    filter.add(log(number));
    EntryName { host: LogHost(host), at_ms, incarnation: 0xabcd, filter }
}

/// Checks the `JournalStore` contract.
async fn conforms(store: Arc<dyn JournalStore>) {
    let host = LogHost(7);
    assert_eq!(store.list(host, 0).await.unwrap(), []);
    assert_eq!(store.read(&entry(7, 1, 1)).await.unwrap(), None);
    store.remove(&[entry(7, 1, 1)]).await.unwrap();
    // Written out of order.
    let entries = [entry(7, 2000, 2), entry(7, 1000, 1), entry(7, 3000, 3)];
    for (at, name) in entries.iter().enumerate() {
        store.write(name, vec![at as u8; 100 << at].into()).await.unwrap();
    }
    store.write(&entry(8, 1500, 1), Bytes::from_static(b"another node's")).await.unwrap();
    let listed = store.list(host, 0).await.unwrap();
    assert_eq!(listed, [entries[1], entries[0], entries[2]]);
    assert_eq!(store.list(host, 2000).await.unwrap(), [entries[0], entries[2]]);
    for (at, name) in entries.iter().enumerate() {
        assert_eq!(store.read(name).await.unwrap().unwrap(), vec![at as u8; 100 << at]);
    }
    store.remove(&entries[..2]).await.unwrap();
    assert_eq!(store.list(host, 0).await.unwrap(), [entries[2]]);
    assert_eq!(store.read(&entries[0]).await.unwrap(), None);
    assert_eq!(store.list(LogHost(8), 0).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_bucket_conforms() {
    let objects = ObjectClients::basic(Arc::new(InMemory::new()));
    let settings = BucketSettings::new("s3://builds/prefix".parse().unwrap());
    let bucket = Bucket::open_over(objects, settings, &TaskGroup::new("test")).await.unwrap();
    conforms(bucket.log_journals()).await;
}

#[tokio::test]
async fn a_bucket_that_is_a_folder_conforms() {
    let folder = tempfile::tempdir().unwrap();
    let location = format!("file://{}", folder.path().display());
    let tasks = TaskGroup::new("test");
    let settings = BucketSettings::new(location.parse().unwrap());
    conforms(Bucket::open(settings, &tasks).await.unwrap().log_journals()).await;
}

#[tokio::test]
async fn folder_conforms_and_counts_against_the_cache_size() {
    let folder = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new("test");
    let disk = DiskSettings::new(folder.path().join("store"), 1 << 20);
    let disk = Disk::open(disk, &tasks).unwrap();
    let start = |tasks: &TaskGroup| {
        let journals = folder.path().join("journal");
        JournalFolder::start(journals, disk.external_entries(), tasks).unwrap()
    };
    let journals = start(&tasks);
    conforms(Arc::clone(&journals) as _).await;
    // `conforms` leaves one entry each of the hosts 7 and 8.
    assert_eq!(disk.stats().externals, 2);
    // New entries evict the oldest.
    for at_ms in 0..20 {
        journals.write(&entry(7, 5000 + at_ms, 1), vec![0; 100 << 10].into()).await.unwrap();
    }
    assert!(disk.stats().taken_bytes <= 1 << 20);
    let left = journals.list(LogHost(7), 0).await.unwrap();
    // At most 10 entries of 100 KiB fit in 1 MiB. The newest is that of 5000 + 19 ms.
    assert!((5..=10).contains(&left.len()) && left.last().unwrap().at_ms == 5019, "{left:?}");
    drop(journals);
    assert_eq!(disk.stats().externals, 0);

    let tasks = TaskGroup::new("next life");
    let journals = start(&tasks);
    // Every entry on disk is either counted or evicted.
    let counted = async {
        while disk.stats().externals == 0
            || disk.stats().externals != journals.list(LogHost(7), 0).await.unwrap().len() as u64
        {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), counted).await.unwrap();
    let again = journals.list(LogHost(7), 0).await.unwrap();
    assert!(left.ends_with(&again), "{again:?}");
}

#[tokio::test]
async fn empty_directories_are_removed_before_the_first_write_can_begin() {
    let folder = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new("test");
    let disk = Disk::open(DiskSettings::new(folder.path().join("store"), 1 << 20), &tasks).unwrap();
    let journals = folder.path().join("journal");
    let empty = journals.join(EntryName::folder(LogHost(7)));
    std::fs::create_dir_all(&empty).unwrap();
    // No task has run yet, because this runtime has one thread.
    JournalFolder::start(journals, disk.external_entries(), &tasks).unwrap();
    assert!(!empty.exists());
}

#[test]
fn entry_names_parse_only_in_canonical_form() {
    let name = entry(7, 0x0123_4567_89ab, 0x1234);
    let file = name.file();
    assert_eq!(EntryName::parse(name.host, &file), Some(name));
    assert_eq!(name.to_string(), format!("{:016x}/{file}", 7));
    for bad in
        ["", "-", &file[1..], &file[..file.len() - 1], &format!("{file}0"), &file.to_uppercase()]
    {
        assert_eq!(EntryName::parse(name.host, bad), None, "{bad}");
    }
    assert!(EntryName::since(0x0123_4567_89ab).as_str() < file.as_str());
}

#[test]
fn filter_has_no_false_negatives_and_few_false_positives() {
    // Spreads consecutive numbers over 96 bits, like the random part of real log numbers.
    let number = |n: u128| n.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835) >> 32;
    let mut filter = LogBloomFilter::default();
    (0..16).for_each(|n| filter.add(log(number(n))));
    assert!((0..16).all(|n| filter.may_have(log(number(n)))));
    let wrong = (16..10_016).filter(|n| filter.may_have(log(number(*n)))).count();
    assert!(wrong < 300, "{wrong} of 10,000");
}

#[test]
fn entries_round_trip_and_corruption_is_detected() {
    use entry::{LogSegment, decode, encode};
    let part = |instance: &str, offset, bytes: &'static [u8]| {
        let log = bbb_reapi::LogResource { instance: instance.parse().unwrap(), id: log(9) };
        LogSegment { log, offset, bytes: Bytes::from_static(bytes) }
    };
    let parts = [part("", 0, b"one"), part("a/b", 1 << 40, b"two")];
    let name = entry(7, 1, 9);
    let bytes = encode(&name, &parts).unwrap();
    assert_eq!(decode(&name, &bytes).unwrap(), parts);
    assert!(decode(&entry(7, 2, 9), &bytes).is_err(), "another one's name");
    for at in 0..bytes.len() {
        let mut damaged = bytes.to_vec();
        damaged[at] ^= 1;
        assert!(decode(&name, &damaged).is_err(), "{at}");
        assert!(decode(&name, &bytes[..at]).is_err(), "{at}");
    }
}

#[tokio::test]
async fn slow_readers_do_not_block_others() {
    const READERS: usize = 20;
    let folder = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new("test");
    let disk = DiskSettings::new(folder.path().join("store"), 1 << 20);
    let disk = Disk::open(disk, &tasks).unwrap();
    let journals =
        JournalFolder::start(folder.path().join("journal"), disk.external_entries(), &tasks)
            .unwrap();
    let log = bbb_reapi::LogResource { instance: "".parse().unwrap(), id: log(9) };
    for at in 0..3 {
        let name = entry(7, 1000 + at, 9);
        let bytes = Bytes::from_static(b"abc");
        let part = entry::LogSegment { log: log.clone(), offset: 3 * at, bytes };
        journals.write(&name, entry::encode(&name, &[part]).unwrap()).await.unwrap();
    }
    let journal = Arc::new(Journal::new(LogHost(7), journals));
    let reading = async {
        let mut slow = Vec::new();
        for _ in 0..READERS {
            let mut reader = journal.read(&log, 0).await.unwrap();
            assert_eq!(reader.next().await.unwrap().unwrap(), "abc");
            slow.push(reader);
        }
        for mut reader in slow {
            assert_eq!(reader.next().await.unwrap().unwrap(), "abc");
        }
    };
    tokio::time::timeout(Duration::from_secs(20), reading).await.expect("each has its turn");
}
