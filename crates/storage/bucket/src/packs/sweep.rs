//! A *sweep* merges the whole index into one run without the expired entries, and then frees the space of what the
//! index no longer names.
//!
//! # Why it deletes no pack that is needed
//! Only a pack's own table has entries that point into the pack. So once a chosen manifest covers the pack and has no
//! such entry, no later one has.

use std::{
    collections::{BTreeMap, HashMap},
    future::ready,
    time::Duration,
};

use futures::TryStreamExt as _;
use object_store::{ObjectMeta, path::Path};

use super::{
    ages::{Age, Ages, VIEW_TTL},
    context::Context,
    entry::{ENTRY_BYTES, Entry, PackId, Value},
    index::MIN_PACK_AGE,
    items::Items,
    loose,
    manifest::Manifest,
    merge::{ORPHAN_AGE, checkpoint, publish},
    pack::HEADER_BYTES,
    records::CREATION_TTL,
    repack::repack,
};
use crate::{
    clock_jump::ClockPair, lifetime::delete_leftovers, retry::Failure, stats::add, store::LIST_PAGE,
};

/// A pack is repacked if less than this share of it is in use, in percent.
const MIN_USED_PERCENT: u64 = 85;

/// Packs below this size are combined, once there are this many.
const SMALL_PACK_BYTES: u64 = 256 << 10;
const MIN_SMALL_PACKS: usize = 16;

/// Under a size limit, eviction begins at this share of it, in percent. The rest is for what repacking leaves.
const EVICT_AT_PERCENT: u64 = 80;

/// How long a deletion stays in the index, in seconds. It must outlast every copy of the deleted item that is under way.
const DELETION_KEPT_S: u32 = 24 * 3600;

/// Times of use are counted in steps of this many seconds to choose what to evict.
const USE_STEP_S: u32 = 60;

/// What the entries that a sweep keeps take up.
#[derive(Debug, Default)]
struct Usage {
    by_pack: HashMap<PackId, u64>,
    /// Bytes by the step of the last use.
    by_use: BTreeMap<u32, u64>,
    expired: u64,
}

impl Usage {
    /// Decides whether an entry stays, and counts it.
    fn keep(&mut self, entry: &Entry, ages: &Ages) -> bool {
        let bytes = match entry.value {
            Value::Use => return false,
            Value::Deleted => return ages.now.saturating_sub(entry.used) < DELETION_KEPT_S,
            _ if ages.of(entry) == Age::Deletable => {
                self.expired += 1;
                return false;
            }
            // Its size in the bucket is not known, and at most about this.
            Value::Loose => entry.size_bytes,
            Value::Packed(location) | Value::Chunked(location) => {
                let bytes = u64::from(location.len) + ENTRY_BYTES as u64;
                *self.by_pack.entry(location.pack).or_insert(HEADER_BYTES as u64) += bytes;
                bytes
            }
        };
        *self.by_use.entry(entry.used / USE_STEP_S).or_default() += bytes + ENTRY_BYTES as u64;
        true
    }

    /// The time of last use before which entries have to go, if they take too much of `limit_bytes`.
    fn evicted_before(&self, limit_bytes: u64) -> Option<u32> {
        let mut newer_bytes = 0;
        let (step, _) = self.by_use.iter().rev().find(|(_, bytes)| {
            newer_bytes += **bytes;
            newer_bytes > limit_bytes / 100 * EVICT_AT_PERCENT
        })?;
        Some((step + 1) * USE_STEP_S)
    }
}

