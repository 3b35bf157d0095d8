//! The methods of [`Bucket`] that concern its index. They forward lookups and pack announcements
//! to `bbb-bucket-packs`.

use std::{io, sync::Arc};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_packs::{Announcement, Announcer, BucketFindings, SeriesPosition};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{BucketIndex, Error, Records, Result};
use tokio::time::Instant;

use super::Bucket;

impl Bucket {
    /// Keeps the pages of a large index in `disk`, the records of this node's own store.
    pub fn cache_index_in(&self, disk: Arc<dyn Records>) {
        self.packs.cache_pages_in(disk);
    }

    /// Has `announcer` send each pack's announcement before the pack is acknowledged.
    pub fn set_announcer(&self, announcer: Arc<dyn Announcer>) {
        self.packs.set_announcer(announcer);
    }

    /// This node's series and the number of its next pack. `None` while it has no series.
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
        self.packs.stored_bytes()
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
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl BucketIndex for Bucket {
    async fn catch_up(&self, _: &InstanceName, _: &[Digest]) -> Result<()> {
        self.packs.catch_up().await.map_err(unavailable)
    }

    async fn chunks(&self, instance: &InstanceName, digest: Digest) -> Result<Option<Vec<Digest>>> {
        self.packs.blobs(instance).chunks(digest).await.map_err(unavailable)
    }

    async fn read_order(&self, instance: &InstanceName, digests: &[Digest]) -> Result<Vec<usize>> {
        self.packs.blobs(instance).read_order(digests).await.map_err(unavailable)
    }

    async fn find_by_hash(
        &self,
        instance: &InstanceName,
        function: Function,
        hash: &[u8],
    ) -> Result<Option<Digest>> {
        self.packs.blobs(instance).find_by_hash(function, hash).await.map_err(unavailable)
    }
}

fn unavailable(failure: Failure) -> Error {
    Error::unavailable("reading the bucket's index", io::Error::other(failure))
}
