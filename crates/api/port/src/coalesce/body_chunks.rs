//! Lets a connection's write buffer share the large chunks of response bodies instead of copying
//! them.
//!
//! h2 passes each data frame to the socket as a borrowed slice, which a buffer could only copy. So
//! bodies register their chunks here before h2 gets them, and the buffer finds a slice's chunk by
//! its address.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use bbb_sync::lock;
use bytes::Bytes;

/// Copying a smaller chunk or slice costs less than registering or finding it.
const MIN_CHUNK_BYTES: usize = 32 << 10;
const MIN_SLICE_BYTES: usize = 4 << 10;

/// The chunks that the HTTP library holds for one connection, by their start address.
#[derive(Clone, Default)]
pub(crate) struct BodyChunks(Arc<Mutex<BTreeMap<usize, Bytes>>>);

/// Unregisters a chunk when the HTTP library drops it. If two responses send the same memory, the
/// first to end unregisters it, and the rest of the other is copied.
struct RegisteredChunk {
    bytes: Bytes,
    chunks: BodyChunks,
}

impl BodyChunks {
    /// Returns the same bytes, which stay registered until they are dropped.
    pub(crate) fn register(&self, bytes: Bytes) -> Bytes {
        if bytes.len() < MIN_CHUNK_BYTES {
            return bytes;
        }
        lock(&self.0).insert(bytes.as_ptr().addr(), bytes.clone());
        Bytes::from_owner(RegisteredChunk { bytes, chunks: self.clone() })
    }

    /// An owned handle on `slice`, if it is large and lies in a registered chunk.
    pub(super) fn share(&self, slice: &[u8]) -> Option<Bytes> {
        if slice.len() < MIN_SLICE_BYTES {
            return None;
        }
        let chunks = lock(&self.0);
        let (_, chunk) = chunks.range(..=slice.as_ptr().addr()).next_back()?;
        (slice.as_ptr_range().end <= chunk.as_ptr_range().end).then(|| chunk.slice_ref(slice))
    }
}

impl AsRef<[u8]> for RegisteredChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for RegisteredChunk {
    fn drop(&mut self) {
        lock(&self.chunks.0).remove(&self.bytes.as_ptr().addr());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_only_slices_within_a_chunk_and_releases_it() {
        let chunks = BodyChunks::default();
        let memory = Bytes::from(vec![7; 100_000]);
        let chunk = chunks.register(memory.slice(10..50_000));
        assert_eq!(chunks.share(&chunk[5..]).unwrap().as_ptr_range(), chunk[5..].as_ptr_range());
        for outside in [9..20_000, 20_000..50_001, 60_000..100_000] {
            assert!(chunks.share(&memory[outside]).is_none());
        }
        drop(chunk);
        assert!(memory.is_unique());
    }
}
