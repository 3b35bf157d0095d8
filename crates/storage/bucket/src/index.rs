//! The methods of [`Bucket`] that concern the index of format 2. They forward lookups and pack
//! announcements to [`Packs`], and switch a running node from format 1 to format 2 when the bucket
//! is upgraded.

use std::{io, sync::Arc, time::Duration};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::{format::Format, keys::ObjectKind};
use bbb_bucket_packs::{Announcement, Announcer, BucketFindings, Packs, SeriesPosition};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{BucketIndex, Error, Records, Result};
use tokio::time::{self, Instant};

use super::Bucket;

/// How often an idle node of a bucket in format 1 looks for an upgrade.
const WATCH_EVERY: Duration = Duration::from_secs(2 * 60);

impl Bucket {
    /// The bucket's format, as this node last saw it.
    pub fn format(&self) -> Format {
        self.format.known()
    }

    /// Keeps the pages of a large index in `disk`, the records of this node's own store.
    pub fn cache_index_in(&self, disk: Arc<dyn Records>) {
        self.packs.cache_pages_in(disk);
    }

    /// Has `announcer` send each pack's announcement before the pack is acknowledged.
    pub fn set_announcer(&self, announcer: Arc<dyn Announcer>) {
        self.packs.set_announcer(announcer);
    }

    /// This node's series and the number of its next pack. `None` while it has no series, as in
    /// format 1.
    pub fn position(&self) -> Option<SeriesPosition> {
        self.packs.position()
    }

    /// Like [`Self::position`], including uploads that have only started. The bucket has no later
    /// pack of this node's series.
    pub fn started_position(&self) -> Option<SeriesPosition> {
        self.packs.begun()
    }

    /// The bucket's health findings, as far as this node knows. Sends no request.
    pub fn findings(&self) -> BucketFindings {
        self.packs.findings()
    }

    /// The size of the packs, which is what `--bucket_size` limits, if it is known. Sends no
    /// request.
    pub fn stored_bytes(&self) -> Option<u64> {
        self.packs()?.stored_bytes()
    }

    /// This node's `--bucket_size`.
    pub const fn limit_bytes(&self) -> Option<u64> {
        self.settings.limit_bytes
    }

    /// Notes how far another node has written, and that it announces its packs to this one until
    /// `until`.
    pub fn follow(&self, position: SeriesPosition, until: Instant) {
        self.packs.follow(position, until);
    }

    /// Notes that the writer of a series may no longer announce its packs to this node.
    pub fn unfollow(&self, series: u64) {
        self.packs.unfollow(series);
    }

    /// Adds a pack that another node has announced to the local index.
    pub fn receive_announcement(&self, announcement: &Announcement) {
        self.packs.receive(announcement);
    }

    /// Notes how far another node has written, so that the next lookup reads the packs that this
    /// node lacks.
    pub fn record_position(&self, position: SeriesPosition) {
        self.packs.record_position(position);
    }

    /// The packs, if the bucket is known to have format 2.
    pub(crate) fn packs(&self) -> Option<&Packs> {
        (self.format() == Format::Two).then(|| self.started_packs())
    }

    /// The packs, whatever the format. Starts their background tasks on the first call.
    pub(crate) fn started_packs(&self) -> &Packs {
        let format = Arc::clone(&self.format);
        self.packs.start(move || format.known());
        &self.packs
    }

    /// Notices an upgrade. Unlike [`Self::confirm_miss`], accepts a bucket that has lost its
    /// version object.
    pub(crate) async fn confirm_format(&self) -> Result<()> {
        if self.format() != Format::Two {
            self.format.confirm().await.map_err(unavailable)?;
        }
        Ok(())
    }

    /// Call after writing or deleting an object of format 1. If an upgrade has begun, records the
    /// change in the index, because the upgrade's listing may miss it. `exists` is false after a
    /// delete.
    pub(crate) async fn index_loose_object(
        &self,
        kind: ObjectKind,
        instance: &InstanceName,
        digest: Digest,
        exists: bool,
    ) -> Result<()> {
        self.confirm_format().await?;
        if self.format() == Format::One {
            return Ok(());
        }
        let indexed = self.started_packs().index_loose_object(kind, instance, digest, exists).await;
        indexed.map_err(|failure| failure.into_error("adding to the index", digest))
    }

    /// Returns once the bucket has format 2 and this node uses it.
    pub(crate) async fn watch_format(self: Arc<Self>) {
        while self.packs().is_none() {
            time::sleep(WATCH_EVERY).await;
            if let Err(error) = self.confirm_format().await {
                tracing::debug!(%error, "Failed to read the bucket's format");
            }
        }
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl BucketIndex for Bucket {
    fn is_in_use(&self) -> bool {
        self.format() == Format::Two
    }

    async fn catch_up(&self) -> Result<()> {
        let Some(packs) = self.packs() else { return Ok(()) };
        packs.catch_up().await.map_err(unavailable)
    }

    async fn chunks(&self, instance: &InstanceName, digest: Digest) -> Result<Option<Vec<Digest>>> {
        let Some(packs) = self.packs() else { return Ok(None) };
        packs.blobs(instance).chunks(digest).await.map_err(unavailable)
    }

    async fn read_order(&self, instance: &InstanceName, digests: &[Digest]) -> Result<Vec<usize>> {
        let Some(packs) = self.packs() else { return Ok((0..digests.len()).collect()) };
        packs.blobs(instance).read_order(digests).await.map_err(unavailable)
    }

    async fn find_by_hash(
        &self,
        instance: &InstanceName,
        function: Function,
        hash: &[u8],
    ) -> Result<Option<Digest>> {
        let Some(packs) = self.packs() else { return Ok(None) };
        packs.blobs(instance).find_by_hash(function, hash).await.map_err(unavailable)
    }
}

fn unavailable(failure: Failure) -> Error {
    Error::unavailable("reading the bucket's index", io::Error::other(failure))
}
