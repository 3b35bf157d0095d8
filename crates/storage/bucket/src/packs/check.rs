//! Verifies the packs and the index of a bucket, and rebuilds the index from the packs alone. Nodes may run meanwhile.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    future::ready,
    mem,
    sync::Arc,
};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectMeta;

use super::{
    commit::{Claim, Commit},
    context::{Context, read_verified},
    entry::{Entry, Location, PackId, SeriesId, Value},
    index::{Freshness, Index},
    item::Chunks,
    loose,
    manifest::{Covered, Manifest, Run},
    names::StateObject,
    repack::{StoredItem, read_pack},
    series::parse_registration,
};
use crate::{
    object::Damage,
    report::{Progress, Report},
    retry::Failure,
    store::Part,
};

const CONCURRENT_PACKS: usize = 8;

/// How many entries a rebuild holds in memory before it writes them as a run.
const RUN_ENTRIES: usize = 1 << 20;

/// How often the index is read or committed while other nodes replace it.
const MAX_ATTEMPTS: usize = 5;

/// One check of a bucket.
pub(super) struct Check<'a> {
    index: &'a Arc<Index>,
    context: &'a Arc<Context>,
    report: &'a mut Report,
    /// The packs that were read, and the items in them that are damaged.
    packs: HashSet<PackId>,
    damaged: HashSet<Location>,
    /// The entries and runs of a new index. `None` if none is wanted.
    rebuilt: Option<(Vec<Entry>, Vec<Run>)>,
}

impl<'a> Check<'a> {
    /// Checks the bucket, and replaces its index if `repair` is set.
    pub(super) async fn run(
        index: &'a Arc<Index>,
        repair: bool,
        report: &'a mut Report,
        progress: &(dyn Fn(Progress) + Sync),
    ) -> Result<(), Failure> {
        let context = &index.context;
        let rebuilt = repair.then(Default::default);
        let mut check = Self {
            index,
            context,
            report,
            packs: HashSet::new(),
            damaged: HashSet::new(),
            rebuilt,
        };
        if repair {
            context.clock.check().await?;
        }
        // Read before the packs are listed, so that the listing has every pack below these numbers.
        let series = check.read_registrations().await?;
        check.read_packs(progress).await?;
        check.check_index().await?;
        check.rebuild(series).await
    }

