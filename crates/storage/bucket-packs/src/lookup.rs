//! The read path of the bucket's index: point lookups and ordered scans. Both merge the in-memory
//! entries of recent packs with the sorted runs in the bucket, and retry if a compaction replaces a
//! run meanwhile.

use std::{ops::Range, sync::Arc};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::keys::ObjectKind;
use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};

use super::{
    entry::{Entry, Key, Value},
    index::Index,
    local_index::Freshness,
    manifest::PageId,
    runs::MergedRange,
};

/// How often a lookup starts again because a run has been replaced.
const MAX_LOOKUPS: usize = 6;

impl Index {
    /// The current entry of each key. Entries in retired packs appear as deleted. While an index
    /// page is lost, stored keys may be missed.
    pub(super) async fn look_up(
        self: &Arc<Self>,
        keys: &[Key],
        freshness: Freshness,
    ) -> Result<Vec<Option<Entry>>, Failure> {
        self.catch_up(freshness).await?;
        for _ in 0..MAX_LOOKUPS {
            let (mut found, missing) = self.read_entries(keys).await?;
            let is_recovering = self.local().losses.lookups_wait_until.is_some();
            if (is_recovering || !missing.is_empty()) && !Box::pin(self.is_final(&missing)).await? {
                continue;
            }
            if !missing.is_empty() {
                self.hide_outdated_records(&mut found);
            }
            let retired = self.retired();
            found.iter_mut().flatten().for_each(|entry| *entry = retired.apply(*entry));
            return Ok(found);
        }
        Err(Failure::unknown("other nodes keep replacing the index"))
    }

    pub(super) async fn get(
        self: &Arc<Self>,
        key: Key,
        freshness: Freshness,
    ) -> Result<Option<Entry>, Failure> {
        Ok(self.look_up(&[key], freshness).await?.pop().flatten())
    }

    /// The merged entry of each key, retired or not. For garbage collection, which must not take a
    /// lost page for unreferenced data.
    ///
    /// # Errors
    /// [`Failure::Missing`] if a page is lost.
    pub(super) async fn look_up_stored(
        self: &Arc<Self>,
        keys: &[Key],
    ) -> Result<Vec<Option<Entry>>, Failure> {
        self.catch_up(Freshness::Complete).await?;
        loop {
            let (found, missing) = self.read_entries(keys).await?;
            if missing.is_empty() {
                return Ok(found);
            }
            if self.are_lost(&missing).await? {
                return Err(Failure::Missing);
            }
        }
    }

    /// Whether the newest manifest names all of these missing pages. If not, their run was
    /// replaced.
    pub(super) async fn are_lost(self: &Arc<Self>, missing: &[PageId]) -> Result<bool, Failure> {
        self.force_sync().await?;
        let describe =
            |id: PageId| format!("{} is missing or damaged", self.context.names.page(id));
        Ok(missing.iter().all(|id| self.on_damaged_run(id.run, || describe(*id))))
    }

    /// The entries, and the pages that could not be read.
    async fn read_entries(
        &self,
        keys: &[Key],
    ) -> Result<(Vec<Option<Entry>>, Vec<PageId>), Failure> {
        let (manifest, mut found) = {
            let local = self.local();
            let found: Vec<_> = keys.iter().map(|key| local.get(*key)).collect();
            (Arc::clone(&local.manifest), found)
        };
        let missing = self.runs.look_up(&manifest.runs, keys, &mut found).await?;
        Ok((found, missing))
    }

    /// Waits briefly for a recovery. Returns `false` if the manifest has changed, so that the
    /// lookup should be repeated.
    async fn is_final(self: &Arc<Self>, missing: &[PageId]) -> Result<bool, Failure> {
        if !missing.is_empty() && !self.are_lost(missing).await? {
            return Ok(false);
        }
        let before = self.local().ballot;
        self.wait_for_recovery().await;
        Ok(self.local().ballot == before)
    }

    /// Hides the records that come from sorted runs, because a lost page may have held a newer
    /// version.
    fn hide_outdated_records(&self, found: &mut [Option<Entry>]) {
        let local = self.local();
        for entry in found.iter_mut().flatten().filter(|entry| entry.kind != ObjectKind::Blob) {
            if local.get(entry.key).is_none_or(|recent| recent.value != entry.value) {
                entry.value = Value::Deleted;
            }
        }
    }
}

/// Iterates over the merged entries, retired or not, by key range. If a merge replaces the sorted
/// runs, the scan continues in the new ones.
pub(super) struct IndexScan {
    index: Arc<Index>,
    /// The key space is divided into `1 << bits` ranges.
    bits: u32,
    remaining: Range<u32>,
    ranges: Option<BoxStream<'static, Result<MergedRange, Failure>>>,
}

impl IndexScan {
    pub(super) fn new(index: &Arc<Index>, bits: u32, remaining: Range<u32>) -> Self {
        Self { index: Arc::clone(index), bits, remaining, ranges: None }
    }

    /// A full scan of the newest index.
    pub(super) async fn all(index: &Arc<Index>) -> Result<Self, Failure> {
        index.force_sync().await?;
        let bits = index.local().manifest.bits();
        Ok(Self::new(index, bits, 0..1 << bits))
    }

    /// The next range. The pages that it reports as missing are lost.
    pub(super) async fn next(&mut self) -> Result<Option<MergedRange>, Failure> {
        let Self { index, bits, remaining, ranges } = self;
        loop {
            let open = || {
                let local = index.local();
                let runs = local.manifest.runs.clone();
                let tail =
                    local.tail().filter(|it| remaining.contains(&it.key.page(*bits))).collect();
                drop(local);
                index.runs.merge(&runs, tail, *bits, remaining.clone()).boxed()
            };
            let Some(merged) = ranges.get_or_insert_with(open).try_next().await? else {
                return Ok(None);
            };
            let is_known = |id: &PageId| index.local().losses.damaged_runs.contains(&id.run);
            if merged.missing.iter().all(is_known) || index.are_lost(&merged.missing).await? {
                remaining.start += 1;
                return Ok(Some(merged));
            }
            *ranges = None;
        }
    }
}
