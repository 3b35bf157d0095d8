//! LRU caches of data that is expensive to derive from a build, such as its timeline and parsed
//! log, so that paging and refreshing are cheap. [`blocking`] runs such derivations off the async
//! threads.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbb_html::ansi::Screen;
use bbb_sync::lock;
use bbb_timeline::{ActionSet, Timeline};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::error::{Error, Result};

/// The memory budget divided by this number limits the action rows that are loaded for one build.
/// The next two constants clamp that limit.
const CACHE_BYTES_PER_ROW: u64 = 32;
/// Enough for 100,000 misses, each of which has a row for its lookup and one for its execution.
const MIN_ROW_LIMIT: u64 = 200_000;
const MAX_ROW_LIMIT: u64 = 2_000_000;
/// The most values of one kind that are cached.
const MAX_ENTRIES: usize = 64;
/// The most values of one kind that are computed at a time.
const MAX_COMPUTING: usize = 2;
/// An outdated value of a running build is still served for this multiple of the time it took to
/// compute.
const STALENESS_FACTOR: u32 = 10;
/// The longest time for which an outdated value is reused.
const MAX_STALENESS: Duration = Duration::from_secs(10);

/// The actions, timelines and parsed logs of the builds that were opened last.
pub struct BuildMemos {
    pub(crate) actions: Memo<ActionSet>,
    pub(crate) timelines: Memo<Timeline>,
    pub(crate) logs: Memo<Screen>,
    pub(crate) test_clues: Memo<Vec<bbb_trends::failed_test::FailureClue>>,
    /// The action totals of each build that shares its invocation id with others.
    pub(crate) totals: Memo<bbb_row_index::ActionTotals>,
    /// The values that the filters of the list of builds suggest. Has an entry for each set of
    /// instances that visitors may see.
    pub(crate) filter_values: Memo<bbb_row_index::FilterValues>,
    /// The most action rows of one build that are loaded.
    pub(crate) max_rows: u64,
}

impl BuildMemos {
    /// Keeps about `memory_bytes`, but always the latest value of each kind.
    pub fn new(memory_bytes: u64) -> Self {
        let quarter = (memory_bytes / 4) as usize;
        Self {
            actions: Memo::new(2 * quarter, ActionSet::memory_bytes),
            timelines: Memo::new(quarter, Timeline::memory_bytes),
            logs: Memo::new(quarter, Screen::memory_bytes),
            // These values are small, so they get a weight of 0 and only `MAX_ENTRIES` bounds them.
            test_clues: Memo::new(0, |_| 0),
            totals: Memo::new(quarter, size_of_val),
            filter_values: Memo::new(0, |_| 0),
            max_rows: (memory_bytes / CACHE_BYTES_PER_ROW).clamp(MIN_ROW_LIMIT, MAX_ROW_LIMIT),
        }
    }
}

/// The state of the data that a value is derived from.
#[derive(Clone, Copy)]
pub(crate) struct DataVersion {
    /// Changes whenever the data does.
    pub(crate) number: u64,
    /// Whether the data still grows, so that a slightly outdated value will do.
    pub(crate) growing: bool,
}

/// A least-recently-used cache with one version of each key.
pub(crate) struct Memo<V> {
    entries: Mutex<VecDeque<MemoEntry<V>>>,
    computing: Semaphore,
    limit_bytes: usize,
    weigh: fn(&V) -> usize,
}

struct MemoEntry<V> {
    key: String,
    version: u64,
    reusable_until: Instant,
    bytes: usize,
    value: Arc<V>,
}

impl<V> Memo<V> {
    fn new(limit_bytes: usize, weigh: fn(&V) -> usize) -> Self {
        let computing = Semaphore::new(MAX_COMPUTING);
        Self { entries: Mutex::default(), computing, limit_bytes, weigh }
    }

    /// The cached value, or else the result of `compute`. Errors are not cached.
    pub(crate) async fn get(
        &self,
        key: &str,
        version: DataVersion,
        compute: impl Future<Output = Result<V>>,
    ) -> Result<Arc<V>> {
        if let Some(value) = self.find(key, version) {
            return Ok(value);
        }
        // Another request may compute the value during this wait, so it is looked up again.
        let _permit = self.computing.acquire().await.map_err(Error::unavailable)?;
        if let Some(value) = self.find(key, version) {
            return Ok(value);
        }
        let started = Instant::now();
        let value = Arc::new(compute.await?);
        self.insert(MemoEntry {
            key: key.to_owned(),
            version: version.number,
            reusable_until: Instant::now()
                + MAX_STALENESS.min(started.elapsed() * STALENESS_FACTOR),
            bytes: (self.weigh)(&value),
            value: Arc::clone(&value),
        });
        Ok(value)
    }

    fn find(&self, key: &str, version: DataVersion) -> Option<Arc<V>> {
        let mut entries = lock(&self.entries);
        let position = entries.iter().position(|entry| entry.key == key)?;
        // Moves the entry to the front.
        entries.make_contiguous()[..=position].rotate_right(1);
        let entry = entries.front()?;
        let recent = version.growing && Instant::now() < entry.reusable_until;
        (entry.version == version.number || recent).then(|| Arc::clone(&entry.value))
    }

    fn insert(&self, new: MemoEntry<V>) {
        let mut entries = lock(&self.entries);
        let mut bytes = new.bytes;
        entries.retain(|entry| entry.key != new.key);
        entries.retain(|entry| {
            bytes += entry.bytes;
            bytes <= self.limit_bytes
        });
        entries.push_front(new);
        entries.truncate(MAX_ENTRIES);
    }
}

/// Runs work that grows with the size of a build off the reactor.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    bbb_sync::spawn_blocking(work).await.map_err(Error::unavailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asks for version `number` of `key`. Computing it takes 100 ms and gives `new`, which is also
    /// its size.
    async fn get(memo: &Memo<usize>, key: &str, number: u64, growing: bool, new: usize) -> usize {
        let compute = async {
            tokio::time::advance(Duration::from_millis(100)).await;
            Ok(new)
        };
        *memo.get(key, DataVersion { number, growing }, compute).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn reuses_an_outdated_value_briefly_and_only_while_the_build_runs() {
        let memo = Memo::new(100, |size| *size);
        assert_eq!(get(&memo, "a", 1, true, 1).await, 1);
        assert_eq!(get(&memo, "a", 2, true, 2).await, 1);
        // Computing took 100 ms, so the value is reused for `STALENESS_FACTOR` times that.
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(get(&memo, "a", 2, true, 2).await, 2);
        assert_eq!(get(&memo, "a", 3, false, 3).await, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_the_least_recently_used_value() {
        let memo = Memo::new(100, |size| *size);
        for key in ["a", "b", "a", "c"] {
            get(&memo, key, 1, false, 40).await;
        }
        assert_eq!(get(&memo, "a", 1, false, 0).await, 40);
        assert_eq!(get(&memo, "b", 1, false, 0).await, 0);
    }
}