    async fn read_registrations(&self) -> Result<BTreeMap<SeriesId, Covered>, Failure> {
        let mut series = BTreeMap::new();
        for id in self.context.list_state().await?.series.into_keys() {
            let key = self.context.names.state(StateObject::Series(id));
            let read =
                || async { Ok(self.context.store.get(&key, Part::All, 64, None).await?.bytes) };
            match read_verified(read, |content| parse_registration(content)).await {
                Ok(end) => _ = series.insert(id, Covered { end: end.unwrap_or(0), closed_at: 0 }),
                Err(Failure::Missing) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(series)
    }

    async fn read_packs(&mut self, progress: &(dyn Fn(Progress) + Sync)) -> Result<(), Failure> {
        let context = self.context;
        let listed = context.store.list(context.names.folder("packs"));
        let parse = |meta: ObjectMeta| Some((context.names.parse_pack(&meta.location)?, meta.size));
        let packs: Vec<_> =
            listed.try_filter_map(|meta| ready(Ok(parse(meta)))).try_collect().await?;
        let total = packs.iter().map(|(_, size_bytes)| size_bytes).sum();
        let mut done = 0;
        let mut reads = stream::iter(packs)
            .map(|(id, size_bytes)| async move {
                (id, size_bytes, read_pack(context, id, size_bytes).await)
            })
            .buffer_unordered(CONCURRENT_PACKS);
        while let Some((id, size_bytes, read)) = reads.next().await {
            match read {
                // A sweep has deleted it since.
                Err(Failure::Missing) => {}
                read => self.add_pack(id, size_bytes, read?).await?,
            }
            done += size_bytes;
            progress(Progress::Reading { done_bytes: done, total_bytes: total });
        }
        Ok(())
    }

    async fn add_pack(
        &mut self,
        id: PackId,
        size_bytes: u64,
        read: Result<Vec<StoredItem>, Damage>,
    ) -> Result<(), Failure> {
        self.report.objects += 1;
        self.report.bytes += size_bytes;
        self.packs.insert(id);
        let key = self.context.names.pack(id);
        let stored = match read {
            Ok(stored) => stored,
            Err(damage) => {
                self.report.note(format!("{key} {damage}"));
                return Ok(());
            }
        };
        let now = self.context.now_s();
        let mut entries = Vec::with_capacity(stored.len());
        for (mut entry, item) in stored {
            if let (None, Some(location)) = (item, entry.value.location()) {
                self.damaged.insert(location);
                entry = entry.moved_to(Value::Deleted);
            }
            // Most uses are recorded in packs that are long deleted.
            entries.push(Entry { used: now, ..entry });
        }
        self.add_entries(entries).await
    }

    async fn add_entries(&mut self, added: impl IntoIterator<Item = Entry>) -> Result<(), Failure> {
        let Some((entries, runs)) = &mut self.rebuilt else { return Ok(()) };
        entries.extend(added.into_iter().filter(|entry| entry.value != Value::Use));
        if entries.len() >= RUN_ENTRIES {
            runs.push(self.index.runs.write(&[], mem::take(entries), |_| true).await?);
        }
        Ok(())
    }

    /// Checks that the index is readable, and that what it names is there.
    async fn check_index(&mut self) -> Result<(), Failure> {
        for _ in 0..MAX_ATTEMPTS {
            match self.find_problems().await {
                Ok(problems) => {
                    problems.into_iter().for_each(|problem| self.report.note(problem));
                    return Ok(());
                }
                // A run has been replaced, or a page is lost.
                Err(Failure::Missing) => {}
                Err(Failure::Broken(problem)) => {
                    self.report.note(problem);
                    return Ok(());
                }
                Err(failure) => return Err(failure),
            }
        }
        self.report.note("a page of the index is missing".to_owned());
        Ok(())
    }

    async fn find_problems(&mut self) -> Result<BTreeSet<String>, Failure> {
        let mut problems = BTreeSet::new();
        let mut pages = self.index.scan().await?;
        self.report.entries = 0;
        while let Some(page) = pages.try_next().await? {
            for entry in page.into_iter().filter(Entry::exists) {
                self.report.entries += 1;
                let Some(problem) = self.problem_of(entry).await? else { continue };
                // Compaction may have moved the item since the scan began.
                let current = self.index.get(entry.key, Freshness::Complete).await?;
                if current.is_some_and(|current| current.value == entry.value) {
                    problems.insert(problem);
                }
            }
        }
        Ok(problems)
    }

    async fn problem_of(&mut self, entry: Entry) -> Result<Option<String>, Failure> {
        let Some(location) = entry.value.location() else { return Ok(None) };
        let key = self.context.names.pack(location.pack);
        let what = format!(
            "the {} of {} bytes at offset {} of {key}",
            entry.kind.noun(),
            entry.size_bytes,
            location.offset
        );
        if self.damaged.contains(&location) {
            return Ok(Some(format!("{what} has a wrong checksum")));
        }
        // The pack may be newer than the listing.
        if !self.packs.contains(&location.pack) {
            match self.context.store.head(&key).await {
                Ok(_) => _ = self.packs.insert(location.pack),
                Err(Failure::Missing) => return Ok(Some(format!("{key} is missing"))),
                Err(failure) => return Err(failure),
            }
        }
        let runs = self.index.view().manifest.runs.clone();
        let lacks_chunk = self.lacks_chunk(entry, &runs, /* with_tail */ true).await?;
        Ok(lacks_chunk.then(|| format!("{what} lacks a chunk")))
    }

    /// Whether `entry` is a large blob of which `runs`, and the tail if it counts, lack a whole chunk.
    async fn lacks_chunk(
        &self,
        entry: Entry,
        runs: &[Run],
        with_tail: bool,
    ) -> Result<bool, Failure> {
        let Value::Chunked(location) = entry.value else { return Ok(false) };
        let key = self.context.names.pack(location.pack);
        let read = || self.context.get(&key, location.range());
        let keys =
            match read_verified(read, |item| Chunks::decode(entry.key, item, entry.size_bytes))
                .await
            {
                Ok(Ok(chunks)) => chunks.keys(),
                Ok(Err(_)) => return Ok(true),
                // Compaction has moved the list.
                Err(Failure::Missing) => return Ok(false),
                Err(failure) => return Err(failure),
            };
        let mut found: Vec<_> = {
            let view = self.index.view();
            keys.iter().map(|key| view.get(*key).filter(|_| with_tail)).collect()
        };
        self.index.runs.look_up(runs, &keys, &mut found).await?;
        let is_whole = |chunk: &Option<Entry>| {
            chunk.and_then(|it| it.value.location()).is_some_and(|at| !self.damaged.contains(&at))
        };
        Ok(!found.iter().all(is_whole))
    }

    /// Commits the index that the packs and the loose objects give, if one is wanted.
    async fn rebuild(mut self, series: BTreeMap<SeriesId, Covered>) -> Result<(), Failure> {
        if self.rebuilt.is_none() {
            return Ok(());
        }
        let now = self.context.now_s();
        let mut batches = Box::pin(loose::list(self.context, now));
        while let Some(batch) = batches.try_next().await? {
            self.add_entries(batch.into_iter().map(|(entry, _)| entry)).await?;
        }
        let (entries, parts) = self.rebuilt.take().unwrap_or_default();
        let mut large = Vec::new();
        let note_large = |entry: &Entry| {
            large.extend(matches!(entry.value, Value::Chunked(_)).then_some(*entry));
            true
        };
        let mut runs = vec![self.index.runs.write(&parts, entries, note_large).await?];
        self.index.runs.delete(&parts).await;
        let mut incomplete = Vec::new();
        for entry in large {
            if self.lacks_chunk(entry, &runs, /* with_tail */ false).await? {
                incomplete.push(entry.moved_to(Value::Deleted));
            }
        }
        if !incomplete.is_empty() {
            runs.push(self.index.runs.write(&[], incomplete, |_| true).await?);
        }
        let manifest = Manifest { runs, series, swept_at: now, ..Manifest::default() };
        for _ in 0..MAX_ATTEMPTS {
            let Some(claim) = Claim::take(self.context).await? else { continue };
            // After a contested commit, others may have merged and deleted these runs, so it cannot be repeated.
            let Commit::Chosen(_) = claim.write(manifest).await? else { break };
            self.report.is_repaired = true;
            return Ok(());
        }
        Err(Failure::unknown("other nodes keep replacing the index; try again"))
    }
}
