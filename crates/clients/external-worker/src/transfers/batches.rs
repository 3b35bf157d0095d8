//! Batches the small blobs of one lease into `BatchReadBlobs` and `BatchUpdateBlobs` calls, to save
//! round trips. Leases share no batch, because a call carries one ticket.

use bbb_batcher::{BatchKey, BatchLimits};
use bbb_client::RemoteCas;
use bbb_digest::{Digest, Function};
use bbb_store::{Error, Result};
use bytes::Bytes;

use super::{LeaseKey, STORING, unavailable};

/// A batch can exceed `bytes` by its last blob, of up to 256 KiB. It then still stays below the 1
/// MiB that nginx allows a request by default.
const LIMITS: BatchLimits = BatchLimits { calls: 8, requests: 256, bytes: 640 << 10 };

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct ReadBatchKey(pub(super) LeaseKey, pub(super) Function);

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct WriteBatchKey(pub(super) LeaseKey, pub(super) Function);

impl BatchKey for ReadBatchKey {
    type Request = Digest;
    type Response = Result<Bytes>;

    fn limits(&self) -> BatchLimits {
        LIMITS
    }

    fn response_bytes(digest: &Digest) -> u64 {
        digest.size_bytes()
    }
}

impl BatchKey for WriteBatchKey {
    type Request = (Digest, Bytes);
    type Response = Result<()>;

    fn limits(&self) -> BatchLimits {
        LIMITS
    }

    /// The size that counts against the batch's limit. For a write, it is that of the request.
    fn response_bytes((digest, _): &(Digest, Bytes)) -> u64 {
        digest.size_bytes()
    }
}

pub(super) async fn read(cas: RemoteCas, digests: Vec<Digest>) -> Vec<Result<Bytes>> {
    let contents = cas.read_batch(&digests).await;
    let answer = |(index, digest): (usize, Digest)| match &contents {
        Ok(contents) => contents[index].clone().ok_or(Error::Missing(digest)),
        Err(error) => Err(unavailable("reading a blob from the cluster", error)),
    };
    digests.into_iter().enumerate().map(answer).collect()
}

pub(super) async fn write(cas: RemoteCas, blobs: Vec<(Digest, Bytes)>) -> Vec<Result<()>> {
    let stored = cas.write_batch(&blobs).await;
    blobs.iter().map(|_| stored.as_ref().copied().map_err(|it| unavailable(STORING, it))).collect()
}
