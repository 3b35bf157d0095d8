//! Reads, merges and writes the sorted runs of the bucket's index. A run is split by key prefix
//! into pages, one object each, so a lookup reads one page per run. Lookups cache pages in memory,
//! and those of large runs also on the node's disk.
//!
//! The first `bits` bits of a key are the number of its range. Each run has one page for each range
//! at its own `bits`. A merge may use other `bits` than its inputs.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    future::ready,
    ops::Range,
    sync::{Arc, OnceLock},
};

use bbb_bucket_client::retry::Failure;
use bbb_store::{Namespace, Record, RecordName, Records};
use bbb_sync::SingleFlight;
use bytes::Bytes;
use futures::{
    Stream, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use quick_cache::{Weighter, sync::Cache};
use tokio::sync::Semaphore;

use super::{
    context::Context,
    entry::{ENTRY_BYTES, Entry, Key, sort_and_merge},
    manifest::{MAX_BITS, Page, PageId, SortedRun},
};

/// The most entries in a page on average: 240 kB. Pages are smaller if the memory would hold fewer
/// than [`MIN_CACHED_PAGES`].
const PAGE_ENTRIES: u64 = 4096;
const MIN_CACHED_PAGES: u64 = 4;

/// How many pages of the usual size a sweep or a merge reads in one step. It can save its progress
/// between steps.
const STEP_PAGES: u64 = 64;

/// How many pages all lookups read at once.
const CONCURRENT_READS: usize = 32;

/// How many pages a merge reads ahead in each run, and how many it writes at once.
const MERGE_READS: usize = 4;
const MERGE_WRITES: usize = 8;

/// A run of up to `1 << SMALL_BITS` pages is read as soon as it appears, and not kept on the disk.
const SMALL_BITS: u32 = 2;

/// The positions of the keys to look up, by page and the `bits` of its run.
type WantedPages = BTreeMap<(PageId, u32), Vec<usize>>;

/// The entries of one range of keys, in order.
#[derive(Debug, Default)]
pub(super) struct MergedRange {
    pub(super) entries: Vec<Entry>,
    /// The pages for this range that are deleted or damaged.
    pub(super) missing: Vec<PageId>,
}

impl MergedRange {
    pub(super) fn into_complete(self) -> Result<Vec<Entry>, Failure> {
        if self.missing.is_empty() { Ok(self.entries) } else { Err(Failure::Missing) }
    }
}

/// Access to the pages of all sorted runs, with their caches.
pub(super) struct SortedRuns {
    context: Arc<Context>,
    memory: Cache<PageId, Page, PageWeight>,
    /// The disk cache for pages. Its keys share their folder with those of assets, which a node
    /// with a bucket does not otherwise use on its disk.
    pub(super) disk: OnceLock<Arc<dyn Records>>,
    loading: SingleFlight<PageId, Result<Page, Failure>>,
    permits: Semaphore,
    page_entries: u64,
}

#[derive(Clone)]
struct PageWeight;

impl Weighter<PageId, Page> for PageWeight {
    fn weight(&self, _: &PageId, page: &Page) -> u64 {
        128 + page.len() as u64
    }
}

impl SortedRuns {
    pub(super) fn new(context: &Arc<Context>, memory_bytes: u64) -> Arc<Self> {
        let pages = (memory_bytes >> 18).max(1) as usize;
        Arc::new(Self {
            context: Arc::clone(context),
            memory: Cache::with_weighter(pages, memory_bytes, PageWeight),
            disk: OnceLock::new(),
            loading: SingleFlight::default(),
            permits: Semaphore::new(CONCURRENT_READS),
            page_entries: (memory_bytes / MIN_CACHED_PAGES / ENTRY_BYTES as u64)
                .clamp(1, PAGE_ENTRIES),
        })
    }

    /// Looks up `keys` in `runs`, and merges the entries into `found`. Reads each page at most
    /// once. Returns the pages that are deleted or damaged.
    pub(super) async fn look_up(
        self: &Arc<Self>,
        runs: &[SortedRun],
        keys: &[Key],
        found: &mut [Option<Entry>],
    ) -> Result<Vec<PageId>, Failure> {
        let mut uncached = WantedPages::new();
        for run in runs {
            let mut last = None;
            for (at, key) in keys.iter().enumerate() {
                let id = PageId { run: run.id, number: key.page(run.bits) };
                last.take_if(|(known, _)| *known != id);
                match last.get_or_insert_with(|| (id, self.memory.get(&id))) {
                    (_, Some(page)) => merge_from(page, *key, &mut found[at]),
                    (_, None) => uncached.entry((id, run.bits)).or_default().push(at),
                }
            }
        }
        if uncached.is_empty() {
            return Ok(Vec::new());
        }
        Box::pin(self.look_up_uncached(uncached, keys, found)).await
    }

    async fn look_up_uncached(
        self: &Arc<Self>,
        wanted: WantedPages,
        keys: &[Key],
        found: &mut [Option<Entry>],
    ) -> Result<Vec<PageId>, Failure> {
        let mut pages = stream::iter(wanted)
            .map(|((id, bits), positions)| {
                let runs = Arc::clone(self);
                async move { (id, runs.page(id, bits).await, positions) }
            })
            .buffer_unordered(CONCURRENT_READS);
        let mut missing = Vec::new();
        while let Some((id, page, positions)) = pages.next().await {
            match page {
                Ok(page) => {
                    positions
                        .into_iter()
                        .for_each(|at| merge_from(&page, keys[at], &mut found[at]));
                }
                Err(Failure::Missing) => missing.push(id),
                Err(failure) => return Err(failure),
            }
        }
        Ok(missing)
    }

    /// Reads the pages of the small ones among `runs`, so that no lookup has to wait for them.
    pub(super) async fn read_ahead(self: &Arc<Self>, runs: &[SortedRun]) {
        let small = runs.iter().filter(|run| run.bits <= SMALL_BITS);
        let pages: Vec<_> = small.flat_map(|run| run.pages()).map(|id| self.page(id, 0)).collect();
        // The lookup that needs a page reports its failure.
        futures::future::join_all(pages).await;
    }

    async fn page(self: &Arc<Self>, id: PageId, bits: u32) -> Result<Page, Failure> {
        if let Some(page) = self.memory.get(&id) {
            return Ok(page);
        }
        let runs = Arc::clone(self);
        let load = async move {
            // The semaphore is never closed.
            let _permit = runs.permits.acquire().await;
            let page = runs.load(id, bits).await?;
            runs.memory.insert(id, page.clone());
            Ok(page)
        };
        self.loading.join_or_start(id, load).0.await
    }

    async fn load(&self, id: PageId, bits: u32) -> Result<Page, Failure> {
        let disk = self.disk.get().filter(|_| bits > SMALL_BITS);
        let key = self.context.names.page(id);
        let name = RecordName::from(key.as_ref());
        if let Some(disk) = disk
            && let Ok(Some(record)) = disk.get(Namespace::IndexPages, &name).await
            && let Ok(page) = Page::parse(id, &record.value.into())
        {
            return Ok(page);
        }
        let parse = |object: &Bytes| Ok((Page::parse(id, object)?, object.clone()));
        let (page, object) = self.context.read_index_object(&key, parse).await?;
        if let Some(disk) = disk
            && let Err(error) =
                disk.put(Namespace::IndexPages, &name, Record::of_value(object.into())).await
        {
            tracing::debug!(%key, %error, "Failed to cache a page of the index on the disk");
        }
        Ok(page)
    }

    /// An empty run with enough pages for `entries`.
    pub(super) fn new_run(&self, entries: u64) -> SortedRun {
        let bits = entries.div_ceil(self.page_entries).next_power_of_two().ilog2().min(MAX_BITS);
        SortedRun { id: bbb_sync::random(), bits, entries: 0 }
    }

    /// The key ranges, out of `1 << bits`, of the scan or merge step that begins at `next`.
    pub(super) fn step(&self, bits: u32, next: u32) -> Range<u32> {
        let count = (STEP_PAGES * self.page_entries).div_ceil(PAGE_ENTRIES);
        next..(next + count as u32).min(1 << bits)
    }

    /// Merges `runs` and `extra` for the given ranges of keys, out of `1 << bits`. Bypasses the
    /// caches.
    pub(super) fn merge(
        &self,
        runs: &[SortedRun],
        mut extra: Vec<Entry>,
        bits: u32,
        numbers: Range<u32>,
    ) -> impl Stream<Item = Result<MergedRange, Failure>> + Send + use<> {
        sort_and_merge(&mut extra);
        let inputs: Vec<_> = runs.iter().map(|run| self.input(*run, bits, &numbers)).collect();
        let state = (inputs, VecDeque::from(extra), numbers);
        stream::try_unfold(state, move |(mut inputs, mut extra, mut numbers)| async move {
            let Some(number) = numbers.next() else { return Ok(None) };
            let mut merged = MergedRange::default();
            take_range(&mut extra, bits, number, &mut merged);
            for input in &mut inputs {
                input.take(bits, number, &mut merged).await?;
            }
            sort_and_merge(&mut merged.entries);
            // A merge of cached or local pages would otherwise never let other tasks run.
            tokio::task::yield_now().await;
            Ok(Some((merged, (inputs, extra, numbers))))
        })
    }

    fn input(&self, run: SortedRun, bits: u32, numbers: &Range<u32>) -> MergeInput {
        let context = Arc::clone(&self.context);
        let read = move |number| {
            let context = Arc::clone(&context);
            async move {
                let id = PageId { run: run.id, number };
                let key = context.names.page(id);
                context.read_index_object(&key, |object| Page::parse(id, object)).await
            }
        };
        let wanted = pages_for(run, bits, numbers);
        let next = wanted.start;
        let pages = stream::iter(wanted).map(read).buffered(MERGE_READS).boxed();
        MergeInput { run, next, missing: None, entries: VecDeque::new(), pages }
    }

    /// Writes a new run in one go: the merge of `runs` and `extra`.
    pub(super) async fn write(
        &self,
        runs: &[SortedRun],
        extra: Vec<Entry>,
    ) -> Result<SortedRun, Failure> {
        let run = self.new_run(SortedRun::total_entries(runs) + extra.len() as u64);
        let pages = self.merge(runs, extra, run.bits, 0..1 << run.bits);
        let written =
            self.write_pages(run, 0, pages.and_then(|it| ready(it.into_complete())).boxed()).await;
        if let Err(Failure::Full(_)) = written {
            self.delete(&[run]).await;
        }
        Ok(SortedRun { entries: written?, ..run })
    }

    /// Writes the pages of a run from the number `first` on. Returns how many entries they have.
    pub(super) async fn write_pages(
        &self,
        run: SortedRun,
        first: u32,
        mut pages: BoxStream<'_, Result<Vec<Entry>, Failure>>,
    ) -> Result<u64, Failure> {
        let mut count = 0;
        let mut next = PageId { run: run.id, number: first };
        let writes = stream::poll_fn(|cx| pages.poll_next_unpin(cx)).map_ok(|entries| {
            count += entries.len() as u64;
            let key = self.context.names.page(next);
            let object = Page::encode(next, &entries);
            next.number += 1;
            let store = Arc::clone(&self.context.store);
            async move { store.put(&key, object.into()).await }
        });
        writes.try_buffer_unordered(MERGE_WRITES).try_collect::<()>().await?;
        Ok(count)
    }

    /// Deletes runs that no manifest can name any more. A sweep removes any page whose delete
    /// fails.
    pub(super) async fn delete(&self, runs: &[SortedRun]) {
        let pages = runs.iter().flat_map(|run| run.pages());
        let keys: Vec<_> = pages.map(|id| self.context.names.page(id)).collect();
        self.context.store.delete_all(&keys).await;
    }
}

/// One sorted input of a merge.
struct MergeInput {
    run: SortedRun,
    /// The number of the next page in `pages`.
    next: u32,
    /// The last page that could not be read.
    missing: Option<PageId>,
    entries: VecDeque<Entry>,
    pages: BoxStream<'static, Result<Page, Failure>>,
}

impl MergeInput {
    /// Moves the entries of one range to `merged`.
    async fn take(
        &mut self,
        bits: u32,
        number: u32,
        merged: &mut MergedRange,
    ) -> Result<(), Failure> {
        let wanted = pages_for(self.run, bits, &(number..number + 1));
        while self.next < wanted.end {
            match self.pages.next().await {
                Some(Err(Failure::Missing)) | None => {
                    self.missing = Some(PageId { run: self.run.id, number: self.next });
                }
                Some(page) => self.entries.extend(page?.entries()),
            }
            self.next += 1;
        }
        merged.missing.extend(self.missing.filter(|id| wanted.contains(&id.number)));
        take_range(&mut self.entries, bits, number, merged);
        Ok(())
    }
}

/// The pages of a run that have keys of the given ranges, out of `1 << bits`.
fn pages_for(run: SortedRun, bits: u32, numbers: &Range<u32>) -> Range<u32> {
    let [start, end] = [numbers.start, numbers.end].map(|number| u64::from(number) << run.bits);
    (start >> bits) as u32..end.div_ceil(1 << bits) as u32
}

fn take_range(sorted: &mut VecDeque<Entry>, bits: u32, number: u32, merged: &mut MergedRange) {
    sorted.drain(..sorted.partition_point(|entry| entry.key.page(bits) < number));
    merged
        .entries
        .extend(sorted.drain(..sorted.partition_point(|entry| entry.key.page(bits) == number)));
}

impl fmt::Debug for SortedRuns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SortedRuns").field("cached_bytes", &self.memory.weight()).finish()
    }
}

fn merge_from(page: &Page, key: Key, found: &mut Option<Entry>) {
    if let Some(entry) = page.get(key) {
        *found = Some(found.map_or(entry, |known| known.merge(entry)));
    }
}
