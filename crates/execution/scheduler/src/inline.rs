//! Small blobs (the action and its command) that travel with a submission and its lease, to save
//! the worker its first CAS reads.

use std::sync::Arc;

use bbb_digest::Digest;
use bytes::Bytes;

/// The most blobs of one submission.
const MAX_BLOBS: usize = 2;

/// The most bytes of one submission's blobs.
const MAX_BYTES: usize = 16 << 10;

/// With this many unfinished operations, a queue keeps no blobs of further ones.
const MAX_OPERATIONS: usize = 2048;

/// Copies of blobs that are in the CAS and that every worker needs. They spare a worker on another
/// node its first reads. Any of them may be left out at any time, so a worker must be able to read
/// them from the CAS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InlineBlobs(Arc<[Bytes]>);

impl InlineBlobs {
    /// Keeps those of the first two blobs that fit into 16 KiB. They are copied, because a slice
    /// would retain the message that it came from.
    pub fn new(blobs: &[Bytes]) -> Self {
        let mut free_bytes = MAX_BYTES;
        let copy = |blob: &Bytes| {
            free_bytes = free_bytes.checked_sub(blob.len())?;
            Some(Bytes::copy_from_slice(blob))
        };
        Self(blobs.iter().take(MAX_BLOBS).filter_map(copy).collect())
    }

    /// Drops the blobs if the queue already has many `unfinished` operations. This bounds its blobs
    /// to 32 MiB.
    #[must_use]
    pub fn for_queue_length(self, unfinished: usize) -> Self {
        if unfinished < MAX_OPERATIONS { self } else { Self::default() }
    }

    /// The blob that hashes to `digest`, if there is one.
    pub fn get(&self, digest: Digest) -> Option<Bytes> {
        let mut same_size = self.0.iter().filter(|blob| blob.len() as u64 == digest.size_bytes());
        same_size.find(|blob| Digest::of(digest.function(), blob) == digest).cloned()
    }

    /// The contents, without digests, for sending them to another node.
    pub fn all(&self) -> &[Bytes] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;

    use super::*;

    #[test]
    fn a_blob_is_found_only_by_its_own_digest() {
        let blobs = InlineBlobs::new(&["one".into(), "two".into()]);
        for function in Function::ALL {
            assert_eq!(blobs.get(Digest::of(function, b"two")), Some("two".into()));
            assert_eq!(blobs.get(Digest::of(function, b"six")), None);
        }
    }

    #[test]
    fn blobs_beyond_the_bounds_are_left_out() {
        let retained_sizes = |sizes: &[usize]| -> Vec<usize> {
            let blobs: Vec<Bytes> = sizes.iter().map(|size| vec![0; *size].into()).collect();
            InlineBlobs::new(&blobs).all().iter().map(Bytes::len).collect()
        };
        assert_eq!(retained_sizes(&[1, MAX_BYTES - 1]), [1, MAX_BYTES - 1]);
        assert_eq!(retained_sizes(&[1, MAX_BYTES]), [1]);
        assert_eq!(retained_sizes(&[MAX_BYTES + 1, 2]), [2]);
        assert_eq!(retained_sizes(&[1, 2, 3]), [1, 2]);
        let blobs = InlineBlobs::new(&["one".into()]);
        assert_eq!(blobs.clone().for_queue_length(MAX_OPERATIONS - 1), blobs);
        assert!(blobs.for_queue_length(MAX_OPERATIONS).all().is_empty());
    }
}
