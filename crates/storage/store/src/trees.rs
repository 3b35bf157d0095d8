//! Reads directory trees from the CAS, for execution, `GetTree` and completeness checks.
//!
//! Trees consist of shared [`Subtree`]s, so a tree similar to a loaded one costs reads, memory and
//! existence checks only for its differences. One memory budget covers trees that are cached, in
//! use or being read. A tree that is too large for the budget is rejected.

mod memory;
mod pages;
mod presence;
mod reading;
mod subtree;
#[cfg(test)]
mod tests;
mod walk;

use std::{collections::HashSet, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_reapi::{Invalid, Tree, digest, proto::reapi::ActionResult};
use bytes::Bytes;
use quick_cache::{Weighter, sync::Cache};

use crate::{BucketIndex, Cas, CasExt as _, Error, Result, blocking::blocking};
use memory::{Reservation, TreeMemory, WaitLock};
pub use pages::CachedPages;
pub use presence::PRESENCE_TTL;
use presence::PresenceClock;
pub use presence::TreePresence;
use reading::MAX_INLINE_PARSE_BYTES;
use subtree::SubtreeIndex;
pub use subtree::{Subtree, Totals};
pub use walk::Walk;

/// The largest CAS message that is read into memory: a `Directory` or `Tree` of about 500,000
/// files.
pub const MAX_MESSAGE_BYTES: u64 = 64 << 20;

/// The ratio of a `Tree`'s parsed size to its encoded size.
const PARSED_FACTOR: u64 = 3;

/// The trees of one instance's CAS.
#[derive(Debug)]
pub struct Trees {
    instance: InstanceName,
    cas: Arc<dyn Cas>,
    cache: Arc<TreeCache>,
    index: Option<Arc<dyn BucketIndex>>,
}

/// The cache and memory budget for parsed trees, shared by all instances.
///
/// Parsed content never goes stale, because it is keyed by digest. Blob existence is cached for a
/// few seconds. Keys include the instance name, to keep instances isolated.
#[derive(Debug)]
pub struct TreeCache {
    subtrees: Arc<SubtreeIndex>,
    memory: TreeMemory,
    /// Timestamps the cached existence checks.
    presence_clock: PresenceClock,
    /// The distinct files of each `Tree` message.
    tree_files: Cache<TreeKey, Arc<[Digest]>, FileListWeighter>,
}

type TreeKey = (InstanceName, Digest);

/// Why reading a tree failed.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    /// A `Directory` or `Tree` message is invalid.
    #[error("{digest} in the tree: {invalid}")]
    Invalid {
        /// The digest of the message.
        digest: Digest,
        /// The validation error.
        invalid: Box<Invalid>,
    },
    /// The store failed, or a message is missing.
    #[error(transparent)]
    Storage(#[from] Error),
}

impl TreeError {
    fn invalid(digest: Digest, invalid: Invalid) -> Self {
        Self::Invalid { digest, invalid: Box::new(invalid) }
    }
}

#[derive(Clone, Debug)]
struct FileListWeighter;

impl Weighter<TreeKey, Arc<[Digest]>> for FileListWeighter {
    fn weight(&self, _: &TreeKey, list: &Arc<[Digest]>) -> u64 {
        const ENTRY_OVERHEAD_BYTES: usize = 128;
        (ENTRY_OVERHEAD_BYTES + size_of_val::<[Digest]>(list)) as u64
    }
}

impl TreeCache {
    /// Creates a cache of about `memory_bytes`. An eighth is for the file lists of `Tree` messages,
    /// and the rest for subtrees. One tree may use six eighths, so that others fit beside it.
    pub fn new(memory_bytes: u64) -> Self {
        let eighth = memory_bytes / 8;
        Self {
            subtrees: Arc::default(),
            memory: TreeMemory::new(7 * eighth, 6 * eighth),
            presence_clock: PresenceClock::new(),
            tree_files: Cache::with_weighter(1_000, eighth, FileListWeighter),
        }
    }
}

impl Trees {
    /// Reads the trees of `instance` from its `cas`.
    pub fn new(instance: InstanceName, cas: Arc<dyn Cas>, cache: Arc<TreeCache>) -> Self {
        Self { instance, cas, cache, index: None }
    }

    /// Sets the index of the bucket behind the CAS, which is refreshed before an input or output is
    /// reported as missing.
    #[must_use]
    pub fn with_index(self, index: Option<Arc<dyn BucketIndex>>) -> Self {
        Self { index, ..self }
    }

    /// The instance whose trees these are.
    pub const fn instance(&self) -> &InstanceName {
        &self.instance
    }

    /// The index of the bucket behind the CAS, if there is a bucket.
    pub(crate) fn index(&self) -> Option<&dyn BucketIndex> {
        self.index.as_deref()
    }

    /// Whether `error` is about a tree that would not fit into the memory even by itself.
    pub fn is_too_large(&self, error: &TreeError) -> bool {
        let limit_bytes = self.cache.memory.per_tree_bytes();
        matches!(error, TreeError::Storage(Error::Full { size_bytes, .. }) if *size_bytes > limit_bytes)
    }

    /// Loads the tree at `root`. Subtrees already in memory are reused without checking that they
    /// are still stored. Equal directories share one value.
    ///
    /// # Errors
    /// [`Error::Missing`] with one missing directory ([`Self::missing`] lists all missing blobs).
    /// [`Error::Full`] if the tree exceeds the memory budget or the wait for memory times out. Also
    /// if a directory is invalid, the tree is too large or too deep, or the store fails.
    pub async fn subtree(&self, root: Digest) -> Result<Arc<Subtree>, TreeError> {
        if let Some(subtree) = self.cache.subtrees.find_and_retain(&self.instance, root) {
            return Ok(subtree);
        }
        let partial = self
            .retry_with_wait_lock(
                |wait_lock| async move { self.read(root, wait_lock.as_ref()).await },
            )
            .await?;
        match partial.missing.first() {
            Some(missing) => Err(Error::Missing(*missing).into()),
            None => self.assemble(root, partial).await,
        }
    }

    /// Lists every blob that a result references: output files, stdout, stderr, and output
    /// directories with their contents.
    ///
    /// The directories inside a `Tree` are not listed, because clients upload only the `Tree`
    /// message.
    ///
    /// # Errors
    /// [`Error::Missing`] if a `Tree` is not stored, or [`TreeError::Invalid`] for an invalid
    /// message.
    pub async fn referenced_blobs(
        &self,
        action: Digest,
        result: &ActionResult,
    ) -> Result<Vec<Digest>, TreeError> {
        let function = action.function();
        let parse =
            |wire| digest(function, wire).map_err(|invalid| TreeError::invalid(action, invalid));
        let files = result.output_files.iter().filter_map(|file| file.digest.as_ref());
        let streams = [&result.stdout_digest, &result.stderr_digest].into_iter().flatten();
        let mut blobs = files.chain(streams).map(parse).collect::<Result<Vec<_>, _>>()?;
        // Boxed, because each cache hit allocates this future, and few results have directories.
        for directory in &result.output_directories {
            if let Some(tree) = &directory.tree_digest {
                let tree = parse(tree)?;
                blobs.push(tree);
                blobs.extend_from_slice(&Box::pin(self.files_of_tree(tree)).await?);
            }
            if let Some(root) = &directory.root_directory_digest {
                let root = parse(root)?;
                let walk = Box::pin(self.walk(root)).await?;
                blobs.extend(walk.digests());
                blobs.extend(walk.missing);
            }
        }
        // The empty blob always exists. Compare the whole digest: size 0 with another hash does not
        // exist.
        let empty = Digest::empty(function);
        blobs.retain(|digest| *digest != empty);
        Ok(blobs)
    }

    async fn files_of_tree(&self, digest: Digest) -> Result<Arc<[Digest]>, TreeError> {
        let key = (self.instance.clone(), digest);
        if let Some(files) = self.cache.tree_files.get(&key) {
            return Ok(files);
        }
        // Cap the reservation at the per-tree limit instead of rejecting a larger `Tree`.
        let bytes = digest.size_bytes().saturating_mul(PARSED_FACTOR);
        let bytes = bytes.min(self.cache.memory.per_tree_bytes());
        // The first attempt takes only free memory. The retry holds the wait lock, and may wait for
        // more.
        let grow = |wait_lock: Option<WaitLock>| async move {
            let mut reservation = Reservation::default();
            let is_reserved = self.grow(&mut reservation, bytes, wait_lock.as_ref()).await?;
            Ok(is_reserved.then_some(reservation))
        };
        let reservation = self.retry_with_wait_lock(grow).await?;
        let bytes = self.message(digest).await?;
        let list = move || {
            let tree = Tree::decode(digest.function(), &bytes)?;
            let files: HashSet<Digest> = tree.files().collect();
            Ok(files.into_iter().collect::<Arc<[Digest]>>())
        };
        let files = if digest.size_bytes() <= MAX_INLINE_PARSE_BYTES {
            list()
        } else {
            blocking("parsing a tree", move || Ok(list())).await?
        };
        let files = files.map_err(|invalid| TreeError::invalid(digest, invalid))?;
        self.cache.tree_files.insert(key, Arc::clone(&files));
        drop(reservation);
        Ok(files)
    }

    async fn message(&self, digest: Digest) -> Result<Bytes> {
        if digest.is_empty() {
            Ok(Bytes::new())
        } else {
            self.cas.get_bytes(digest, MAX_MESSAGE_BYTES).await
        }
    }
}
