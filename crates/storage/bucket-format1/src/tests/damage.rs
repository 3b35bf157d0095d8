//! Damaged objects are never served. The first read detects the damage, and later reads report a
//! miss.

use std::assert_matches;

use bbb_store::{ActionResult, Encoding};
use futures::TryStreamExt as _;
use object_store::ObjectStore as _;

use super::*;

impl Rig {
    async fn edit(&self, kind: ObjectKind, digest: Digest, edit: impl FnOnce(&mut Vec<u8>)) {
        let key = self.key(kind, digest);
        let mut object = self.memory.get(&key).await.unwrap().bytes().await.unwrap().to_vec();
        edit(&mut object);
        self.memory.put(&key, object.into()).await.unwrap();
    }

    async fn quarantined(&self) -> usize {
        let quarantine = self.reader.keys.meta("quarantine");
        self.memory.list(Some(&quarantine)).try_collect::<Vec<_>>().await.unwrap().len()
    }

    async fn assert_damage_is_found(&self, digest: Digest, wanted: ReadOptions, what: &str) {
        let first = self.read(digest, wanted).await;
        assert_matches!(first, Err(Error::Unavailable { .. }), "{what}: {first:?}");
        let second = self.read(digest, wanted).await;
        assert_matches!(second, Err(Error::Missing(_)), "{what}: {second:?}");
        assert_eq!((self.damaged(), self.quarantined().await), (1, 1), "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_blobs_are_quarantined() {
    // The blob's length and the position of the damaged byte, which counts from the object's end if
    // it is negative.
    for (len, at) in [
        (1000, 0),
        (1000, 13),
        (1000, 100),
        (1000, -1),
        (3 * MIB, 500_000),
        (5 * MIB, 100),
        (5 * MIB, 1_500_000),
        (5 * MIB, -1),
        (5 * MIB, -30),
        (5 * MIB, -300_isize),
    ] {
        for form in [FRAME_PER_CHUNK, PLAIN] {
            for wanted in [ReadOptions::ALL, ReadOptions::ALL_ZSTD] {
                let rig = Rig::new();
                let (digest, _) = rig.add(len, form).await;
                let flip = |object: &mut Vec<u8>| {
                    let at = at.rem_euclid(object.len() as isize);
                    object[at as usize] ^= 0x10;
                };
                rig.edit(ObjectKind::Blob, digest, flip).await;
                let what = format!("byte {at} of {len}, {form:?}, {wanted:?}");
                rig.assert_damage_is_found(digest, wanted, &what).await;
            }
        }
    }
}

#[tokio::test]
async fn damage_in_one_chunk_does_not_harm_the_others() {
    let rig = Rig::new();
    let (digest, bytes) = rig.add(20 * MIB, PLAIN).await;
    rig.edit(ObjectKind::Blob, digest, |object| object[10 * MIB] ^= 1).await;
    let good = rig.read(digest, ReadOptions::part(0, Some(8 << 20))).await.unwrap();
    assert!(good == bytes[..8 * MIB]);
    let bad = rig.read(digest, ReadOptions::part(9 << 20, Some(2 << 20))).await;
    assert_matches!(bad, Err(Error::Unavailable { .. }));
}

#[tokio::test]
async fn damaged_results_are_quarantined() {
    let rig = Rig::new();
    let (kind, action) = (ObjectKind::Result, Digest::of(Function::Sha256, b"action"));
    let (key, instance) = (rig.key(kind, action), InstanceName::default());
    let result = ActionResult { exit_code: 7, ..ActionResult::default() };
    let object = samples::record_object(&key, &result, Encoding::Identity).unwrap();
    rig.memory.put(&key, object.into()).await.unwrap();
    let get = || rig.reader.get_record(kind, &instance, action);
    assert_eq!(*get().await.unwrap().unwrap(), result);
    rig.edit(kind, action, |object| object[40] ^= 1).await;
    let first = get().await;
    assert_matches!(first, Err(Error::Unavailable { .. }));
    assert!(get().await.unwrap().is_none());
    assert_eq!((rig.damaged(), rig.quarantined().await), (1, 1));
}

#[tokio::test]
async fn truncated_or_swapped_objects_count_as_damaged() {
    for (len, cut_len) in [(1000, 0), (1000, 10), (1000, 20), (9 * MIB, 0), (9 * MIB, 5 * MIB)] {
        let rig = Rig::new();
        let (digest, _) = rig.add(len, PLAIN).await;
        rig.edit(ObjectKind::Blob, digest, |object| object.truncate(cut_len)).await;
        let what = format!("{len} cut to {cut_len}");
        rig.assert_damage_is_found(digest, ReadOptions::ALL, &what).await;
    }
    for len in [1000, 9 * MIB] {
        let rig = Rig::new();
        let (one, other) = (rig.add(len, PLAIN).await.0, rig.add(len, PLAIN).await.0);
        let [from, to] = [one, other].map(|digest| rig.key(ObjectKind::Blob, digest));
        rig.memory.copy(&from, &to).await.unwrap();
        rig.assert_damage_is_found(other, ReadOptions::ALL, &format!("{len} swapped")).await;
    }
}

#[tokio::test]
async fn object_that_has_lost_its_body_counts_as_missing_after_a_read() {
    for (len, lost) in [(1000, 0..1), (5 * MIB, 4 << 20..u64::MAX), (5 * MIB, 100..101)] {
        let rig = Rig::new();
        let (digest, _) = rig.add(len, PLAIN).await;
        let key = rig.key(ObjectKind::Blob, digest);
        rig.faulty.lose(&rig.memory.head(&key).await.unwrap(), lost);
        let first = rig.read(digest, ReadOptions::ALL).await;
        assert_matches!(first, Err(Error::Missing(_)), "{len}: {first:?}");
        assert_eq!(rig.damaged(), 1);
        rig.memory.head(&key).await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn corruption_in_transit_quarantines_nothing() {
    let rig = Rig::new();
    for (len, form) in [(1000, ONE_FRAME), (9 * MIB, PLAIN), (9 * MIB, FRAME_PER_CHUNK)] {
        let (digest, bytes) = rig.add(len, form).await;
        // Every answer is wrong, each in another way.
        rig.faulty.set(Faults { wrong_bytes: 1.0, ..Faults::default() });
        for wanted in [ReadOptions::ALL, ReadOptions::ALL_ZSTD] {
            let read = rig.read(digest, wanted).await;
            assert_matches!(read, Err(Error::Unavailable { .. }));
        }
        rig.faulty.set(Faults::default());
        assert!(rig.read(digest, ReadOptions::ALL).await.unwrap() == bytes);
    }
    assert_eq!(rig.damaged(), 0);
}
