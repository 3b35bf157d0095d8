//! Emergency eviction for a bucket that refuses writes because it is full. Unlike normal garbage
//! collection, it needs no successful write.
//!
//! A node deletes packs in steps until the bucket accepts an object as large as the one that it
//! refused: first the unused packs, then the least recently used ones. The rest of the protocol
//! treats them as lost packs.
//!
//! The choice depends only on the index and the [`Baseline`], the bytes in use when the bucket
//! became full. So all nodes choose the same packs, and a step that several nodes take counts once.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::retry::Failure;
use tokio::time::{self, Instant};

use super::{
    baseline::Baseline,
    context::Context,
    entry::PackId,
    garbage,
    index::Index,
    inventory::{PackInventory, confirm_absent},
    items::{ItemStore, run_cpu_bound},
    loose,
    manifest::Manifest,
    pack::MAX_PACK_BYTES,
    pack_set::PackSet,
    recovery::{PublishedNotices, published_notices},
    times::{RENEW_EVERY, SYNC_LEASE, SYNC_TTL},
    upkeep::rank_delay,
    usage_scan::{NEVER_UNUSED, SweepRules, UsageScan},
};

struct EvictionStep {
    pause_before: Duration,
    /// The share of the [`Baseline`] that the step leaves.
    keep_percent: u64,
}

/// The steps, of which the last repeats.
///
/// The first pauses spare a bucket that is full for a moment. The later ones wait for servers that
/// count their bytes with a delay. If the bucket is still full after the last step, other data
/// fills it, and deleting more would not help.
const STEPS: [EvictionStep; 5] = [
    EvictionStep { pause_before: Duration::ZERO, keep_percent: 100 },
    EvictionStep { pause_before: Duration::from_secs(20), keep_percent: 80 },
    EvictionStep { pause_before: Duration::from_secs(2 * 60), keep_percent: 60 },
    EvictionStep { pause_before: Duration::from_secs(10 * 60), keep_percent: 40 },
    EvictionStep { pause_before: Duration::from_secs(60 * 60), keep_percent: 20 },
];

/// Makes space whenever the bucket refuses a write. Never returns.
pub(super) async fn evict_when_full(items: &ItemStore, has_format_2: bool) {
    let attempts = &items.context.store.counters.attempts;
    loop {
        attempts.wait_for_refusal().await;
        if has_format_2 {
            items.writer.set_paused(true);
            let gone = delete_until_writable(items).await;
            // Publish before writes resume, so that clients find the same blobs missing on all
            // nodes.
            publish_deleted(&items.index, gone).await;
            items.writer.set_paused(false);
        }
        attempts.forget_refusals();
    }
}

/// Takes the [`STEPS`] until the bucket stops reporting that it is full. Returns the packs that are
/// gone.
async fn delete_until_writable(items: &ItemStore) -> PackSet {
    let ItemStore { context, index, writer, .. } = items;
    let mut gone = PackSet::default();
    let mut baseline = Baseline::default();
    let mut step = 0;
    let mut due = Instant::now() + rank_delay(index);
    let paused_until = Instant::now() + SYNC_TTL;
    loop {
        // Writes wait only while there is a reason to expect space: the first step that evicts live
        // data is still to come, or packs were deleted and the server may not have counted that
        // yet.
        let expects_space = (step < 2 || !gone.is_empty()) && Instant::now() < paused_until;
        writer.set_paused(expects_space);
        time::sleep(if expects_space { SYNC_LEASE } else { RENEW_EVERY / 2 }).await;
        match try_refused_write(context).await {
            Err(Failure::Full(_)) => {}
            Err(_) => return gone,
            Ok(()) => {
                baseline.delete(context).await;
                return gone;
            }
        }
        if Instant::now() < due {
            continue;
        }
        match take_step(index, STEPS[step].keep_percent, &mut baseline, &mut gone).await {
            Ok(()) => {
                step = (step + 1).min(STEPS.len() - 1);
                due = Instant::now() + STEPS[step].pause_before;
            }
            Err(error) => {
                tracing::warn!(
                    id = "making_space_failed", %error,
                    "Failed to make space in the full bucket; will retry. Check the bucket and its permissions"
                );
                due = Instant::now() + STEPS[1].pause_before;
            }
        }
    }
}

/// Writes and deletes an object as large as the largest that the bucket has refused.
async fn try_refused_write(context: &Context) -> Result<(), Failure> {
    let key = context.names.folder("upkeep").join("space");
    let size_bytes = context.store.counters.attempts.refused_bytes().clamp(1, MAX_PACK_BYTES);
    // Zeros would take no space on a server that compresses.
    let noise = run_cpu_bound(size_bytes, move || {
        let mut content = vec![0; size_bytes as usize];
        blake3::Hasher::new().finalize_xof().fill(&mut content);
        content
    });
    context.store.put(&key, noise.await?.into()).await?;
    context.store.delete(&key).await
}

