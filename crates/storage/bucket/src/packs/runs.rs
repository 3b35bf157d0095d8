//! Reads, merges and writes runs. Lookups cache their pages in memory, and those of large runs on the node's disk.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::{Arc, OnceLock},
};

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
    entry::{Entry, Key, sort_and_merge},
    manifest::{Page, PageId, Run},
};
use crate::retry::Failure;

/// How many pages all lookups read at once.
const CONCURRENT_READS: usize = 32;

/// How many pages a merge reads ahead in each run, and how many it writes at once.
const MERGE_READS: usize = 4;
const MERGE_WRITES: usize = 8;

/// A run of up to `1 << SMALL_BITS` pages is read as soon as it appears, and not kept on the disk.
const SMALL_BITS: u32 = 2;

/// The positions of the keys to look up, by page and the `bits` of its run.
type WantedPages = BTreeMap<(PageId, u32), Vec<usize>>;

/// The pages of all runs.
pub(super) struct Runs {
    context: Arc<Context>,
    memory: Cache<PageId, Page, PageWeight>,
    /// The records of a node's disk. Beside a bucket it has no other use for their namespace of assets.
    pub(super) disk: OnceLock<Arc<dyn Records>>,
    loading: SingleFlight<PageId, Result<Page, Failure>>,
    permits: Semaphore,
}

#[derive(Clone)]
struct PageWeight;

impl Weighter<PageId, Page> for PageWeight {
    fn weight(&self, _: &PageId, page: &Page) -> u64 {
        128 + page.len() as u64
    }
}

impl Runs {
    pub(super) fn new(context: &Arc<Context>, memory_bytes: u64) -> Arc<Self> {
        let pages = (memory_bytes >> 18).max(1) as usize;
        Arc::new(Self {
            context: Arc::clone(context),
            memory: Cache::with_weighter(pages, memory_bytes, PageWeight),
            disk: OnceLock::new(),
            loading: SingleFlight::default(),
            permits: Semaphore::new(CONCURRENT_READS),
        })
    }

