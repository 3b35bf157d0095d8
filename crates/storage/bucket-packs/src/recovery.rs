//! Makes the index agree with the packs again after the bucket has lost objects. It deletes no
//! pack.
//!
//! The steps are the same for every loss, and for `bucket check --repair`: make all nodes reload
//! the index, publish the absent packs as retired, make a checkpoint, rebuild the index if it is
//! damaged, and index the packs that it lacks.
//!
//! Retired packs are published in *notices*, objects that every node reads. A [`UsageScan`] walks
//! the index to find the packs that its entries point into.

use std::sync::Arc;

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::policy::CLOCK_ERROR;

use super::{
    index::Index,
    inventory::{PackInventory, confirm_absent},
    merge::checkpoint,
    pack_set::PackSet,
    rebuild::{DamagedItems, index_stray_packs, rebuild_index},
    retired::RetirementNotice,
    times::SYNC_TTL_S,
    usage_scan::{SweepRules, UsageScan},
};

/// Runs the recovery that this node has requested, unless another node has completed one that began
/// after the request.
pub(super) async fn recover_if_needed(index: &Arc<Index>) -> Result<(), Failure> {
    index.force_sync().await?;
    let error_s = 2 * CLOCK_ERROR.as_secs() as u32;
    let now = index.context.now_s();
    let (requested, is_recovered) = {
        let local = index.local();
        // The start times that are surely after the request and not in the future, despite clock
        // error.
        let after_request = local.losses.requested_at + error_s..now + error_s;
        // Damaged runs still need a rebuild, and series whose writer is gone need a checkpoint.
        let is_intact = local.losses.damaged_runs.is_empty() && local.lapsed_series_count() == 0;
        (
            local.losses.requested,
            is_intact && after_request.contains(&local.retired.all.recovered_at),
        )
    };
    if !is_recovered {
        recover(index, None).await?;
    }
    let mut local = index.local();
    local.losses.completed = requested;
    if local.losses.requested == requested {
        local.losses.lookups_wait_until = None;
        local.retired.clear_unpublished();
    }
    drop(local);
    index.changed.notify_waiters();
    Ok(())
}

/// Runs one recovery. With `repair`, it always rebuilds the index, drops the damaged items, and
/// reinstates retired packs that exist again.
pub(super) async fn recover(
    index: &Arc<Index>,
    repair: Option<&DamagedItems>,
) -> Result<(), Failure> {
    let context = &index.context;
    context.check_clock().await?;
    let now = context.now_s();
    context.publish_change().await?;
    index.reload().await?;
    let base = Arc::unwrap_or_clone(Arc::clone(&index.local().manifest));
    let mut usage = UsageScan::new(SweepRules::new(now, context.expiry_policies.in_force(), base));
    // Keys are evenly distributed, so the first ranges of a large index already reveal most of what
    // is lost.
    usage.step(index).await?;
    let mut inventory = retire_absent(index, &usage).await?;
    if !usage.is_done() {
        usage.finish(index).await?;
        inventory = retire_absent(index, &usage).await?;
    }
    checkpoint(index).await?;
    if let Some(damaged) = repair {
        amend_notices(index, |notice| notice.packs = inventory.without_present(&notice.packs))
            .await?;
        rebuild_index(index, Some(damaged)).await?;
    } else if !index.local().losses.damaged_runs.is_empty() {
        rebuild_index(index, None).await?;
    }
    index_stray_packs(index, &inventory).await?;
    amend_notices(index, |notice| notice.recovered_at = now).await
}

/// The absent packs that index entries point into. `inventory` must be newer than the scan. Logs
/// the packs that were in use.
pub(super) async fn find_absent(
    index: &Index,
    usage: &UsageScan,
    inventory: &PackInventory,
) -> Result<PackSet, Failure> {
    let absent = inventory.absent(usage.packs().map(|(id, _)| id));
    let known = published_notices(index).union.packs;
    confirm_absent(&index.context, &absent, &known).await?;
    let lost = usage
        .packs()
        .filter(|(id, bytes)| *bytes > 0 && absent.contains(*id) && !known.contains(*id));
    let (ids, sizes): (Vec<_>, Vec<_>) = lost.unzip();
    if let Some(first) = ids.first() {
        let bytes: u64 = sizes.iter().sum();
        let key = index.context.names.pack(*first);
        index.log_loss(format!(
            "packs are missing: {} with {bytes} bytes in use, such as {key}",
            ids.len()
        ));
    }
    Ok(absent)
}

/// The retirement notices in the bucket, as last read.
pub(super) struct PublishedNotices {
    pub(super) union: RetirementNotice,
    pub(super) ids: Vec<u64>,
}

pub(super) fn published_notices(index: &Index) -> PublishedNotices {
    let notices = index.local().retired.published.clone();
    PublishedNotices {
        union: notices.values().fold(RetirementNotice::default(), |all, it| all.union(it)),
        ids: notices.into_keys().collect(),
    }
}

async fn retire_absent(index: &Arc<Index>, usage: &UsageScan) -> Result<PackInventory, Failure> {
    let inventory = PackInventory::list(&index.context).await?;
    let absent = find_absent(index, usage, &inventory).await?;
    amend_notices(index, |notice| notice.packs = notice.packs.union(&absent)).await?;
    Ok(inventory)
}

/// Replaces the published lists of retired packs by their union, as edited by `amend`.
async fn amend_notices(
    index: &Arc<Index>,
    amend: impl FnOnce(&mut RetirementNotice),
) -> Result<(), Failure> {
    let PublishedNotices { union: mut notice, ids: replaced } = published_notices(index);
    // A retired pack may have held a chunk of any large blob. Nodes take up to `SYNC_TTL_S` to read
    // this notice, and may record a use of such a blob meanwhile. So only a later use proves that a
    // large blob is complete.
    notice.verify_chunks_before = index.context.now_s() + SYNC_TTL_S;
    amend(&mut notice);
    index.publish_notice(&notice, &replaced).await
}