/// Deletes the unused packs, and the least recently used ones beyond `keep_percent`. Adds all
/// absent packs to `gone`.
async fn take_step(
    index: &Arc<Index>,
    keep_percent: u64,
    baseline: &mut Baseline,
    gone: &mut PackSet,
) -> Result<(), Failure> {
    let context = &index.context;
    context.check_clock().await?;
    let (policy, ()) = futures::try_join!(context.expiry_policies.refresh(), index.force_sync())?;
    let mut base = Manifest::clone(&index.local().manifest);
    // Ignore an eviction that was planned for a smaller `--bucket_size` than the present one.
    if base.evicts_below(context.settings.limit_bytes.unwrap_or(u64::MAX)) {
        base = base.without_eviction();
    }
    let mut usage = UsageScan::new(SweepRules::new(context.now_s(), policy, base));
    usage.finish(index).await?;
    let inventory = PackInventory::list(context).await?;
    let known = published_notices(index).union.packs;
    let absent = inventory.absent(usage.packs().map(|(id, _)| id));
    confirm_absent(context, &absent, &known).await?;
    let order = EvictionOrder::new(&usage, &inventory, &known);
    let baseline_bytes = baseline.update(context, order.used_bytes()).await?;
    let excess = order.beyond(baseline_bytes.saturating_mul(keep_percent) / 100);
    let evicted: Vec<_> = excess.filter(|id| inventory.packs.contains_key(id)).collect();
    let unused = order.unused;
    // Another node may have made space during the usage scan.
    if !matches!(try_refused_write(context).await, Err(Failure::Full(_))) {
        return Ok(());
    }

    let bytes =
        |packs: &[PackId]| packs.iter().map(|id| inventory.packs[id].size_bytes).sum::<u64>();
    if !evicted.is_empty() {
        tracing::warn!(
            id = "packs_evicted",
            evicted_bytes = bytes(&evicted),
            stored_bytes = inventory.packs.values().map(|pack| pack.size_bytes).sum::<u64>(),
            "The bucket is full; deleting the least recently used packs. Set --bucket_size at least a day's writes below the quota"
        );
    } else if !unused.is_empty() {
        tracing::info!(unused_bytes = bytes(&unused), "The bucket is full; deleting unused packs");
    }
    let packs = [unused, evicted].concat();
    let is_new = |id: PackId| absent.contains(id) && !known.contains(id);
    let unpublished = usage.packs().map(|(id, _)| id).filter(|id| is_new(*id));
    *gone = gone.union(&unpublished.chain(packs.iter().copied()).collect());
    let notice = index.notice_of_lost(gone.clone());
    index.local().retired.add_unpublished(&notice);
    garbage::delete_packs(context, &packs).await?;
    if !usage.is_partial {
        loose::delete_unused(index, &usage.rules.expiry()).await?;
        garbage::delete_orphans(index, &usage.rules).await?;
    }
    Ok(())
}

/// The packs in the order in which they are deleted.
struct EvictionOrder {
    /// The existing packs without live data.
    unused: Vec<PackId>,
    /// The others, each with its last use and its bytes in use.
    by_use: Vec<(u32, PackId, u64)>,
}

impl EvictionOrder {
    /// Absent packs still count until a notice has `retired` them, so that a step which another
    /// node has just taken deletes nothing more.
    fn new(usage: &UsageScan, inventory: &PackInventory, retired: &PackSet) -> Self {
        let SweepRules { now, base, .. } = &usage.rules;
        let in_use = usage.packs().filter(|(id, bytes)| *bytes > 0 && !retired.contains(*id));
        let mut by_use: Vec<_> =
            in_use.map(|(id, bytes)| (usage.last_use(id), id, bytes)).collect();
        let mut unused = Vec::new();
        for (&id, pack) in &inventory.packs {
            // Zero used bytes prove a pack unused only if the scan was complete and the pack was
            // already indexed. Any other pack counts as last used when it was written.
            let is_fully_counted =
                !usage.is_partial && base.covers(id, pack.written) && pack.is_past_min_age(*now);
            match usage.used_bytes(id) {
                _ if retired.contains(id) => unused.push(id),
                0 if is_fully_counted => unused.push(id),
                0 => by_use.push((pack.written, id, pack.size_bytes)),
                _ => {}
            }
        }
        by_use.retain(|(used, ..)| *used != NEVER_UNUSED);
        by_use.sort_unstable();
        Self { unused, by_use }
    }

    fn used_bytes(&self) -> u64 {
        self.by_use.iter().map(|(.., bytes)| bytes).sum()
    }

    /// The least recently used packs, without which the others fit into `keep_bytes`.
    fn beyond(&self, keep_bytes: u64) -> impl Iterator<Item = PackId> {
        let mut left_bytes = self.used_bytes();
        self.by_use.iter().map_while(move |&(_, id, bytes)| {
            let is_excess = left_bytes > keep_bytes;
            left_bytes -= bytes;
            is_excess.then_some(id)
        })
    }
}

/// Tells the other nodes which packs are `gone`.
async fn publish_deleted(index: &Arc<Index>, gone: PackSet) {
    if gone.is_empty() {
        return;
    }
    let notice = index.notice_of_lost(gone);
    let PublishedNotices { union: known, ids: replaced } = published_notices(index);
    if let Err(error) = index.publish_notice(&known.union(&notice), &replaced).await {
        tracing::debug!(%error, "Failed to publish the deleted packs; the recovery finds them");
    }
    // The recovery's checkpoint covers the gaps that the deleted packs leave in the tail.
    index.request_recovery();
    time::sleep(SYNC_LEASE).await;
}
