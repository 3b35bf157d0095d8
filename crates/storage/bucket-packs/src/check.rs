//! Implements `bucket check` for format 2.
//!
//! 1. Read every pack, and verify the checksum of each *item* in it: a small blob, a record, a
//!    chunk of a large blob, or the list of a large blob's chunks.
//! 2. Scan the pack index, and report each entry whose item is damaged or missing.
//! 3. With `--repair`, run a recovery that drops the damaged items from the index.
//!
//! Nodes may keep writing and sweeping meanwhile, so an entry is looked up again before it is
//! reported.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::{
    damage::{Damage, read_verified},
    policy::ExpiryPolicy,
    report::{CheckReport, MaintenanceProgress},
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::sync::OnceCell;

use super::{
    ages::{ExpiryRules, ExpiryStage},
    context::Context,
    entry::{Entry, PackId, Value},
    index::Index,
    inventory::PackInventory,
    item::Chunks,
    local_index::Freshness,
    lookup::IndexScan,
    rebuild::DamagedItems,
    recovery::recover,
    repack::{StoredItem, read_pack},
    upkeep::back_off_after_failure,
};

const CONCURRENT_PACKS: usize = 8;

/// How often a repair is tried if it conflicts with other nodes.
const MAX_ATTEMPTS: u32 = 8;

/// One check of a bucket.
pub(super) struct Check<'a> {
    index: &'a Arc<Index>,
    context: &'a Arc<Context>,
    report: &'a mut CheckReport,
    /// The packs that are known to exist.
    packs: HashSet<PackId>,
    damaged: DamagedItems,
    expiry: OnceCell<ExpiryRules>,
}

impl<'a> Check<'a> {
    /// Checks the bucket, and repairs its index if `repair` is set.
    pub(super) async fn run(
        index: &'a Arc<Index>,
        repair: bool,
        report: &'a mut CheckReport,
        progress: &(dyn Fn(MaintenanceProgress) + Sync),
    ) -> Result<(), Failure> {
        let context = &index.context;
        let mut check = Self {
            index,
            context,
            report,
            packs: HashSet::new(),
            damaged: HashSet::new(),
            expiry: OnceCell::new(),
        };
        check.read_packs(progress).await?;
        for problem in check.find_problems().await? {
            check.report.add_problem(problem);
        }
        if repair { check.repair().await } else { Ok(()) }
    }

    /// Runs a recovery, and retries it if another node changes the index meanwhile.
    async fn repair(self) -> Result<(), Failure> {
        self.context.clock.check().await?;
        // The object that names the bucket's format may be lost too.
        self.context.restore_version().await?;
        let mut failures = 0;
        while failures < MAX_ATTEMPTS {
            match recover(self.index, Some(&self.damaged)).await {
                again @ Err(Failure::Conflict | Failure::Missing) => {
                    back_off_after_failure(again, "repair", &mut failures).await;
                }
                outcome => return outcome.map(|()| self.report.is_repaired = true),
            }
        }
        Err(Failure::unknown("other nodes keep replacing the index"))
    }

    async fn read_packs(
        &mut self,
        progress: &(dyn Fn(MaintenanceProgress) + Sync),
    ) -> Result<(), Failure> {
        let context = self.context;
        let listed = PackInventory::list(context).await?.packs;
        let packs: Vec<_> = listed.into_iter().map(|(id, pack)| (id, pack.size_bytes)).collect();
        let total = packs.iter().map(|(_, size_bytes)| size_bytes).sum();
        let mut done = 0;
        let mut reads = stream::iter(packs)
            .map(|(id, size_bytes)| async move {
                (id, size_bytes, read_pack(context, id, size_bytes).await)
            })
            .buffer_unordered(CONCURRENT_PACKS);
        while let Some((id, size_bytes, read)) = reads.next().await {
            match read {
                // A sweep has deleted the pack since the listing.
                Err(Failure::Missing) => {}
                read => self.add_pack(id, size_bytes, read?),
            }
            done += size_bytes;
            progress(MaintenanceProgress::Reading { done_bytes: done, total_bytes: total });
        }
        Ok(())
    }

    /// Records a pack that was read. An item without content has failed its checksum.
    fn add_pack(&mut self, id: PackId, size_bytes: u64, read: Result<Vec<StoredItem>, Damage>) {
        self.report.objects += 1;
        self.report.bytes += size_bytes;
        self.packs.insert(id);
        match read {
            Ok(stored) => {
                let damaged = stored.into_iter().filter(|(_, item)| item.is_none());
                self.damaged.extend(damaged.filter_map(|(entry, _)| entry.value.location()));
            }
            Err(damage) => {
                self.report.add_problem(format!("{} {damage}", self.context.names.pack(id)));
            }
        }
    }

