//! Makes space in a bucket that refuses writes because it is full. That needs no write.
//!
//! A node deletes packs in steps until the bucket takes an object as large as the one that it refused. First go the
//! unused packs, then the least recently used ones. To the rest of the protocol that is a loss like any other.
//!
//! The choice follows from the index and the [`Baseline`]. So all nodes choose the same packs, and a step
//! that several nodes take counts once.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::retry::Failure;
use tokio::time::{self, Instant};

use super::{
    baseline::Baseline,
    context::Context,
    entry::PackId,
    garbage,
    index::Index,
    inventory::{Inventory, confirm_absent},
    items::{Items, compute},
    loose,
    manifest::Manifest,
    pack::MAX_PACK_BYTES,
    pack_set::PackSet,
    recovery::published,
    survey::{NEVER_UNUSED, Rules, Survey},
    times::{LEASE, RENEW_EVERY, TTL},
    upkeep::turn,
};

/// The pause before each step, and the share of the [`Baseline`] that it leaves, in percent. The last step repeats.
///
/// The first pauses spare a bucket that is full for a moment. The later ones wait for servers that count their bytes
/// with a delay. What is left in the end is not worth deleting, because other data fills such a bucket.
const STEPS: [(Duration, u64); 5] = [
    (Duration::ZERO, 100),
    (Duration::from_secs(20), 80),
    (Duration::from_secs(2 * 60), 60),
    (Duration::from_secs(10 * 60), 40),
    (Duration::from_secs(60 * 60), 20),
];

/// Makes space whenever the bucket refuses a write. Never returns.
pub(super) async fn make_space(items: &Items, has_format_2: &(dyn Fn() -> bool + Sync)) {
    let attempts = &items.context.store.counters.attempts;
    loop {
        attempts.wait_for_refusal().await;
        if has_format_2() {
            items.writer.hold(true);
            let gone = delete_until_writable(items).await;
            // Before this node's clients go on, so that they find the same blobs missing on all nodes.
            publish(&items.index, gone).await;
            items.writer.hold(false);
        }
        attempts.forget_refusals();
    }
}

/// Returns the packs that are gone, once the bucket no longer says that it is full.
async fn delete_until_writable(items: &Items) -> PackSet {
    let Items { context, index, writer, .. } = items;
    let mut gone = PackSet::default();
    let mut baseline = Baseline::default();
    let mut step = 0;
    let mut due = Instant::now() + turn(index);
    let held_until = Instant::now() + TTL;
    loop {
        // Writes wait only while there is a reason to expect space.
        let expects_space = (step < 2 || !gone.is_empty()) && Instant::now() < held_until;
        writer.hold(expects_space);
        time::sleep(if expects_space { LEASE } else { RENEW_EVERY / 2 }).await;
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
        match take_step(index, STEPS[step].1, &mut baseline, &mut gone).await {
            Ok(()) => {
                step = (step + 1).min(STEPS.len() - 1);
                due = Instant::now() + STEPS[step].0;
            }
            Err(error) => {
                tracing::warn!(%error, "Failed to make space in the full bucket; will retry");
                due = Instant::now() + STEPS[1].0;
            }
        }
    }
}

/// Writes and deletes an object as large as the largest that the bucket has refused.
async fn try_refused_write(context: &Context) -> Result<(), Failure> {
    let key = context.names.folder("upkeep").join("space");
    let size_bytes = context.store.counters.attempts.refused_bytes().clamp(1, MAX_PACK_BYTES);
    // Zeros would take no space on a server that compresses.
    let noise = compute(size_bytes, move || {
        let mut content = vec![0; size_bytes as usize];
        blake3::Hasher::new().finalize_xof().fill(&mut content);
        content
    });
    context.store.put(&key, noise.await?.into()).await?;
    context.store.delete(&key).await
}

