//! The background loops that schedule maintenance of the bucket: index sync, checkpoints, merges of
//! sorted runs, garbage collection (sweeps) and recovery.
//!
//! There is no leader. Every node watches for due work and waits in proportion to its rank among
//! the live nodes, so normally the first node does it. Two nodes that do it at once only waste
//! requests.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::policy::ExpiryPolicy;
use bbb_sync::Backoff;
use tokio::time::{self, Instant};

use super::{
    context::Context,
    index::Index,
    items::ItemStore,
    job::{MaintenanceJob, SAVE_EVERY},
    local_index::Freshness,
    merge::{MAX_RUNS, checkpoint, merge_runs, mergeable_runs},
    recovery::recover_if_needed,
    sweep::sweep,
    times::{JOB_GRACE_S, RENEW_EVERY, SYNC_TTL},
};

/// A starting node reads each pack of the tail. A checkpoint is due at this many.
const MAX_TAIL_PACKS: usize = 512;

/// A checkpoint is also due at this many packs, once none has been added for [`QUIET`].
const QUIET_TAIL_PACKS: usize = 32;
const QUIET: Duration = Duration::from_secs(3);

/// A checkpoint is also due at this many series whose writers no longer renew their registration.
/// It closes them, so that nodes stop tracking them.
const MAX_LAPSED: usize = 8;

/// How long each rank waits longer than the one before it.
const DELAY_PER_RANK: Duration = Duration::from_secs(2);

/// A node does not sweep this soon after its start, when other nodes may be about to start too.
const START_PAUSE: Duration = Duration::from_secs(20);

/// Later ranks wait no longer than this one.
const LAST_RANK: u32 = 8;

/// The longest time between two sweeps under a size limit.
const LIMITED_SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// The pause after a failure.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Keeps the local index, the clock and the rules of expiry current. Never returns.
pub(super) async fn refresh(index: &Arc<Index>) {
    let context = &index.context;
    loop {
        // An idle node, too, learns of retired packs within a minute.
        let halfway = async {
            time::sleep(RENEW_EVERY / 2).await;
            index.catch_up(Freshness::State).await
        };
        let _repeated_below = tokio::join!(halfway, time::sleep(RENEW_EVERY));
        let refresh = async {
            if context.expiry_policies.in_force() != ExpiryPolicy::KEEP_ALL {
                context.expiry_policies.refresh().await?;
            }
            index.refresh().await
        };
        if let Err(error) = refresh.await {
            tracing::debug!(%error, "Failed to refresh the bucket's index");
        }
    }
}

/// Makes checkpoints when they are due. Never returns.
pub(super) async fn checkpoint_loop(index: &Arc<Index>) {
    let mut failures = 0;
    let mut due_since: Option<Instant> = None;
    let mut generation = index.local().generation();
    let mut changed_at = Instant::now();
    loop {
        let changed = index.changed.notified();
        let now = Instant::now();
        let (due, rank_delay) = {
            let local = index.local();
            if generation != local.generation() {
                generation = local.generation();
                changed_at = now;
            }
            let is_long = local.tail_len() > index.max_tail_len / 2
                || local.tail_packs() > MAX_TAIL_PACKS
                || local.lapsed_series_count() > MAX_LAPSED;
            due_since = is_long.then(|| due_since.unwrap_or(now));
            let quiet = (local.tail_packs() > QUIET_TAIL_PACKS).then_some(changed_at + QUIET);
            // This node's writes wait while its tail is full, and nodes with more memory may see no
            // need for a checkpoint. So this node shortens its delay.
            let is_full = local.tail_len() > index.max_tail_len;
            let rank_delay = DELAY_PER_RANK * local.rank().min(LAST_RANK);
            (due_since.or(quiet), if is_full { rank_delay / LAST_RANK } else { rank_delay })
        };
        let Some(due) = due else {
            changed.await;
            continue;
        };
        if now < due + rank_delay {
            let _unchanged = time::timeout_at(due + rank_delay, changed).await;
            continue;
        }
        due_since = None;
        // The ballot is the manifest's version. If it changes, another node may have done the work.
        let before = index.local().ballot;
        let attempt = async {
            index.force_sync().await?;
            if index.local().ballot == before { checkpoint(index).await.map(drop) } else { Ok(()) }
        };
        back_off_after_failure(
            attempt.await,
            "make a checkpoint of the bucket's index",
            &mut failures,
        )
        .await;
    }
}

