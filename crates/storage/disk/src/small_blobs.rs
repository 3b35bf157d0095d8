//! An in-memory cache of small blobs, which saves opening and reading their files.
//!
//! Most uploads are never read from memory, so blobs that were only written get a small cache of
//! their own. Otherwise one large upload would fill all the memory that is meant for popular blobs.

use bbb_digest::Digest;
use bytes::Bytes;
use quick_cache::{
    DefaultHashBuilder, OptionsBuilder, Weighter,
    sync::{Cache, DefaultLifecycle},
};

use super::index::InstanceId;

/// A written blob up to this size stays in memory. These are mostly actions, commands and
/// directories, which are read next. Larger ones are kept once they have been read.
const MAX_WRITTEN_BLOB_BYTES: usize = 16 << 10;

/// Written blobs get one part in this many of the memory, up to [`MAX_WRITTEN_BYTES`].
const WRITTEN_MEMORY_DIVISOR: u64 = 4;
const MAX_WRITTEN_BYTES: u64 = 8 << 20;

type Key = (InstanceId, Digest);

pub(super) struct SmallBlobs {
    read: Cache<Key, Bytes, Weight>,
    written: Cache<Key, Bytes, Weight>,
}

#[derive(Clone, Debug)]
struct Weight;

impl Weighter<Key, Bytes> for Weight {
    fn weight(&self, _: &Key, bytes: &Bytes) -> u64 {
        // 160 bytes are an estimate for the key and the cache's own record.
        160 + bytes.len() as u64
    }
}

impl SmallBlobs {
    pub(super) fn new(memory_bytes: u64) -> Self {
        let written_bytes = (memory_bytes / WRITTEN_MEMORY_DIVISOR).min(MAX_WRITTEN_BYTES);
        Self {
            read: Cache::with_weighter(10_000, memory_bytes - written_bytes, Weight),
            written: first_in_first_out(written_bytes),
        }
    }

    pub(super) fn get(&self, key: Key) -> Option<Bytes> {
        self.read.get(&key).or_else(|| {
            let (_, bytes) = self.written.remove(&key)?;
            self.read.insert(key, bytes.clone());
            Some(bytes)
        })
    }

    pub(super) fn insert_read(&self, key: Key, bytes: Bytes) {
        self.read.insert(key, bytes);
    }

    pub(super) fn insert_written(&self, key: Key, pieces: &[Bytes]) {
        if pieces.iter().map(Bytes::len).sum::<usize>() <= MAX_WRITTEN_BLOB_BYTES {
            // Copy the bytes, because a piece may retain a large message.
            self.written.insert(key, pieces.concat().into());
        }
    }

    pub(super) fn remove(&self, key: Key) {
        self.read.remove(&key);
        self.written.remove(&key);
    }
}

/// A cache that mostly keeps the newest entries. By default it would reserve most of its capacity
/// for the entries that came first.
fn first_in_first_out(capacity_bytes: u64) -> Cache<Key, Bytes, Weight> {
    let mut options = OptionsBuilder::new();
    options.estimated_items_capacity(1_000).weight_capacity(capacity_bytes).hot_allocation(0.1);
    #[expect(clippy::expect_used, reason = "it fails only if the capacity is not set")]
    let options = options.build().expect("the capacity is set");
    Cache::with_options(options, Weight, DefaultHashBuilder::default(), DefaultLifecycle::default())
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;

    use super::*;

    #[test]
    fn unread_writes_are_bounded_and_the_latest_are_kept() {
        let blobs = SmallBlobs::new(1 << 30);
        let key =
            |number: u32| (InstanceId(0), Digest::of(Function::Blake3, &number.to_le_bytes()));
        let pieces = [Bytes::from(vec![7; 1024])];
        blobs.insert_written(key(0), &pieces);
        assert!(blobs.get(key(0)).is_some());
        (1..30_000).for_each(|number| blobs.insert_written(key(number), &pieces));
        assert!(blobs.read.weight() + blobs.written.weight() < MAX_WRITTEN_BYTES + (64 << 10));
        for number in (29_000..30_000).chain([0]) {
            assert_eq!(blobs.get(key(number)).as_ref(), Some(&pieces[0]), "blob {number}");
        }
    }
}