/// Sweeps the bucket. Returns `false` if another node's commit got in the way.
pub(super) async fn sweep(items: &Items) -> Result<bool, Failure> {
    let Items { context, index, .. } = items;
    let began = ClockPair::now();
    context.clock.check().await?;
    let policy = context.registry.refresh().await?;
    // Taken before the checkpoint, which therefore has every use that was recorded by this time.
    let now = context.now_s();
    let Some(base) = checkpoint(index).await? else { return Ok(false) };
    let ages = Ages::new(now, policy, &base);
    let mut usage = Usage::default();
    let run = index.runs.write(&base.runs, Vec::new(), |entry| usage.keep(entry, &ages)).await?;

    // A node with a longer `--expire_after` may have started meanwhile.
    let is_valid = context.registry.refresh().await?.longest() <= policy.longest();
    let limit_bytes = context.settings.limit_bytes.filter(|_| !ages.is_evicting());
    let evicted_before = limit_bytes.and_then(|limit_bytes| usage.evicted_before(limit_bytes));
    let edit = |parent: &Manifest| {
        let mut manifest = parent.replace_runs(&base.runs, run).filter(|_| is_valid)?;
        manifest.swept_at = now;
        if let Some(before) = evicted_before {
            // A use that is recorded from now on must lift its entry above this time.
            manifest.evicted_before = before.min(now - VIEW_TTL.as_secs() as u32);
            manifest.evicted_at = Ages::new(context.now_s(), policy, parent).next_eviction();
        }
        Some(manifest)
    };
    let Some(chosen) = publish(index, began, &[run], &base.runs, edit).await? else {
        return Ok(false);
    };
    add(&context.store.counters.expired, usage.expired);

    let (deleted, sparse) = delete_packs(context, &base, &usage, now).await?;
    let repacked = sparse.len();
    repack(items, sparse).await?;
    loose::delete_unused(index).await?;
    delete_orphans(context, &chosen, now).await?;
    delete_leftovers(&context.store, &context.keys, &context.clock, policy).await;
    add(&context.store.counters.rounds, 1);
    let used_bytes: u64 = usage.by_use.values().sum();
    tracing::info!(
        entries = run.entries,
        used_bytes,
        expired = usage.expired,
        deleted,
        repacked,
        "Finished a sweep of the bucket"
    );
    Ok(true)
}

/// Deletes the packs that `base` covers and nothing uses. Returns their number, and the packs to repack with their sizes.
async fn delete_packs(
    context: &Context,
    base: &Manifest,
    usage: &Usage,
    began: u32,
) -> Result<(usize, Vec<(PackId, u64)>), Failure> {
    let mut listed = Box::pin(context.store.list(context.names.folder("packs")));
    let mut unused = Vec::new();
    let mut deleted = 0;
    let mut sparse = Vec::new();
    let mut small = Vec::new();
    while let Some(meta) = listed.try_next().await? {
        add(&context.store.counters.listed, 1);
        let Some(id) = context.names.parse_pack(&meta.location) else { continue };
        // `base` has every series that was registered before the sweep, except those that were closed long ago.
        let is_covered =
            base.series.get(&id.series).is_none_or(|it| id.number < it.end || it.closed_at != 0);
        if !is_covered || !is_older(&meta, began, MIN_PACK_AGE) {
            continue;
        }
        match usage.by_pack.get(&id) {
            None => unused.push(meta.location),
            Some(used) if used * 100 < meta.size * MIN_USED_PERCENT => sparse.push((id, meta.size)),
            Some(_) if meta.size < SMALL_PACK_BYTES => small.push((id, meta.size)),
            Some(_) => {}
        }
        if unused.len() == LIST_PAGE {
            deleted += delete(context, std::mem::take(&mut unused)).await?;
        }
    }
    deleted += delete(context, unused).await?;
    if small.len() >= MIN_SMALL_PACKS {
        sparse.extend(small);
    }
    // What was written together stays together.
    sparse.sort_unstable();
    Ok((deleted, sparse))
}

/// Deletes what crashed or overtaken nodes have left.
async fn delete_orphans(context: &Context, chosen: &Manifest, began: u32) -> Result<(), Failure> {
    let names = &context.names;
    let is_orphan = |meta: &ObjectMeta| {
        let page = names.parse_page(&meta.location);
        page.is_some_and(|page| chosen.runs.iter().all(|run| run.id != page.run))
            && is_older(meta, began, ORPHAN_AGE)
    };
    let pages = context.store.list(names.folder("index")).try_filter(|meta| ready(is_orphan(meta)));
    delete(context, pages.map_ok(|meta| meta.location).try_collect().await?).await?;
    let creations = context.store.list(names.folder("absent"));
    let creations = creations.try_filter(|meta| ready(is_older(meta, began, CREATION_TTL)));
    delete(context, creations.map_ok(|meta| meta.location).try_collect().await?).await.map(drop)
}

/// Whether an object had `age` at the time `at`.
fn is_older(meta: &ObjectMeta, at: u32, age: Duration) -> bool {
    meta.last_modified.timestamp() + (age.as_secs() as i64) < i64::from(at)
}

async fn delete(context: &Context, keys: Vec<Path>) -> Result<usize, Failure> {
    let deleted = context.store.delete_all(&keys).await;
    add(&context.store.counters.left, (keys.len() - deleted.count) as u64);
    deleted.failure.map_or(Ok(deleted.count), Err)
}