    /// Merges what `runs` have for each of `keys` into `found`. Reads each page at most once.
    ///
    /// # Errors
    /// [`Failure::Missing`] if a run has been deleted.
    pub(super) async fn look_up(
        self: &Arc<Self>,
        runs: &[Run],
        keys: &[Key],
        found: &mut [Option<Entry>],
    ) -> Result<(), Failure> {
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
            return Ok(());
        }
        Box::pin(self.look_up_uncached(uncached, keys, found)).await
    }

    async fn look_up_uncached(
        self: &Arc<Self>,
        wanted: WantedPages,
        keys: &[Key],
        found: &mut [Option<Entry>],
    ) -> Result<(), Failure> {
        let mut pages = stream::iter(wanted)
            .map(|((id, bits), positions)| {
                let runs = Arc::clone(self);
                async move { Ok::<_, Failure>((runs.page(id, bits).await?, positions)) }
            })
            .buffer_unordered(CONCURRENT_READS);
        while let Some((page, positions)) = pages.try_next().await? {
            positions.into_iter().for_each(|at| merge_from(&page, keys[at], &mut found[at]));
        }
        Ok(())
    }

    /// Reads the pages of the small ones among `runs`, so that no lookup has to wait for them.
    pub(super) async fn read_ahead(self: &Arc<Self>, runs: &[Run]) {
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
            && let Ok(Some(record)) = disk.get(Namespace::Assets, &name).await
            && let Ok(page) = Page::parse(id, &Bytes::copy_from_slice(record.value()))
        {
            return Ok(page);
        }
        let parse = |object: &Bytes| Ok((Page::parse(id, object)?, object.clone()));
        let (page, object) = self.context.read_index_object(&key, parse).await?;
        if let Some(disk) = disk
            && let Err(error) =
                disk.put(Namespace::Assets, &name, Record::new(object.into(), [], [])).await
        {
            tracing::debug!(%key, %error, "Failed to cache a page of the index on the disk");
        }
        Ok(page)
    }

    /// Merges `runs` and `extra` into the pages of a new run, and returns its `bits` with them. Bypasses the caches.
    pub(super) fn merge(
        &self,
        runs: &[Run],
        mut extra: Vec<Entry>,
    ) -> (u32, impl Stream<Item = Result<Vec<Entry>, Failure>> + Send + use<>) {
        sort_and_merge(&mut extra);
        let count = runs.iter().map(|run| run.entries).sum::<u64>() + extra.len() as u64;
        let bits = Run::bits_for(count);
        let mut inputs: Vec<_> = runs.iter().map(|run| self.input(*run)).collect();
        inputs.push(Input { entries: extra.into(), pages: stream::empty().boxed() });
        let pages = stream::try_unfold((inputs, 0), move |(mut inputs, number)| async move {
            if number == 1 << bits {
                return Ok(None);
            }
            let mut page = Vec::new();
            for input in &mut inputs {
                input.take_page(bits, number, &mut page).await?;
            }
            sort_and_merge(&mut page);
            // A merge of cached or local pages would otherwise never let other tasks run.
            tokio::task::yield_now().await;
            Ok(Some((page, (inputs, number + 1))))
        });
        (bits, pages)
    }

    fn input(&self, run: Run) -> Input {
        let context = Arc::clone(&self.context);
        let read = move |id| {
            let context = Arc::clone(&context);
            async move {
                let key = context.names.page(id);
                context.read_index_object(&key, |object| Page::parse(id, object)).await
            }
        };
        let pages = stream::iter(run.pages()).map(read).buffered(MERGE_READS).fuse().boxed();
        Input { entries: VecDeque::new(), pages }
    }

    /// Writes a new run: the merge of `runs` and `extra`, with the entries that `keep` accepts.
    pub(super) async fn write(
        &self,
        runs: &[Run],
        extra: Vec<Entry>,
        mut keep: impl FnMut(&Entry) -> bool + Send,
    ) -> Result<Run, Failure> {
        let (bits, pages) = self.merge(runs, extra);
        let mut run = Run { id: bbb_sync::random(), bits, entries: 0 };
        let mut next = PageId { run: run.id, number: 0 };
        let writes = pages.map_ok(|mut entries| {
            entries.retain(&mut keep);
            run.entries += entries.len() as u64;
            let key = self.context.names.page(next);
            let object = Page::encode(next, &entries);
            next.number += 1;
            let store = Arc::clone(&self.context.store);
            async move { store.put(&key, object.into()).await }
        });
        writes.try_buffer_unordered(MERGE_WRITES).try_collect::<()>().await?;
        Ok(run)
    }

    /// Deletes runs that no manifest can name any more. A sweep finds what this leaves.
    pub(super) async fn delete(&self, runs: &[Run]) {
        let pages = runs.iter().flat_map(|run| run.pages());
        let keys: Vec<_> = pages.map(|id| self.context.names.page(id)).collect();
        self.context.store.delete_all(&keys).await;
    }
}

/// One sorted input of a merge.
struct Input {
    entries: VecDeque<Entry>,
    pages: BoxStream<'static, Result<Page, Failure>>,
}

impl Input {
    /// Moves the entries that belong in one page of the output to `page`.
    async fn take_page(
        &mut self,
        bits: u32,
        number: u32,
        page: &mut Vec<Entry>,
    ) -> Result<(), Failure> {
        loop {
            let count = self.entries.partition_point(|entry| entry.key.page(bits) <= number);
            page.extend(self.entries.drain(..count));
            if !self.entries.is_empty() {
                return Ok(());
            }
            let Some(next) = self.pages.try_next().await? else { return Ok(()) };
            self.entries.extend(next.entries());
        }
    }
}

impl fmt::Debug for Runs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Runs").field("cached_bytes", &self.memory.weight()).finish()
    }
}

fn merge_from(page: &Page, key: Key, found: &mut Option<Entry>) {
    if let Some(entry) = page.get(key) {
        *found = Some(found.map_or(entry, |known| known.merge(entry)));
    }
}
