//! Checks that all blobs of an input tree exist, skipping recently confirmed subtrees.
//!
//! An existence check counts as a use: the bucket then retains the blob for half of
//! `--expire_after`, and the disk moves it to the end of its eviction order. A positive answer can
//! therefore be reused for a few seconds, and similar trees are checked only where they differ.
//!
//! Lists of missing blobs never rely on cached answers. If anything is missing, the whole tree is
//! rechecked and all cached answers are invalidated.

use std::{
    collections::HashSet,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_digest::Digest;
use tokio::{task, time::Instant};

use super::{Subtree, TreeError, Trees, reading::post_order};
use crate::{Error, Result};

/// How long a positive existence check is reused. Long enough that widely shared subtrees are
/// rarely rechecked, and short enough that blobs in use barely age in the disk's LRU order.
pub const PRESENCE_TTL: Duration = Duration::from_secs(5);

/// The number of digests per `find_missing` call.
const FIND_MISSING_BATCH: usize = 8192;

/// The maximum number of attempts when a tree's blobs appear and disappear during the check.
const MAX_ATTEMPTS: usize = 3;

/// The result of checking a tree's completeness.
#[derive(Debug)]
pub enum TreePresence {
    /// All blobs are stored, and remain for the store's guaranteed lifetime.
    Complete(Arc<Subtree>),
    /// The missing directories and files, without duplicates. Never empty.
    Missing(Vec<Digest>),
}

type DigestIter<'a> = Box<dyn Iterator<Item = Digest> + Send + 'a>;

/// The clock that timestamps successful existence checks.
#[derive(Debug)]
pub(super) struct PresenceClock {
    epoch: Instant,
    /// Checks made at or before this time are invalid.
    invalidated_at: AtomicU64,
}

impl PresenceClock {
    pub(super) fn new() -> Self {
        Self { epoch: Instant::now(), invalidated_at: AtomicU64::new(0) }
    }

    /// Nanoseconds since `epoch`, plus one so that 0 can mean never.
    fn now(&self) -> u64 {
        1 + u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX - 1)
    }

    /// Invalidates all earlier checks.
    fn invalidate(&self) {
        self.invalidated_at.fetch_max(self.now(), Ordering::Relaxed);
    }

    fn is_confirmed(&self, subtree: &Subtree, now: u64) -> bool {
        let confirmed_at = subtree.confirmed_at();
        confirmed_at > self.invalidated_at.load(Ordering::Relaxed)
            && now.saturating_sub(confirmed_at) < PRESENCE_TTL.as_nanos() as u64
    }
}

impl Trees {
    /// Returns the tree at `root` if all its directories and files are stored. Subtrees confirmed
    /// within [`PRESENCE_TTL`] are skipped, so every blob has been marked as used within that
    /// period.
    ///
    /// # Errors
    /// As [`Self::subtree`], except that missing blobs yield [`TreePresence::Missing`].
    pub async fn find(&self, root: Digest) -> Result<TreePresence, TreeError> {
        for _ in 0..MAX_ATTEMPTS {
            match self.subtree(root).await {
                Ok(subtree) if self.is_complete(&subtree).await? => {
                    return Ok(TreePresence::Complete(subtree));
                }
                Ok(_) | Err(TreeError::Storage(Error::Missing(_))) => {}
                Err(error) => return Err(error),
            }
            let mut missing = self.missing(root).await?;
            if let Some(index) = self.index().filter(|_| !missing.is_empty()) {
                // This node may not know another node's latest writes, so look for them first.
                index.catch_up(&self.instance, &missing).await?;
                missing = self.missing(root).await?;
            }
            if !missing.is_empty() {
                return Ok(TreePresence::Missing(missing));
            }
            // The missing blobs were uploaded in the meantime. Try again.
        }
        let error = io::Error::other("its blobs are reported present but cannot be read");
        Err(Error::unavailable(format!("reading the tree {root}"), error).into())
    }

    /// Whether all blobs exist in the subtrees that were not recently confirmed.
    async fn is_complete(&self, subtree: &Arc<Subtree>) -> Result<bool> {
        let presence_clock = &self.cache.presence_clock;
        let now = presence_clock.now();
        let is_unconfirmed = |subtree: &&Arc<Subtree>| !presence_clock.is_confirmed(subtree, now);
        if !is_unconfirmed(&subtree) {
            return Ok(true);
        }
        let to_check = post_order(
            subtree,
            |subtree| subtree.digest(),
            |subtree| subtree.children().map(|(_, below)| below).filter(is_unconfirmed),
        );
        let blobs = to_check.iter().flat_map(|subtree| {
            let files = subtree.directory().files.iter().map(|file| file.digest);
            std::iter::once(subtree.digest()).chain(files)
        });
        if !self.absent(Box::new(blobs)).await?.is_empty() {
            return Ok(false);
        }
        for subtree in to_check {
            // A subtree's confirmation is only as recent as its oldest descendant's.
            let below = subtree.children().map(|(_, below)| below.confirmed_at());
            subtree.set_confirmed_at(below.fold(now, u64::min));
        }
        Ok(true)
    }

    /// Lists the missing directories and files of the tree at `root`, without duplicates. Checks
    /// every blob, which counts as a use of those that exist.
    ///
    /// # Errors
    /// If a directory is invalid, the tree is too large or too deep, or the store fails.
    pub async fn missing(&self, root: Digest) -> Result<Vec<Digest>, TreeError> {
        let walk = self.walk(root).await?;
        let blobs = walk.digests();
        let mut absent = self.absent(Box::new(blobs)).await?;
        absent.extend(&walk.missing);
        if !absent.is_empty() {
            self.cache.presence_clock.invalidate();
        }
        Ok(absent.into_iter().collect())
    }

    /// Returns the missing blobs. Works in batches, to avoid building a list of all digests.
    async fn absent(&self, blobs: DigestIter<'_>) -> Result<HashSet<Digest>> {
        let mut absent = HashSet::new();
        let mut blobs = blobs.peekable();
        while blobs.peek().is_some() {
            let batch: Vec<Digest> = blobs.by_ref().take(FIND_MISSING_BATCH).collect();
            absent.extend(self.cas.find_missing(&batch).await?);
            if batch.len() == FIND_MISSING_BATCH {
                task::yield_now().await;
            }
        }
        Ok(absent)
    }
}
