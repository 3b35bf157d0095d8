//! Completeness checking: a layer that serves an action result or record only while all its blobs
//! exist. A client would otherwise get a cache hit whose outputs it cannot download.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use bbb_digest::Digest;

use crate::{
    ActionCache, ActionResult, Cas, Error, Records, Result, Section, Trees, trees::TreeError,
};

/// Wraps an [`ActionCache`] or [`Records`]. It stores and serves an entry only if all the blobs
/// that the entry references are in the CAS. Serving an entry counts as a use of those blobs.
///
/// References must have the digest function of the entry's key.
pub struct Complete<T: ?Sized = dyn ActionCache> {
    entries: Arc<T>,
    cas: Arc<dyn Cas>,
    trees: Arc<Trees>,
    on_incomplete: Box<dyn Fn(Digest) + Send + Sync>,
}

/// The blobs that an entry references, and those among them that are not stored.
struct References {
    all: Vec<Digest>,
    missing: Vec<Digest>,
}

impl Complete {
    /// Wraps `results`. `trees` must read from `cas`.
    pub fn new(results: Arc<dyn ActionCache>, cas: Arc<dyn Cas>, trees: Arc<Trees>) -> Self {
        Self { entries: results, cas, trees, on_incomplete: Box::new(|_| ()) }
    }

    /// Calls `report` with each action whose result is withheld because a blob is missing.
    #[must_use]
    pub fn on_incomplete(self, report: impl Fn(Digest) + Send + Sync + 'static) -> Self {
        Self { on_incomplete: Box::new(report), ..self }
    }
}

impl Complete<dyn Records> {
    /// Wraps `records`. `trees` must read from `cas`.
    pub fn records(records: Arc<dyn Records>, cas: Arc<dyn Cas>, trees: Arc<Trees>) -> Self {
        Self { entries: records, cas, trees, on_incomplete: Box::new(|_| ()) }
    }
}

impl<T: ?Sized> Complete<T> {
    /// Whether an entry that was read may be served.
    async fn is_complete(&self, action: Digest, result: &ActionResult) -> Result<bool> {
        match self.current_references(action, result).await {
            Ok(References { missing, .. }) if missing.is_empty() => Ok(true),
            Ok(References { missing, .. }) => {
                tracing::debug!(%action, missing = missing.len(), "Result references missing blobs; reporting a miss");
                (self.on_incomplete)(action);
                Ok(false)
            }
            // A result with invalid messages can never be served, so treat it as a miss.
            Err(Error::Unreadable { digest, what }) => {
                tracing::warn!(%action, %digest, what, "Result is unreadable; reporting a miss");
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the blobs of an entry that is about to be written, or [`Error::Incomplete`].
    ///
    /// The caller touches the blobs again after the write, so that an LRU store evicts the entry
    /// before them. A read detects any blob that was lost in between.
    async fn require_complete(&self, key: Digest, entry: &ActionResult) -> Result<Vec<Digest>> {
        let References { all, missing } = self.current_references(key, entry).await?;
        if missing.is_empty() { Ok(all) } else { Err(Error::Incomplete(missing)) }
    }

    /// Like [`Self::references`], but refreshes the bucket index before reporting a blob as
    /// missing. The entry's writer may have found the blob in a pack that a crashed node wrote but
    /// never announced.
    async fn current_references(&self, key: Digest, entry: &ActionResult) -> Result<References> {
        let references = self.references(key, entry).await?;
        match self.trees.index().filter(|_| !references.missing.is_empty()) {
            None => Ok(references),
            Some(index) => {
                index.catch_up().await?;
                Box::pin(self.references(key, entry)).await
            }
        }
    }

    /// Lists the entry's blobs and checks their existence, which counts as a use.
    async fn references(&self, key: Digest, entry: &ActionResult) -> Result<References> {
        match self.trees.referenced_blobs(key, entry).await {
            Ok(all) => {
                let missing = self.touch(&all).await?;
                Ok(References { all, missing })
            }
            Err(TreeError::Storage(Error::Missing(digest))) => {
                Ok(References { all: vec![digest], missing: vec![digest] })
            }
            Err(TreeError::Storage(error)) => Err(error),
            Err(TreeError::Invalid { digest, invalid }) => {
                Err(Error::Unreadable { digest, what: invalid.to_string() })
            }
        }
    }

    /// Marks the blobs as used and returns the missing ones.
    async fn touch(&self, blobs: &[Digest]) -> Result<Vec<Digest>> {
        if blobs.is_empty() { Ok(Vec::new()) } else { self.cas.find_missing(blobs).await }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for Complete {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        let Some(result) = self.entries.get(action).await? else { return Ok(None) };
        Ok(self.is_complete(action, &result).await?.then_some(result))
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        let blobs = self.require_complete(action, &result).await?;
        self.entries.put(action, result).await?;
        self.touch(&blobs).await.map(drop)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Records for Complete<dyn Records> {
    async fn get_message(
        &self,
        section: Section,
        key: Digest,
    ) -> Result<Option<Arc<ActionResult>>> {
        let Some(message) = self.entries.get_message(section, key).await? else { return Ok(None) };
        Ok(self.is_complete(key, &message).await?.then_some(message))
    }

    async fn put_message(
        &self,
        section: Section,
        key: Digest,
        message: ActionResult,
    ) -> Result<()> {
        let blobs = self.require_complete(key, &message).await?;
        self.entries.put_message(section, key, message).await?;
        self.touch(&blobs).await.map(drop)
    }

    async fn delete_message(&self, section: Section, key: Digest) -> Result<()> {
        self.entries.delete_message(section, key).await
    }
}

impl<T: ?Sized + fmt::Display> fmt::Display for Complete<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "complete({})", self.entries)
    }
}

impl<T: ?Sized + fmt::Display> fmt::Debug for Complete<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
