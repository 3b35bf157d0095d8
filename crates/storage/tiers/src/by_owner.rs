//! Routes each call to one of two stores, depending on whether this node owns the digest.
//!
//! Ownership is evaluated on every call, because it changes with membership. Both routes lead to
//! the same data, so an answer stays valid when the owner changes.

use std::{fmt, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{
    BackingStores, Blob, Cas, LocalFiles, PinnedBlob, ReadOptions, Result, Source, SourceStream,
};

/// A cluster in which each digest has an owner, so that only one node fetches a blob from the
/// bucket.
///
/// As [`BackingStores`] it serves the digests that this node owns, and the requests of peers.
pub trait Owners: BackingStores {
    /// Whether this node owns a digest, as it sees the cluster now.
    fn is_own(&self, digest: &Digest) -> bool;

    /// The backing store for the blobs that other nodes own. It may delegate to `own`, the blobs
    /// that this node serves to peers.
    fn remote_owned(self: Arc<Self>, instance: &InstanceName, own: Arc<dyn Cas>) -> Arc<dyn Cas>;
}

/// Two implementations of one storage trait, selected by ownership.
pub(crate) struct ByOwner<T: ?Sized> {
    owners: Arc<dyn Owners>,
    own: Arc<T>,
    others: Arc<T>,
}

impl<T: ?Sized> ByOwner<T> {
    pub(crate) fn new(owners: &Arc<dyn Owners>, own: Arc<T>, others: Arc<T>) -> Self {
        Self { owners: Arc::clone(owners), own, others }
    }

    fn route(&self, digest: &Digest) -> &T {
        if self.owners.is_own(digest) { &self.own } else { &self.others }
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for ByOwner<dyn Cas> {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        self.route(&digest).get(digest, options).await
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.route(&digest).put(digest, source).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.route(&digest).put_verified(digest, stream).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        let (own, others): (Vec<Digest>, Vec<Digest>) =
            digests.iter().partition(|digest| self.owners.is_own(digest));
        match (own.is_empty(), others.is_empty()) {
            (_, true) => self.own.find_missing(&own).await,
            (true, false) => self.others.find_missing(&others).await,
            (false, false) => {
                let (mut missing, of_others) = tokio::try_join!(
                    self.own.find_missing(&own),
                    self.others.find_missing(&others)
                )?;
                missing.extend(of_others);
                Ok(missing)
            }
        }
    }

    fn verifies_reads(&self) -> bool {
        self.own.verifies_reads() && self.others.verifies_reads()
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl LocalFiles for ByOwner<dyn LocalFiles> {
    async fn pin(&self, digest: Digest, executable: bool) -> Result<Arc<dyn PinnedBlob>> {
        self.route(&digest).pin(digest, executable).await
    }
}

impl<T: ?Sized + fmt::Display> fmt::Display for ByOwner<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "by owner({}, {})", self.own, self.others)
    }
}

impl<T: ?Sized + fmt::Display> fmt::Debug for ByOwner<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
