//! Multi-buffer hashing: hashes concurrent uploads in the SIMD lanes of one core, on processors
//! where that is faster.
//!
//! An upload that starts while few others are open is hashed by its own writer. The others queue
//! their pieces for a hashing thread, which assigns one upload to each lane. That thread never
//! waits for more uploads to fill a lane.

use std::{io, sync::Arc};

use bbb_digest::{Digest, Hasher, LANES, MIN_LANES};
use bbb_store::{
    Error, Result,
    checked::{Hashing, check_hash},
};
use bytes::Bytes;
use tokio::sync::oneshot;

use crate::batcher::{BATCH_COST, Batcher, JobReceiver};

/// Hashing a smaller blob costs less than handing it to another thread.
const MIN_BLOB_BYTES: u64 = 32 << 10;

/// How much of each upload is hashed before free lanes are filled again.
const STEP_LEN: usize = 32 << 10;

/// The cost of one job in the [`Batcher`], so that a full batch fills all lanes.
const LANE_COST: usize = BATCH_COST / LANES;

/// The hashing threads of a store.
pub(super) struct HasherPool {
    batcher: Batcher<HashJob>,
    /// Counts, by its clones, the open uploads that could use a SIMD lane.
    uploads: Arc<()>,
}

/// The hash of an upload in progress.
#[derive(Clone)]
pub(super) enum UploadHash {
    /// The caller verifies the bytes.
    Skipped,
    /// The writer of the pieces hashes them.
    Inline { hasher: Hasher, _open: Option<Arc<OpenUploadGuard>> },
    /// [`HasherPool::submit`] hashes the pieces.
    Simd { hasher: Hasher, _open: Arc<OpenUploadGuard> },
}

/// Counts an upload as open until dropped.
pub(super) struct OpenUploadGuard {
    _uploads: Arc<()>,
}

/// The reply to [`HasherPool::submit`], if that has queued a job.
#[must_use]
pub(super) struct PendingHash(Option<oneshot::Receiver<Hasher>>);

struct HashJob {
    hasher: Hasher,
    pieces: Arc<[Bytes]>,
    /// The position of the next byte.
    piece: usize,
    offset: usize,
    reply: oneshot::Sender<Hasher>,
}

impl HasherPool {
    pub(super) fn new() -> Self {
        Self { batcher: Batcher::new(hash_queued_jobs), uploads: Arc::default() }
    }

    /// Starts the hash of an upload.
    pub(super) fn begin(&self, digest: Digest, hashing: Hashing) -> UploadHash {
        if hashing == Hashing::Skipped {
            return UploadHash::Skipped;
        }
        let (function, size_bytes) = (digest.function(), digest.size_bytes());
        let may_use_lanes = size_bytes >= MIN_BLOB_BYTES && Hasher::lanes_are_faster(function);
        let others = Arc::strong_count(&self.uploads) - 1;
        match may_use_lanes
            .then(|| Arc::new(OpenUploadGuard { _uploads: Arc::clone(&self.uploads) }))
        {
            Some(open) if others >= MIN_LANES => {
                UploadHash::Simd { hasher: Hasher::for_lanes(function, size_bytes), _open: open }
            }
            open => UploadHash::Inline { hasher: Hasher::new(function, size_bytes), _open: open },
        }
    }

    /// Queues the next pieces of an [`UploadHash::Simd`] upload. Does nothing for other uploads.
    pub(super) async fn submit(&self, hash: &UploadHash, pieces: &Arc<[Bytes]>) -> PendingHash {
        let UploadHash::Simd { hasher, .. } = hash else { return PendingHash(None) };
        let (reply, replied) = oneshot::channel();
        let job = HashJob {
            hasher: hasher.clone(),
            pieces: Arc::clone(pieces),
            piece: 0,
            offset: 0,
            reply,
        };
        self.batcher.submit(job, LANE_COST).await;
        PendingHash(Some(replied))
    }
}

impl PendingHash {
    /// Waits until the submitted pieces are hashed, and advances `hash` past them.
    pub(super) async fn apply(self, hash: &mut UploadHash) -> Result<()> {
        let (Some(replied), UploadHash::Simd { hasher, .. }) = (self.0, hash) else {
            return Ok(());
        };
        let replied = replied.await;
        *hasher =
            replied.map_err(|error| Error::unavailable("hashing", io::Error::other(error)))?;
        Ok(())
    }
}

impl UploadHash {
    /// Hashes the next pieces on this thread, if the upload is [`Self::Inline`].
    pub(super) fn update_if_inline(&mut self, pieces: &[Bytes]) {
        if let Self::Inline { hasher, .. } = self {
            pieces.iter().for_each(|piece| hasher.update(piece));
        }
    }

    /// Checks that the bytes hashed have this digest.
    pub(super) fn verify(self, expected: Digest) -> Result<()> {
        match self {
            Self::Skipped => Ok(()),
            Self::Inline { hasher, .. } | Self::Simd { hasher, .. } => check_hash(expected, hasher),
        }
    }
}

fn hash_queued_jobs(jobs: &mut JobReceiver<HashJob>) {
    let mut active: Vec<HashJob> = Vec::with_capacity(LANES);
    loop {
        active.extend(jobs.take((LANES - active.len()) * LANE_COST));
        if active.is_empty() {
            return;
        }
        for job in active.extract_if(.., |job| job.is_done() || job.reply.is_closed()) {
            let _cancelled = job.reply.send(job.hasher);
        }
        hash_step(&mut active);
    }
}

/// Hashes up to [`STEP_LEN`] bytes of each job. No job may be done yet.
fn hash_step(jobs: &mut [HashJob]) {
    let mut inputs = Vec::with_capacity(LANES);
    for HashJob { hasher, pieces, piece, offset, .. } in &mut *jobs {
        let rest = &pieces[*piece][*offset..];
        let next = &rest[..rest.len().min(STEP_LEN)];
        *offset += next.len();
        inputs.push((hasher, next));
    }
    Hasher::update_side_by_side(&mut inputs);
    let unused: Vec<usize> = inputs.iter().map(|(_, rest)| rest.len()).collect();
    for (job, unused) in jobs.iter_mut().zip(unused) {
        job.offset -= unused;
        if job.offset == job.pieces[job.piece].len() {
            job.piece += 1;
            job.offset = 0;
        }
    }
}

impl HashJob {
    fn is_done(&self) -> bool {
        self.piece == self.pieces.len()
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use bbb_store::conformance::data;
    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn concurrent_uploads_get_their_own_digests() {
        let hashers = HasherPool::new();
        let upload = async |number: usize| {
            // Uneven blob and piece sizes, so that the lanes run out of bytes at different times.
            let blob = data(number * 9_973);
            let pieces: Vec<_> =
                blob.chunks(61 + number * 997).map(Bytes::copy_from_slice).collect();
            let hasher = Hasher::for_lanes(Function::Sha256, blob.len() as u64);
            let mut hash = UploadHash::Simd {
                hasher,
                _open: Arc::new(OpenUploadGuard { _uploads: Arc::default() }),
            };
            for pieces in pieces.chunks(5).chain([&[][..], &[Bytes::new()]]) {
                hashers.submit(&hash, &pieces.into()).await.apply(&mut hash).await.unwrap();
            }
            hash.verify(Digest::of(Function::Sha256, &blob)).unwrap();
        };
        join_all((0..40).map(upload)).await;
    }
}
