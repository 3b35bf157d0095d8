//! Turns the tail into a run, and merges runs. Both write a new run and then commit a manifest that names it.

use std::{sync::Arc, time::Duration};

use super::{
    commit::{Commit, commit},
    index::{Freshness, Index},
    manifest::{Manifest, Run},
    view::Checkpoint,
};
use crate::{clock_jump::ClockPair, retry::Failure};

/// The age at which pages that no manifest names are deleted. A run that took half as long to write is given up.
pub(super) const ORPHAN_AGE: Duration = Duration::from_secs(24 * 3600);

/// Runs are merged when there are more than this. Each costs a lookup one page.
pub(super) const MAX_RUNS: usize = 4;

/// A merge takes in a run that has at most this many times the entries of all smaller ones.
const GROWTH: u64 = 4;

/// Adds the tail to the manifest as a run. Returns the manifest if it is chosen; it then covers every write that was
/// acknowledged before the call.
pub(super) async fn checkpoint(index: &Arc<Index>) -> Result<Option<Manifest>, Failure> {
    let began = ClockPair::now();
    index.catch_up(Freshness::Newest).await?;
    let Checkpoint { base, entries, series } = index.view().checkpoint(index.context.now_s());
    let run = if entries.is_empty() {
        None
    } else {
        Some(index.runs.write(&[], entries, |_| true).await?)
    };
    // Adding packs a second time could bring back entries that a sweep has dropped.
    let edit = |parent: &Manifest| {
        let runs = parent.runs.iter().copied().chain(run).collect();
        (parent.series == base.series).then(|| Manifest { runs, series, ..parent.clone() })
    };
    publish(index, began, run.as_slice(), &[], edit).await
}

/// Merges the smallest runs.
pub(super) async fn merge_runs(index: &Arc<Index>) -> Result<(), Failure> {
    let began = ClockPair::now();
    let mut runs = index.view().manifest.runs.clone();
    runs.sort_by_key(|run| run.entries);
    let mut count = 2.min(runs.len());
    while runs.get(count).is_some_and(|next| {
        next.entries <= GROWTH * runs[..count].iter().map(|run| run.entries).sum::<u64>()
    }) {
        count += 1;
    }
    let old = &runs[..count];
    let new = index.runs.write(old, Vec::new(), |_| true).await?;
    publish(index, began, &[new], old, |parent| parent.replace_runs(old, new)).await.map(drop)
}

/// Commits an edit that adds the runs `new`, which were begun at `began`, and removes `old`. Deletes whichever are no
/// longer needed, and returns the manifest if it is chosen.
pub(super) async fn publish(
    index: &Arc<Index>,
    began: ClockPair,
    new: &[Run],
    old: &[Run],
    edit: impl FnOnce(&Manifest) -> Option<Manifest>,
) -> Result<Option<Manifest>, Failure> {
    let edit = |parent: &Manifest| edit(parent).filter(|_| began.elapsed() < ORPHAN_AGE / 2);
    let outcome = commit(&index.context, edit).await?;
    index.catch_up(Freshness::Newest).await?;
    match outcome {
        Commit::Chosen(manifest) => {
            index.runs.delete(old).await;
            Ok(Some(manifest))
        }
        Commit::Declined => {
            index.runs.delete(new).await;
            Ok(None)
        }
        Commit::Contested => Ok(None),
    }
}