    /// Checks that the index is readable, and that the item of each entry is intact.
    async fn find_problems(&mut self) -> Result<BTreeSet<String>, Failure> {
        let index = self.index;
        let mut problems = BTreeSet::new();
        let mut scan = IndexScan::all(index).await?;
        while let Some(range) = scan.next().await? {
            for entry in range.entries {
                // Tombstones and entries in retired packs promise no data.
                if !index.retired().apply(entry).exists() {
                    continue;
                }
                self.report.entries += 1;
                let Some(problem) = self.problem_of(entry).await? else { continue };
                // A sweep may have moved or retired the item since the scan began.
                if !problems.contains(&problem) && self.is_still_indexed(entry).await? {
                    problems.insert(problem);
                }
            }
        }
        // The scan skips lost index pages, but records the loss.
        problems.extend(index.last_loss());
        Ok(problems)
    }

    /// Whether the up-to-date index still has the same location for `entry`.
    async fn is_still_indexed(&self, entry: Entry) -> Result<bool, Failure> {
        let current = self.index.get(entry.key, Freshness::Complete).await?;
        Ok(current.is_some_and(|current| current.value == entry.value))
    }

    /// Describes what is wrong with the data of `entry`. `None` if nothing is.
    async fn problem_of(&mut self, entry: Entry) -> Result<Option<String>, Failure> {
        let Some(location) = entry.value.location() else { return Ok(None) };
        let key = self.context.names.pack(location.pack);
        let description = format!(
            "the {} of {} bytes at offset {} of {key}",
            entry.kind.noun(),
            entry.size_bytes,
            location.offset
        );
        if self.damaged.contains(&location) {
            return Ok(Some(format!("{description} has a wrong checksum")));
        }
        // The pack may be newer than the listing.
        if !self.packs.contains(&location.pack) {
            match self.context.store.head(&key).await {
                Ok(_) => _ = self.packs.insert(location.pack),
                // No node serves an expired entry, so its pack may be gone. Such an entry remains
                // if a repair has reinstated a retired pack just before a sweep deleted that pack.
                Err(Failure::Missing)
                    if self.expiry().await?.stage(&entry) >= ExpiryStage::Dead =>
                {
                    return Ok(None);
                }
                Err(Failure::Missing) => return Ok(Some(format!("{key} is missing"))),
                Err(failure) => return Err(failure),
            }
        }
        Ok(self.lacks_chunk(entry).await?.then(|| format!("{description} lacks a chunk")))
    }

    /// The rules by which the nodes expire entries. This command has no `--expire_after` of its
    /// own, so it takes the value that a node registered last; zero means that none did.
    async fn expiry(&self) -> Result<ExpiryRules, Failure> {
        let read = || async {
            let (expire_after, state) = futures::try_join!(
                self.context.expiry_policies.last_registered_expire_after(),
                self.context.list_state()
            )?;
            let policy = if expire_after.is_zero() {
                ExpiryPolicy::KEEP_ALL
            } else {
                ExpiryPolicy::clamped(expire_after)
            };
            // Ages count by the bucket server's clock, which nodes read by writing an object. A
            // check must not write, so it uses the time of the newest object in `state/`, a folder
            // that running nodes keep writing to.
            Ok(ExpiryRules::new(state.newest, policy, &self.index.local().manifest))
        };
        self.expiry.get_or_try_init(read).await.copied()
    }

    /// Whether `entry` is a large blob that nodes would report as present, although one of its
    /// chunks is missing or damaged.
    async fn lacks_chunk(&self, entry: Entry) -> Result<bool, Failure> {
        let Value::Chunked(location) = entry.value else { return Ok(false) };
        let key = self.context.names.pack(location.pack);
        let read = || self.context.get(&key, location.range());
        let decode = |item: &Bytes| Chunks::decode(entry.key, item, entry.size_bytes);
        let keys = match read_verified(read, decode).await {
            Ok(Ok(chunks)) => chunks.keys(),
            Ok(Err(_)) => return Ok(true),
            // A sweep has moved the chunk list to another pack.
            Err(Failure::Missing) => return Ok(false),
            Err(failure) => return Err(failure),
        };
        let found = self.index.look_up(&keys, Freshness::Presence).await?;
        // After packs were lost or deleted, nodes verify the chunks of each large blob that has not
        // been used since. They would find the gap and report a miss, so it is harmless.
        if entry.last_used < self.index.retired().verify_chunks_before {
            return Ok(false);
        }
        let is_intact = |chunk: &Option<Entry>| {
            chunk.and_then(|it| it.value.location()).is_some_and(|at| !self.damaged.contains(&at))
        };
        Ok(!found.iter().all(is_intact))
    }
}
