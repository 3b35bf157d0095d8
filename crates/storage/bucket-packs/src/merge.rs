//! Checkpoints and compacts the bucket's index, as in an LSM tree. A checkpoint flushes the
//! in-memory entries of recent packs (the tail) to a sorted run. A merge combines sorted runs, so
//! that lookups read fewer pages. Both write a new run, and then commit a manifest that names it.
//!
//! A large merge proceeds by key range and saves its progress, so any node can resume it. Its pages
//! depend only on its [`MergePlan`], so two nodes that work on it write the same bytes.

use std::{future::ready, sync::Arc};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::{clock_jump::ClockPair, keys::ObjectKind};
use futures::TryStreamExt as _;
use prost::Message;

use super::{
    commit::{CommitOutcome, commit},
    entry::Entry,
    index::Index,
    job::{MaintenanceJob, SavedProgress},
    local_index::Checkpoint,
    manifest::{Manifest, SortedRun},
    retired::RetirementNotice,
    times::JOB_GRACE_S,
    usage_scan::SweepRules,
};

/// Runs are merged when there are more than this. Each costs a lookup one page.
pub(super) const MAX_RUNS: usize = 4;

/// A merge takes in a run that has at most this many times the entries of all smaller ones.
const SIZE_RATIO: u64 = 4;

/// The inputs, output and progress of a merge.
#[derive(Clone, PartialEq, Message)]
pub(super) struct MergePlan {
    #[prost(message, repeated, tag = "1")]
    old: Vec<SortedRun>,
    /// The output. Its `entries` count only the pages below `next_page`.
    #[prost(message, required, tag = "2")]
    pub(super) new: SortedRun,
    #[prost(uint32, tag = "3")]
    next_page: u32,
    /// Set for a *compaction*, which merges all runs and drops what has expired or is retired.
    #[prost(message, optional, tag = "4")]
    rules: Option<SweepRules>,
    #[prost(message, required, tag = "5")]
    retired: RetirementNotice,
}

/// Adds the tail to the manifest as a run. The manifest then covers every write that was
/// acknowledged before the call.
pub(super) async fn checkpoint(index: &Arc<Index>) -> Result<Manifest, Failure> {
    let began = ClockPair::now();
    index.force_sync().await?;
    let Checkpoint { base, entries, pack_bytes, series } =
        index.local().checkpoint(index.context.now_s());
    let run = if entries.is_empty() { None } else { Some(index.runs.write(&[], entries).await?) };
    // If the manifest's series have changed, another node has made a checkpoint of the same packs.
    // Decline then: adding them twice could bring back entries that a sweep has dropped.
    let edit = |parent: &Manifest| {
        let runs = parent.runs.iter().copied().chain(run).collect();
        let stored_bytes = parent.stored_bytes.map(|bytes| bytes + pack_bytes);
        (parent.series == base.series).then(|| Manifest {
            runs,
            series,
            stored_bytes,
            ..parent.clone()
        })
    };
    commit_runs(index, began, run.as_slice(), edit).await
}

/// Resumes an interrupted merge, or else merges the smallest runs.
pub(super) async fn merge_runs(index: &Arc<Index>) -> Result<(), Failure> {
    let (mut saved, interrupted) = load_interrupted(index).await?;
    let plan = interrupted
        .unwrap_or_else(|| MergePlan::new(index, smallest_runs(mergeable_runs(index, &[]))));
    if plan.old.is_empty() { Ok(()) } else { plan.run(index, &mut saved).await }
}

/// Merges all runs into one, dropping the entries that have expired by `rules` or are `retired`.
/// Skips that if this sweep has already compacted.
pub(super) async fn compact(
    index: &Arc<Index>,
    rules: &SweepRules,
    retired: &RetirementNotice,
) -> Result<(), Failure> {
    let (mut saved, interrupted) = load_interrupted(index).await?;
    if let Some(plan) = interrupted {
        plan.run(index, &mut saved).await?;
    }
    if index.local().manifest.compacted_at == rules.now {
        return Ok(());
    }
    let all = MergePlan::new(index, checkpoint(index).await?.runs);
    MergePlan { rules: Some(rules.clone()), retired: retired.clone(), ..all }
        .run(index, &mut saved)
        .await
}

/// The undamaged runs, except those that another merge has `taken`.
pub(super) fn mergeable_runs(index: &Index, taken: &[SortedRun]) -> Vec<SortedRun> {
    let local = index.local();
    let is_free =
        |run: &SortedRun| !taken.contains(run) && !local.losses.damaged_runs.contains(&run.id);
    local.manifest.runs.iter().copied().filter(is_free).collect()
}

/// The runs to merge next: the two smallest, and further ones within [`SIZE_RATIO`].
pub(super) fn smallest_runs(mut runs: Vec<SortedRun>) -> Vec<SortedRun> {
    runs.sort_by_key(|run| run.entries);
    let mut count = 2.min(runs.len());
    while runs
        .get(count)
        .is_some_and(|run| run.entries <= SIZE_RATIO * SortedRun::total_entries(&runs[..count]))
    {
        count += 1;
    }
    runs.truncate(count);
    runs
}

async fn load_interrupted(
    index: &Arc<Index>,
) -> Result<(SavedProgress<'_>, Option<MergePlan>), Failure> {
    let (mut saved, mut interrupted) =
        SavedProgress::load::<MergePlan>(&index.context, MaintenanceJob::Merge).await?;
    if let Some(plan) = &interrupted
        && !plan.is_valid(index).await?
    {
        interrupted = None;
        saved.delete().await;
    }
    Ok((saved, interrupted))
}

impl MergePlan {
    fn new(index: &Index, old: Vec<SortedRun>) -> Self {
        Self { new: index.runs.new_run(SortedRun::total_entries(&old)), old, ..Self::default() }
    }