/// Merges runs when there are too many. Never returns.
pub(super) async fn merge_loop(index: &Arc<Index>) {
    let mut failures = 0;
    let is_due = || mergeable_runs(index, &[]).len() > MAX_RUNS;
    loop {
        wait_until(index, is_due).await;
        time::sleep(rank_delay(index)).await;
        let attempt = async {
            // The semaphore is never closed.
            let _permit = index.merge_lock.acquire().await;
            index.catch_up(Freshness::State).await?;
            if is_due() {
                MaintenanceJob::Merge.run(&index.context, Box::pin(merge_runs(index))).await
            } else {
                Ok(())
            }
        };
        back_off_after_failure(attempt.await, "merge runs of the bucket's index", &mut failures)
            .await;
    }
}

/// Recovers from the losses that this node finds. Never returns.
pub(super) async fn recovery_loop(index: &Arc<Index>, has_format_2: bool) {
    let mut failures = 0;
    let is_due = || {
        let losses = &index.local().losses;
        losses.requested > losses.completed || !losses.damaged_runs.is_empty()
    };
    loop {
        wait_until(index, is_due).await;
        let attempt = async {
            if has_format_2 {
                index.context.restore_version().await?;
            }
            recover_if_needed(index).await
        };
        let outcome = MaintenanceJob::Recovery.run(&index.context, Box::pin(attempt)).await;
        // Builds may wait for this, so the pauses stay short while another node recovers.
        if let Err(Failure::Conflict) = outcome {
            failures = failures.min(3);
        }
        back_off_after_failure(outcome, "recover from a loss in the bucket", &mut failures).await;
    }
}

/// Sweeps when that is due. Never returns.
pub(super) async fn sweep_loop(items: &ItemStore, has_format_2: bool) {
    let ItemStore { context, index, .. } = items;
    let mut failures = 0;
    let is_due = || has_format_2 && is_sweep_due(index);
    time::sleep(START_PAUSE).await;
    loop {
        if !is_due() {
            time::sleep(SAVE_EVERY).await;
            continue;
        }
        time::sleep(rank_delay(index)).await;
        let attempt = async {
            index.catch_up(Freshness::State).await?;
            if is_due() {
                MaintenanceJob::Sweep.run(context, Box::pin(sweep(items))).await
            } else {
                Ok(())
            }
        };
        back_off_after_failure(attempt.await, "sweep the bucket", &mut failures).await;
    }
}

/// A sixteenth of `--expire_after`, between five minutes and a day.
pub(super) fn sweep_interval(context: &Context) -> Duration {
    let day = Duration::from_secs(JOB_GRACE_S.into());
    let longest = context.settings.limit_bytes.map_or(day, |_| LIMITED_SWEEP_INTERVAL);
    (context.expiry_policies.in_force().longest() / 16).clamp(SYNC_TTL, longest)
}

fn is_sweep_due(index: &Index) -> bool {
    let context = &index.context;
    let local = index.local();
    // The last sweep lies in the future if the server's clock was ahead.
    let since_s = context.now_s().abs_diff(local.manifest.swept_at);
    let is_wanted = u64::from(since_s) >= sweep_interval(context).as_secs()
        || context.settings.limit_bytes.is_some_and(|limit| local.manifest.evicts_below(limit));
    // A sweep needs a stored manifest, an intact index, and room to write.
    is_wanted
        && local.ballot.is_some()
        && local.losses.damaged_runs.is_empty()
        && !context.is_full()
}

/// How long this node leaves due work to the nodes that rank before it.
pub(super) fn rank_delay(index: &Index) -> Duration {
    DELAY_PER_RANK * index.local().rank().min(LAST_RANK)
}

async fn wait_until(index: &Index, is_due: impl Fn() -> bool) {
    loop {
        let changed = index.changed.notified();
        if is_due() {
            return;
        }
        changed.await;
    }
}

/// Backs off after a failure or a conflict with another node. Success resets `failures`.
pub(super) async fn back_off_after_failure(
    outcome: Result<(), Failure>,
    work: &str,
    failures: &mut u32,
) {
    match outcome {
        Ok(()) => return *failures = 0,
        // A lost page and a full bucket have reports of their own.
        Err(Failure::Conflict | Failure::Missing | Failure::Full(_)) => {}
        Err(error) => {
            tracing::warn!(
                id = "bucket_upkeep_failed", %error,
                "Failed to {work}; will retry. If this lasts, check the bucket and its permissions"
            );
        }
    }
    time::sleep(RETRY.jittered(*failures)).await;
    *failures = failures.saturating_add(1);
}
