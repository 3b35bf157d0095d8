//! Completeness checking: a layer that serves an action result or record only while all its blobs
//! exist. A client would otherwise get a cache hit whose outputs it cannot download.

use std::{fmt, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;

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
                tracing::warn!(
                    id = "result_unreadable", %action, %digest, what,
                    "Result is unreadable; reporting a miss. If this repeats, find the client that uploads such results"
                );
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
                index.catch_up(self.trees.instance(), &references.missing).await?;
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

#[dyn_async]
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

#[dyn_async]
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

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::mpsc;

    use bbb_digest::{Function, InstanceName};
    use bbb_reapi::{ToProto as _, proto::reapi::OutputDirectory};

    use super::*;
    use crate::{BucketIndex, Stores, TreeCache, conformance::MemoryCas};

    fn cache() -> (Arc<MemoryCas>, Complete) {
        let blobs = Arc::new(MemoryCas::default());
        let Stores { action_cache, cas, trees, .. } = blobs.stores();
        (blobs, Complete::new(action_cache, cas, trees))
    }

    fn digest(text: &str) -> Digest {
        Digest::of(Function::Sha256, text.as_bytes())
    }

    fn printing(stdout: Digest) -> ActionResult {
        ActionResult { stdout_digest: Some(stdout.to_proto()), ..ActionResult::default() }
    }

    #[tokio::test]
    async fn a_result_is_stored_and_served_only_while_its_blobs_exist() {
        let ((blobs, cache), (report, withheld)) = (cache(), mpsc::channel());
        let cache = cache.on_incomplete(move |action| report.send(action).unwrap());
        let [action, stdout] = ["action", "stdout"].map(digest);
        let refused = cache.put(action, printing(stdout)).await;
        assert_matches!(refused, Err(Error::Incomplete(missing)) if missing == [stdout]);
        blobs.add("stdout");
        assert_eq!(cache.get(action).await.unwrap(), None);

        cache.put(action, printing(stdout)).await.unwrap();
        assert_eq!(cache.get(action).await.unwrap(), Some(printing(stdout).into()));
        blobs.remove(stdout);
        assert_eq!(cache.get(action).await.unwrap(), None);
        assert_eq!(Vec::from_iter(withheld.try_iter()), [action]);
    }

    #[tokio::test]
    async fn a_record_is_served_until_it_or_one_of_its_blobs_is_gone() {
        let blobs = Arc::new(MemoryCas::default());
        let Stores { records, cas, trees, .. } = blobs.stores();
        let records = Complete::records(records, cas, trees);
        let (key, blob) = (digest("key"), blobs.add("blob"));
        let get = async || records.get_message(Section::Records, key).await.unwrap();
        records.put_message(Section::Records, key, printing(blob)).await.unwrap();
        blobs.remove(blob);
        assert_eq!(get().await, None);
        assert!(records.put_message(Section::Records, key, printing(blob)).await.is_err());
        blobs.add("blob");
        assert_eq!(get().await, Some(printing(blob).into()));
        records.delete_message(Section::Records, key).await.unwrap();
        assert_eq!(get().await, None);
    }

    #[tokio::test]
    async fn a_lost_or_malformed_tree_is_a_miss_but_a_fault_is_not() {
        let ((blobs, cache), action) = (cache(), digest("action"));
        for tree in [digest("lost"), blobs.add("no tree")] {
            let tree_digest = Some(tree.to_proto());
            let output = OutputDirectory { path: "out".into(), tree_digest, ..Default::default() };
            let result = ActionResult { output_directories: vec![output], ..Default::default() };
            cache.entries.put(action, result).await.unwrap();
            assert_eq!(cache.get(action).await.unwrap(), None);
        }
        cache.put(action, printing(blobs.add("stdout"))).await.unwrap();
        blobs.fail_reads();
        assert_matches!(cache.get(action).await, Err(Error::Unavailable { .. }));
    }

    #[tokio::test]
    async fn the_index_catches_up_only_when_a_blob_seems_missing() {
        let (blobs, cache) = cache();
        let trees = Trees::new(InstanceName::default(), blobs.clone(), TreeCache::new(0).into());
        let trees = trees.with_index(Some(Arc::new(LateIndex(blobs.clone()))));
        let cache = Complete { trees: trees.into(), ..cache };
        let [action, late] = ["action", "late"].map(digest);
        cache.put(action, printing(blobs.add("known"))).await.unwrap();
        assert_eq!(blobs.find_missing(&[late]).await.unwrap(), [late]);
        cache.put(action, printing(late)).await.unwrap();
    }

    /// Finds the blob `late` when it catches up.
    #[derive(Debug)]
    struct LateIndex(Arc<MemoryCas>);

    #[dyn_async]
    impl BucketIndex for LateIndex {
        async fn catch_up(&self, _: &InstanceName, _: &[Digest]) -> Result<()> {
            self.0.add("late");
            Ok(())
        }

        async fn chunks(&self, _: &InstanceName, _: Digest) -> Result<Option<Vec<Digest>>> {
            unreachable!()
        }

        async fn read_order(&self, _: &InstanceName, _: &[Digest]) -> Result<Vec<usize>> {
            unreachable!()
        }

        async fn find_by_hash(
            &self,
            _: &InstanceName,
            _: Function,
            _: &[u8],
        ) -> Result<Option<Digest>> {
            unreachable!()
        }
    }
}