/// Deletes the unused packs, and the least recently used ones beyond `keep_percent`. Adds all absent packs to `gone`.
async fn take_step(
    index: &Arc<Index>,
    keep_percent: u64,
    baseline: &mut Baseline,
    gone: &mut PackSet,
) -> Result<(), Failure> {
    let context = &index.context;
    context.check_clock().await?;
    let (policy, ()) = futures::try_join!(context.registry.refresh(), index.renew())?;
    let mut base = Manifest::clone(&index.view().manifest);
    if base.evicts_below(context.settings.limit_bytes.unwrap_or(u64::MAX)) {
        base = base.without_eviction();
    }
    let mut survey = Survey::new(Rules::new(context.now_s(), policy, base));
    survey.finish(index).await?;
    let inventory = Inventory::list(context).await?;
    let known = published(index).0.packs;
    let absent = inventory.absent(survey.packs().map(|(id, _)| id));
    confirm_absent(context, &absent, &known).await?;
    let ranking = Ranking::new(&survey, &inventory, &known);
    let baseline_bytes = baseline.update(context, ranking.used_bytes()).await?;
    let excess = ranking.beyond(baseline_bytes.saturating_mul(keep_percent) / 100);
    let evicted: Vec<_> = excess.filter(|id| inventory.0.contains_key(id)).collect();
    let unused = ranking.unused;
    // Another node may have made space during the survey.
    if !matches!(try_refused_write(context).await, Err(Failure::Full(_))) {
        return Ok(());
    }

    let bytes = |packs: &[PackId]| packs.iter().map(|id| inventory.0[id].size_bytes).sum::<u64>();
    if !evicted.is_empty() {
        tracing::warn!(
            evicted_bytes = bytes(&evicted),
            stored_bytes = inventory.0.values().map(|pack| pack.size_bytes).sum::<u64>(),
            "The bucket is full; deleting the least recently used packs. Set --bucket_size well below the quota"
        );
    } else if !unused.is_empty() {
        tracing::info!(unused_bytes = bytes(&unused), "The bucket is full; deleting unused packs");
    }
    let packs = [unused, evicted].concat();
    let is_new = |id: PackId| absent.contains(id) && !known.contains(id);
    let unpublished = survey.packs().map(|(id, _)| id).filter(|id| is_new(*id));
    *gone = gone.union(&unpublished.chain(packs.iter().copied()).collect());
    let notice = index.notice_of_lost(gone.clone());
    index.view().retired.add_own(&notice);
    garbage::delete_packs(context, &packs).await?;
    if !survey.is_partial {
        loose::delete_unused(index, &survey.rules.ages()).await?;
        garbage::delete_orphans(index, &survey.rules).await?;
    }
    Ok(())
}

/// The packs in the order in which they are deleted.
struct Ranking {
    /// All of these exist.
    unused: Vec<PackId>,
    /// The others, each with its last use and its bytes in use.
    by_use: Vec<(u32, PackId, u64)>,
}

impl Ranking {
    /// Absent packs still count until a notice has `retired` them, so that a step which another node has just taken
    /// deletes nothing more.
    fn new(survey: &Survey, inventory: &Inventory, retired: &PackSet) -> Self {
        let Rules { now, base, .. } = &survey.rules;
        let in_use = survey.packs().filter(|(id, bytes)| *bytes > 0 && !retired.contains(*id));
        let mut by_use: Vec<_> =
            in_use.map(|(id, bytes)| (survey.last_use(id), id, bytes)).collect();
        let mut unused = Vec::new();
        for (&id, pack) in &inventory.0 {
            let is_surveyed =
                !survey.is_partial && base.covers(id, pack.written) && pack.is_settled(*now);
            match survey.used_bytes(id) {
                _ if retired.contains(id) => unused.push(id),
                0 if is_surveyed => unused.push(id),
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
async fn publish(index: &Arc<Index>, gone: PackSet) {
    if gone.is_empty() {
        return;
    }
    let notice = index.notice_of_lost(gone);
    let (known, replaced) = published(index);
    if let Err(error) = index.publish_notice(&known.union(&notice), &replaced).await {
        tracing::debug!(%error, "Failed to publish the deleted packs; the recovery finds them");
    }
    // Its checkpoint covers the gaps in the tail.
    index.ask_for_recovery();
    time::sleep(LEASE).await;
}