    /// Whether all `1 << bits` pages of the new run are written.
    const fn is_written(&self) -> bool {
        self.next_page >> self.new.bits > 0
    }

    async fn is_valid(&self, index: &Arc<Index>) -> Result<bool, Failure> {
        let are_rules_valid = match &self.rules {
            Some(rules) => rules.are_valid(index).await?,
            None => true,
        };
        let runs = mergeable_runs(index, &[]);
        Ok(are_rules_valid && self.old.iter().all(|run| runs.contains(run)))
    }

    async fn run(
        mut self,
        index: &Arc<Index>,
        saved: &mut SavedProgress<'_>,
    ) -> Result<(), Failure> {
        let began = ClockPair::now();
        let is_resumed = self.next_page > 0;
        // A merge that takes only one step has no progress worth saving.
        if !is_resumed && index.runs.step(self.new.bits, 0).end == 1 << self.new.bits {
            return self.run_at_once(index).await;
        }
        while !self.is_written() {
            self.step(index).await?;
            saved.save_if_due(&self).await;
            // Checkpoints keep adding runs during a long merge.
            let others = mergeable_runs(index, &self.old);
            if others.len() > MAX_RUNS {
                Self::new(index, smallest_runs(others)).run_at_once(index).await?;
            }
        }
        saved.save(&self).await;
        // If the merge was paused for a day, a sweep may have deleted its pages as orphans.
        if is_resumed && !self.has_all_pages(index).await? {
            saved.delete().await;
            return Err(Failure::Missing);
        }
        // Another node may commit this run, so this one never deletes it.
        self.commit(index, began, &[]).await?;
        saved.delete().await;
        Ok(())
    }

    /// Runs a short merge without saving its progress.
    async fn run_at_once(mut self, index: &Arc<Index>) -> Result<(), Failure> {
        let began = ClockPair::now();
        while !self.is_written() {
            if let Err(failure) = self.step(index).await {
                index.runs.delete(&[self.new]).await;
                return Err(failure);
            }
        }
        self.commit(index, began, &[self.new]).await
    }

    async fn step(&mut self, index: &Arc<Index>) -> Result<(), Failure> {
        let numbers = index.runs.step(self.new.bits, self.next_page);
        let expiry = self.rules.as_ref().map(SweepRules::expiry);
        let keep = |stored: Entry| {
            let entry = self.retired.apply(stored);
            // A record in a retired pack stays as a tombstone, to hide older versions. A blob needs
            // none.
            let is_lost_blob = entry != stored && entry.kind == ObjectKind::Blob;
            (!is_lost_blob && expiry.is_none_or(|expiry| expiry.keeps(&entry))).then_some(entry)
        };
        let merged = index.runs.merge(&self.old, Vec::new(), self.new.bits, numbers.clone());
        let pages = merged.and_then(|range| async move {
            if !range.missing.is_empty() {
                index.are_lost(&range.missing).await?;
            }
            Ok(range.into_complete()?.into_iter().filter_map(keep).collect())
        });
        let entries = index.runs.write_pages(self.new, numbers.start, Box::pin(pages)).await?;
        self.new.entries += entries;
        self.next_page = numbers.end;
        Ok(())
    }

    async fn has_all_pages(&self, index: &Index) -> Result<bool, Failure> {
        let names = &index.context.names;
        let listed = index.context.store.list(names.folder("index"));
        let count = listed.try_fold(0, |count, meta| {
            let is_own = names.parse_page(&meta.location).is_some_and(|it| it.run == self.new.id);
            ready(Ok(count + u32::from(is_own)))
        });
        Ok(count.await? == self.next_page)
    }

    async fn commit(
        &self,
        index: &Arc<Index>,
        began: ClockPair,
        own: &[SortedRun],
    ) -> Result<(), Failure> {
        let is_valid = self.is_valid(index).await?;
        let edit = |parent: &Manifest| {
            let mut manifest = parent.replace_runs(&self.old, self.new);
            manifest.compacted_at = self.rules.as_ref().map_or(parent.compacted_at, |it| it.now);
            let fits = self.old.iter().all(|run| parent.runs.contains(run))
                && self.rules.as_ref().is_none_or(|rules| rules.are_valid_for(parent));
            (is_valid && fits).then_some(manifest)
        };
        commit_runs(index, began, own, edit).await.map(drop)
    }
}

/// Commits a manifest edit whose new runs were begun at `began`, and returns the committed
/// manifest. On success, deletes the runs that the edit removes. If the commit is declined, deletes
/// the new runs in `own`.
///
/// # Errors
/// [`Failure::Conflict`] if `edit` declines, or the commit conflicts with another node's.
pub(super) async fn commit_runs(
    index: &Arc<Index>,
    began: ClockPair,
    own: &[SortedRun],
    edit: impl FnOnce(&Manifest) -> Option<Manifest>,
) -> Result<Manifest, Failure> {
    let mut old = Vec::new();
    let edit = |parent: &Manifest| {
        old.clone_from(&parent.runs);
        // Decline well before a sweep could delete the new pages as orphans.
        edit(parent).filter(|_| began.elapsed().as_secs() < u64::from(JOB_GRACE_S / 2))
    };
    match commit(index, edit).await? {
        CommitOutcome::Chosen(manifest) => {
            index.force_sync().await?;
            old.retain(|run| manifest.runs.iter().all(|kept| kept.id != run.id));
            index.runs.delete(&old).await;
            return Ok(manifest);
        }
        CommitOutcome::Declined => index.runs.delete(own).await,
        CommitOutcome::Contested => {}
    }
    // The commit may have failed because the manifest is lost, which only a new listing reveals.
    index.reload().await?;
    Err(Failure::Conflict)
}
