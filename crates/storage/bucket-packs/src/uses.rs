//! Writes last-use times to the bucket's index, so that blobs and records in use do not expire.
//! Uses are batched, unless an entry is close to expiry (`ages.rs`).
//!
//! While the bucket is full, lookups still succeed and their uses stay queued.
//!
//! The use of a large blob is also a use of its chunks, so no chunk expires before a blob that has
//! it.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_bucket_client::{
    retry::{Failure, unless_full},
    stats::add,
};
use bbb_bucket_layout::keys::ObjectKind;
use bbb_lifecycle::Stop;
use bbb_sync::lock;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::{sync::Notify, time};

use super::{
    ages::ExpiryStage,
    entry::{Entry, Key, Value},
    items::ItemStore,
    pack::PackInput,
    presence::PackSample,
    writer::STOP_TIMEOUT,
};

/// How long uses are gathered for a batch, unless an eighth of `--expire_after` is shorter.
const BATCH_INTERVAL: Duration = Duration::from_secs(30);

/// A batch is written early at this size. At twice the size, further uses are dropped; the entry's
/// next use is recorded instead.
const BATCH: usize = 8192;

/// How many lists of chunks are read at once.
const CONCURRENT_LISTS: usize = 16;

/// The uses that are not recorded yet.
#[derive(Debug)]
pub(super) struct UseRecorder {
    items: Arc<ItemStore>,
    queue: Mutex<BTreeMap<Key, Entry>>,
    queued: Notify,
    sample: PackSample,
}

impl UseRecorder {
    pub(super) fn new(items: &Arc<ItemStore>) -> Arc<Self> {
        Arc::new(Self {
            items: Arc::clone(items),
            queue: Mutex::default(),
            queued: Notify::new(),
            sample: PackSample::default(),
        })
    }

    /// Queues a use for the next batch, unless the entry's last recorded use is recent.
    pub(super) fn enqueue(&self, entry: Entry, age: ExpiryStage) {
        self.sample.offer(entry);
        if matches!(age, ExpiryStage::RenewLater | ExpiryStage::RenewNow) {
            let mut queue = lock(&self.queue);
            if queue.len() < 2 * BATCH {
                queue.insert(entry.key, entry);
            }
            self.queued.notify_one();
        }
    }

    /// Records uses now. Returns the keys of large blobs that lack a chunk, which count as missing.
    pub(super) async fn record(&self, entries: Vec<Entry>) -> Result<Vec<Key>, Failure> {
        let context = &self.items.context;
        context.check_clock().await?;
        let now = context.now_s();
        let (large, small): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|entry| matches!(entry.value, Value::Chunked(_)));
        for batch in small.chunks(BATCH) {
            let uses = batch.iter().map(|entry| Entry::of_use(entry.key, entry.kind, now).into());
            self.append(uses.collect(), batch).await?;
        }
        let incomplete: Vec<_> = stream::iter(large)
            .map(|entry| self.record_large(entry, now))
            .buffered(CONCURRENT_LISTS)
            .try_collect()
            .await?;
        Ok(incomplete.into_iter().flatten().collect())
    }

    /// Records a use of a large blob and its chunks. If a chunk is missing, returns the blob's key
    /// instead.
    async fn record_large(&self, entry: Entry, now: u32) -> Result<Option<Key>, Failure> {
        let chunks = match self.items.read_chunks(entry).await {
            Err(Failure::Missing) => return Ok(Some(entry.key)),
            chunks => chunks?,
        };
        if self.items.find_live_chunks(&chunks).await?.is_none() {
            return Ok(Some(entry.key));
        }
        let mut keys = chunks.keys();
        keys.push(entry.key);
        self.append(of_blobs(keys, now), &[entry]).await.map(|()| None)
    }

    /// Writes the `uses` of `entries`, or leaves them to a later batch if the bucket is full.
    async fn append(&self, uses: Vec<PackInput>, entries: &[Entry]) -> Result<(), Failure> {
        let ItemStore { context, writer, .. } = &*self.items;
        if !context.is_full() && unless_full(writer.append(uses).await)?.is_some() {
            add(&context.store.counters.renewed, entries.len() as u64);
        } else {
            entries.iter().for_each(|entry| self.enqueue(*entry, ExpiryStage::RenewLater));
        }
        Ok(())
    }

    /// Checks in each batch interval that one random pack in use still exists, to notice losses
    /// early. Never returns.
    pub(super) async fn check_packs(&self) {
        loop {
            let entry = self.sample.draw(BATCH_INTERVAL).await;
            if let Err(error) = self.items.is_stored(entry).await {
                tracing::debug!(%error, "Failed to check that a pack exists");
            }
        }
    }

    /// Writes batches until `stop` is requested, and then the last one.
    pub(super) async fn run(&self, stop: &Stop) {
        let interval = BATCH_INTERVAL.min(self.items.context.expiry_policies.in_force().own() / 8);
        let batches = async {
            loop {
                self.wait_for(1).await;
                let _not_full = time::timeout(interval, self.wait_for(BATCH)).await;
                while self.items.context.is_full() {
                    time::sleep(interval).await;
                }
                self.write_batch().await;
            }
        };
        stop.until_requested(batches).await;
        let _late = time::timeout(STOP_TIMEOUT, self.write_batch()).await;
    }

    async fn wait_for(&self, count: usize) {
        while lock(&self.queue).len() < count {
            self.queued.notified().await;
        }
    }

    async fn write_batch(&self) {
        let batch = mem::take(&mut *lock(&self.queue));
        if !batch.is_empty()
            && let Err(error) = self.record(batch.into_values().collect()).await
        {
            tracing::debug!(%error, "Failed to record uses; the next ones are recorded instead");
        }
    }
}

/// The uses of blobs at the time `now`.
pub(super) fn of_blobs(mut keys: Vec<Key>, now: u32) -> Vec<PackInput> {
    keys.sort_unstable();
    keys.dedup();
    keys.into_iter().map(|key| Entry::of_use(key, ObjectKind::Blob, now).into()).collect()
}
