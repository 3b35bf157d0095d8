//! The last step of every lookup in the shared cache: first the writes that nodes with
//! `--write_back` (writers) have not uploaded yet, then the bucket.
//!
//! Only a read that would miss asks all writers. If one does not answer, that read fails as
//! unavailable, which clients retry.
//!
//! Existence checks and results go on without a silent writer: a client then uploads or builds
//! again, whereas an error would fail every build until the node is declared dead.

use std::{cmp::Reverse, fmt, io, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_membership::MemberId;
use bbb_store::{
    ActionCache, ActionResult, Blob, EntryKind, Error, ReadOptions, Result, write_time,
};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{InstanceTier, peer_read::PeerRead};
use crate::pending::{Ask, PendingEntry, PendingLookup};

/// If a blob is pending on several nodes, at most this many of them are read.
const MAX_WRITERS_READ: usize = 3;

/// From this size on, a PUT and a GET cost less than moving the blob between zones, at Amazon's
/// $0.02 for a GB.
const MIN_THROUGH_BUCKET_BYTES: u64 = 256 << 10;

/// A larger pending blob is read through its owner, which spares its holder many readers.
const MAX_DIRECT_BYTES: u64 = 64 << 10;

/// How long a small pending entry takes to reach a sound bucket.
const UPLOAD_DELAY: std::time::Duration = std::time::Duration::from_secs(3);

impl InstanceTier {
    /// Reads a small blob from a node of this zone that has announced it as pending. The way
    /// through the owner takes five calls for that. `None` says nothing about the blob.
    pub(super) async fn get_announced(&self, digest: Digest, options: ReadOptions) -> Option<Blob> {
        let tier = &self.tier;
        if digest.size_bytes() > MAX_DIRECT_BYTES
            || !tier.writers.has_others()
            || tier.bucket.unknown(&self.instance, &[digest]).is_empty()
        {
            return None;
        }
        let view = tier.current_view();
        let holders = tier.writers.announced_holders(&view, &self.instance, digest).await;
        let holder = holders.iter().find(|holder| !view.is_in_other_zone(holder))?;
        match self.get_from_peer_disk(holder, digest, options).await {
            PeerRead::Found(blob) => Some(blob),
            PeerRead::Missing | PeerRead::Unreachable | PeerRead::Failed => None,
        }
    }

    /// Reads a blob that is not on this node's disk from a node where it is pending, or else from
    /// the bucket.
    ///
    /// A client may have the digest from a node that this one does not reach or has not found yet,
    /// and a failed download fails its build. So such a node waits for the upload before it reports
    /// a miss.
    pub(super) async fn get_pending_or_stored(
        &self,
        digest: Digest,
        options: ReadOptions,
    ) -> Result<Blob> {
        let tier = &self.tier;
        tier.writers.meeting.ended().await;
        let may_lack_writers = tier.listed.exceed(&tier.view.borrow()) && tier.writers.is_writer();
        match self.get_from_known(digest, options).await {
            Err(Error::Missing(_)) if may_lack_writers => {
                sleep(UPLOAD_DELAY).await;
                Box::pin(self.get_from_known(digest, options)).await
            }
            read => read,
        }
    }

    async fn get_from_known(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        if digest.is_empty() || !self.tier.writers.has_others() {
            return self.bucket.get(digest, options).await;
        }
        match self.get_after_asking(Ask::Holders, digest, options).await {
            Err(Error::Missing(_)) => {
                Box::pin(self.get_after_asking(Ask::All, digest, options)).await
            }
            read => read,
        }
    }

    async fn get_after_asking(
        &self,
        ask: Ask,
        digest: Digest,
        options: ReadOptions,
    ) -> Result<Blob> {
        let PendingLookup { entries, mut unresponsive } =
            self.pending(ask, EntryKind::Blob, digest).await;
        let view = self.tier.current_view();
        let mut writers: Vec<_> =
            entries.into_iter().filter_map(|it| Some((it.node?, it.since))).collect();
        // This node's zone first, and an original before its replica.
        writers.sort_by_key(|(writer, since)| (view.is_in_other_zone(writer), *since));
        // A large blob that only other zones have is cheaper to get through the bucket.
        if let Some((nearest, _)) = writers.first()
            && view.is_in_other_zone(nearest)
            && digest.size_bytes() >= MIN_THROUGH_BUCKET_BYTES
            && let Some(blob) = Box::pin(self.get_through_bucket(nearest, digest, options)).await
        {
            return Ok(blob);
        }
        for (writer, _) in writers.into_iter().take(MAX_WRITERS_READ) {
            match self.get_from_writer(&writer, digest, options).await {
                PeerRead::Found(blob) => return Ok(blob),
                PeerRead::Missing => {}
                PeerRead::Unreachable | PeerRead::Failed => unresponsive = Some(writer),
            }
        }
        match (self.bucket.get(digest, options).await, unresponsive) {
            (Err(Error::Missing(_)), Some(writer)) => {
                let why = format!("it may be pending on {}, which does not answer", writer.name);
                Err(Error::unavailable(format!("reading {digest}"), io::Error::other(why)))
            }
            (read, _) => read,
        }
    }

    /// Has a writer upload a blob, and reads it from the bucket. Returns `None` if that fails or is
    /// slow.
    async fn get_through_bucket(
        &self,
        writer: &MemberId,
        digest: Digest,
        options: ReadOptions,
    ) -> Option<Blob> {
        let writers = &self.tier.writers;
        // This circuit breaker keeps a slow bucket from delaying every such read.
        let permit = writers.requested_uploads.enter(Instant::now())?;
        let read = async {
            writers.request_upload(writer, &self.instance, digest).await.ok()?;
            self.bucket.get(digest, options).await.ok()
        };
        let Ok(blob) = timeout(self.timeouts().through_bucket, read).await else {
            permit.failed(Instant::now());
            return None;
        };
        permit.answered();
        blob
    }

    /// Returns the blobs that are neither pending on a node nor in the bucket.
    pub(super) async fn neither_pending_nor_stored(
        &self,
        digests: &[Digest],
    ) -> Result<Vec<Digest>> {
        self.tier.writers.meeting.ended().await;
        if !self.tier.writers.has_others() && !self.tier.writers.is_writer() {
            return self.bucket.find_missing(digests).await;
        }
        let unknown = self.tier.bucket.unknown(&self.instance, digests);
        let view = self.tier.current_view();
        let not_pending = self.tier.writers.not_pending(&view, &self.instance, unknown).await;
        self.bucket.find_missing(&not_pending).await
    }

    async fn pending(&self, ask: Ask, kind: EntryKind, digest: Digest) -> PendingLookup {
        let view = self.tier.current_view();
        self.tier.writers.find(&view, ask, &self.instance, kind, digest).await
    }
}

/// An action cache layer that serves the newest result that is pending on any node.
#[derive(Debug)]
pub(super) struct WithPendingResults {
    pub(super) instance_tier: InstanceTier,
    /// Includes this node's pending results.
    pub(super) results: Arc<dyn ActionCache>,
}

impl WithPendingResults {
    async fn get_newest(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        let InstanceTier { tier, instance, .. } = &self.instance_tier;
        let mut entries =
            self.instance_tier.pending(Ask::Holders, EntryKind::Result, action).await.entries;
        entries.sort_by_key(|entry| entry.since);
        let read = |PendingEntry { node, since, .. }| async move {
            let result = match node {
                Some(writer) => tier.writers.read_result(&writer, instance, action).await,
                None => tier.writers.own_result(instance, action).await,
            };
            Some((result?, since))
        };
        let pending = join_all(entries.into_iter().map(read)).await.into_iter().flatten();
        match pending.min_by_key(|(result, _)| Reverse(write_time::of(result))) {
            // The stored result may be newer still; `newest` compares the two.
            Some((result, since)) => Ok(Some(since.newest(result, self.results.get(action)).await)),
            // Nothing was pending, or the writer has uploaded the result meanwhile.
            None => self.results.get(action).await,
        }
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for WithPendingResults {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        let writers = &self.instance_tier.tier.writers;
        writers.meeting.ended().await;
        if !writers.has_others() {
            return self.results.get(action).await;
        }
        Box::pin(self.get_newest(action)).await
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        self.results.put(action, result).await
    }
}

impl fmt::Display for WithPendingResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "writers({})", self.results)
    }
}
