//! Decides when a node refreshes its view, makes a checkpoint, merges runs and sweeps.
//!
//! Every node watches for work that is due. Each waits in proportion to its rank, so the first that runs does it.
//! Two nodes that do it at once only waste requests.

use std::{sync::Arc, time::Duration};

use bbb_sync::Backoff;
use tokio::time::{self, Instant};

use super::{
    index::{Freshness, Index},
    items::Items,
    merge::{MAX_RUNS, checkpoint, merge_runs},
    sweep::sweep,
};
use crate::{lifetime::Policy, retry::Failure};

/// How often an idle node refreshes its view, which must stay younger than `VIEW_TTL`.
const REFRESH_EVERY: Duration = Duration::from_secs(2 * 60);

/// A starting node reads each pack of the tail. A checkpoint is due at this many.
const MAX_TAIL_PACKS: usize = 512;

/// It is also due at this many, once no pack has been added for [`QUIET`].
const QUIET_TAIL_PACKS: usize = 32;
const QUIET: Duration = Duration::from_secs(3);

/// And it is due at this many series that can be closed.
const MAX_LAPSED: usize = 8;

/// How long each rank waits longer than the one before it: for a checkpoint, for a merge and for a sweep.
const CHECKPOINT_TURN: Duration = Duration::from_secs(2);
const MERGE_TURN: Duration = Duration::from_secs(60);
const SWEEP_TURN: Duration = Duration::from_secs(15 * 60);

/// A node does not sweep this soon after its start, when other nodes may be about to start too.
const START_PAUSE: Duration = Duration::from_secs(60);

/// Later ranks wait no longer than this one.
const LAST_RANK: u32 = 8;

/// A sweep is due after a sixteenth of `--expire_after`, within these bounds. With a size limit the longest is an hour.
const MIN_SWEEP_INTERVAL: Duration = Duration::from_secs(5 * 60);
const MAX_SWEEP_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const LIMITED_SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// The pause after a failure.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Keeps the view, the clock and the rules of expiry current. Never returns.
pub(super) async fn refresh(index: &Arc<Index>) {
    let context = &index.context;
    loop {
        time::sleep(REFRESH_EVERY).await;
        let refresh = async {
            if context.registry.policy() != Policy::KEEP_ALL {
                context.registry.refresh().await?;
            }
            index.refresh().await
        };
        if let Err(error) = refresh.await {
            tracing::debug!(%error, "Failed to refresh the bucket's index");
        }
    }
}

/// Makes checkpoints when they are due. Never returns.
pub(super) async fn make_checkpoints(index: &Arc<Index>) {
    let mut failures = 0;
    let mut due_since: Option<Instant> = None;
    let mut last_change = (index.view().generation(), Instant::now());
    loop {
        let changed = index.changed.notified();
        let now = Instant::now();
        let (due, turn) = {
            let view = index.view();
            if last_change.0 != view.generation() {
                last_change = (view.generation(), now);
            }
            let is_long = view.tail_len() > index.max_tail_len / 2
                || view.tail_packs() > MAX_TAIL_PACKS
                || view.lapsed() > MAX_LAPSED;
            due_since = is_long.then(|| due_since.unwrap_or(now));
            let quiet = (view.tail_packs() > QUIET_TAIL_PACKS).then_some(last_change.1 + QUIET);
            // This node's writes wait while its tail is full, and other nodes may have more memory.
            let is_full = view.tail_len() > index.max_tail_len;
            let turn = CHECKPOINT_TURN * view.rank().min(LAST_RANK);
            (due_since.or(quiet), if is_full { turn / LAST_RANK } else { turn })
        };
        let Some(due) = due else {
            changed.await;
            continue;
        };
        if now < due + turn {
            let _unchanged = time::timeout_at(due + turn, changed).await;
            continue;
        }
        due_since = None;
        let before = index.view().ballot;
        let attempt = async {
            index.catch_up(Freshness::Newest).await?;
            let is_done = index.view().ballot != before;
            Ok(is_done || checkpoint(index).await?.is_some())
        };
        back_off(attempt.await, "make a checkpoint of the bucket's index", &mut failures).await;
    }
}

/// Merges runs and sweeps when that is due. Sweeps only while `may_sweep` is true. Never returns.
pub(super) async fn compact(items: &Items, may_sweep: impl Fn() -> bool) {
    let Items { context, index, .. } = items;
    let mut failures = 0;
    let mut many_runs_since: Option<Instant> = None;
    let started = Instant::now();
    loop {
        let changed = index.changed.notified();
        let (runs, swept_at, rank, is_loaded) = {
            let view = index.view();
            let rank = view.rank().min(LAST_RANK);
            (view.manifest.runs.len(), view.manifest.swept_at, rank, view.ballot.is_some())
        };
        many_runs_since = (runs > MAX_RUNS).then(|| many_runs_since.unwrap_or_else(Instant::now));
        let until_merge =
            many_runs_since.map(|since| (MERGE_TURN * rank).saturating_sub(since.elapsed()));
        let sweep_at = Duration::from_secs(swept_at.into()) + sweep_interval(items);
        // After a time without nodes, the sweep is overdue for all ranks.
        let turn_begins =
            sweep_at.max(context.now().saturating_sub(started.elapsed()) + START_PAUSE);
        let until_sweep = (turn_begins + SWEEP_TURN * rank).saturating_sub(context.now());
        let until_sweep = (is_loaded && may_sweep()).then_some(until_sweep);
        if until_sweep == Some(Duration::ZERO) {
            let attempt = async {
                index.catch_up(Freshness::Newest).await?;
                let is_done = index.view().manifest.swept_at != swept_at;
                Ok(is_done || sweep(items).await?)
            };
            back_off(attempt.await, "sweep the bucket", &mut failures).await;
        } else if until_merge == Some(Duration::ZERO) {
            let before = index.view().ballot;
            let merged = merge_runs(index).await.map(|()| index.view().ballot != before);
            back_off(merged, "merge runs of the bucket's index", &mut failures).await;
        } else {
            let wait =
                [until_merge, until_sweep].into_iter().flatten().fold(REFRESH_EVERY, Duration::min);
            let _unchanged = time::timeout(wait, changed).await;
        }
    }
}

fn sweep_interval(items: &Items) -> Duration {
    let context = &items.context;
    let longest = if context.settings.limit_bytes.is_some() {
        LIMITED_SWEEP_INTERVAL
    } else {
        MAX_SWEEP_INTERVAL
    };
    (context.registry.policy().longest() / 16).clamp(MIN_SWEEP_INTERVAL, longest)
}

/// Waits after work that failed, or that another node got in the way of.
async fn back_off(outcome: Result<bool, Failure>, work: &str, failures: &mut u32) {
    match outcome {
        Ok(true) => return *failures = 0,
        // Another node has replaced a run that this work was reading.
        Ok(false) | Err(Failure::Missing) => {}
        Err(error) => tracing::warn!(%error, "Failed to {work}; will retry"),
    }
    time::sleep(RETRY.jittered(*failures)).await;
    *failures = failures.saturating_add(1);
}
