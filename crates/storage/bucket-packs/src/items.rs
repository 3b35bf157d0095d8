//! Reads the pack item that an index entry points to; `blobs.rs` and `records.rs` build on this. A
//! read retries after corruption in transit, follows an item that was repacked, and removes a
//! damaged item from the index so that clients upload it again.

use std::sync::Arc;

use bbb_bucket_client::{retry::Failure, stats::add};
use bbb_bucket_layout::{
    damage::{DamageHistory, Verified, is_damaged},
    keys::ObjectKind,
};
use bbb_sync::spawn_blocking;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{
    ages::ExpiryStage,
    context::{Context, HEAD_GUESS_BYTES},
    entry::{Entry, Key, Location, Value},
    index::Index,
    item::Chunks,
    local_index::Freshness,
    presence::PackChecks,
    range_reader::RangeReader,
    times::SYNC_LEASE,
    writer::PackWriter,
};

/// Content up to this size is encoded and verified on the async thread, which takes at most half a
/// millisecond.
const MAX_INLINE_BYTES: u64 = 64 << 10;

/// How many packs of a large blob are checked at once.
const CONCURRENT_CHECKS: usize = 32;

/// The result of a read: the content, or a referral to format 1.
#[derive(Debug)]
pub enum ReadOutcome<T> {
    /// The content of an item.
    Packed(T),
    /// An object of format 1, which the caller reads.
    Loose(LooseEntry),
}

/// The index entry of an object that remains from format 1.
#[derive(Debug)]
pub struct LooseEntry(pub(super) Entry);

/// The items of a bucket, with its index and this node's writer.
#[derive(Debug)]
pub(super) struct ItemStore {
    pub(super) context: Arc<Context>,
    pub(super) index: Arc<Index>,
    pub(super) writer: PackWriter,
    ranges: Arc<RangeReader>,
    packs: PackChecks,
}

impl ItemStore {
    pub(super) fn new(context: &Arc<Context>) -> Arc<Self> {
        let index = Index::new(context);
        let writer = PackWriter::new(&index);
        Arc::new(Self {
            context: Arc::clone(context),
            index,
            writer,
            ranges: RangeReader::new(context),
            packs: PackChecks::new(context),
        })
    }

    /// The entry of a write that replaces `known`.
    pub(super) fn new_entry(
        &self,
        key: Key,
        kind: ObjectKind,
        known: Option<Entry>,
        value: Value,
        size_bytes: u64,
    ) -> Entry {
        let now = self.context.now();
        let version = (now.as_micros() as u64).max(known.map_or(0, |known| known.version + 1));
        Entry { key, kind, version, moves: 0, value, size_bytes, last_used: now.as_secs() as u32 }
    }

    /// Reads the item of `entry` and has `decode` verify it.
    ///
    /// # Errors
    /// [`Failure::Missing`] if the key has no item any more. [`Failure::Broken`] if it is damaged;
    /// the next read misses.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        mut entry: Entry,
        decode: impl Fn(&Entry, &Bytes) -> Verified<T> + Clone + Send + 'static,
    ) -> Result<T, Failure> {
        let mut history = DamageHistory::default();
        let mut has_failed = false;
        loop {
            let location = entry.value.location().ok_or(Failure::Missing)?;
            // Blob bytes, as opposed to a record or a chunk list.
            let is_data = entry.kind == ObjectKind::Blob && matches!(entry.value, Value::Packed(_));
            let item = match (is_data, has_failed) {
                (true, false) => self.ranges.read(location).await,
                // The read-ahead buffer would return the same corrupted bytes.
                (true, true) => self.ranges.read_alone(location).await,
                (false, _) => self.read_message(location).await,
            };
            let item = match item {
                Err(Failure::Missing) => {
                    entry = Box::pin(self.relocate(entry, location)).await?;
                    continue;
                }
                item => item?,
            };
            let decode = decode.clone();
            let size_bytes = if is_data { entry.size_bytes } else { item.len() as u64 };
            let decoded = run_cpu_bound(size_bytes, move || {
                decode(&entry, &item).map_err(|damage| damage.of_bytes(&item))
            });
            let damage = match decoded.await? {
                Ok(decoded) => return Ok(decoded),
                Err(damage) => damage,
            };
            has_failed = true;
            self.context.items.remove(&location);
            if is_damaged(&mut history, &damage)? {
                // Another node may have found the damage, and a client may have replaced the item.
                let current = self.index.get(entry.key, Freshness::Complete).await?;
                if current.is_none_or(|current| current.value != entry.value) {
                    entry = current.ok_or(Failure::Missing)?;
                    continue;
                }
                self.discard(entry, &damage.0).await;
                let pack = self.context.names.pack(location.pack);
                return Err(Failure::Broken(format!("its item in {pack} is damaged: it {damage}")));
            }
        }
    }

    /// Reads the chunk list of a large blob.
    pub(super) async fn read_chunks(&self, entry: Entry) -> Result<Chunks, Failure> {
        self.read(entry, |entry, item| Chunks::decode(entry.key, item, entry.size_bytes)).await
    }

    /// Whether the pack of an entry exists. Starts a recovery if the pack is lost.
    pub(super) async fn is_stored(&self, entry: Entry) -> Result<bool, Failure> {
        let Some(location) = entry.value.location() else { return Ok(true) };
        if self.packs.exists(location.pack).await? {
            return Ok(true);
        }
        match Box::pin(self.relocate(entry, location)).await {
            Ok(_) | Err(Failure::Missing) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Whether the bucket has all chunks of an entry. True for a small blob.
    pub(super) async fn has_all_chunks(&self, entry: Entry) -> Result<bool, Failure> {
        let Value::Chunked(_) = entry.value else { return Ok(true) };
        let chunks = match self.read_chunks(entry).await {
            Err(Failure::Missing) => None,
            chunks => self.find_live_chunks(&chunks?).await?,
        };
        let Some(chunks) = chunks else { return Ok(false) };
        let checks = stream::iter(chunks).map(|chunk| self.is_stored(chunk));
        let checks = checks.buffer_unordered(CONCURRENT_CHECKS).boxed();
        checks.try_all(std::future::ready).await
    }

    /// The entries of `chunks`, unless one of them counts as missing.
    pub(super) async fn find_live_chunks(
        &self,
        chunks: &Chunks,
    ) -> Result<Option<Vec<Entry>>, Failure> {
        let keys = chunks.keys();
        for freshness in [Freshness::Presence, Freshness::Complete] {
            let found = self.index.look_up(&keys, freshness).await?;
            let expiry = self.index.expiry().await?;
            let alive = |chunk: Option<Entry>| {
                chunk.filter(|it| it.exists() && expiry.stage(it) < ExpiryStage::Dead)
            };
            if let Some(all) = found.into_iter().map(alive).collect() {
                return Ok(Some(all));
            }
        }
        Ok(None)
    }

    /// Reads a record or a list of chunks, through the cache. These reads do not wait behind those
    /// of blobs.
    async fn read_message(&self, location: Location) -> Result<Bytes, Failure> {
        let Context { items, names, .. } = &*self.context;
        // The head has the records that were written together, and the same build will ask for
        // those.
        if location.range().end <= HEAD_GUESS_BYTES && !items.contains_key(&location) {
            let _damage = self.context.read_head(location.pack).await?;
        }
        if let Some(item) = items.get(&location) {
            return Ok(item);
        }
        let item = self.context.get(&names.pack(location.pack), location.range()).await?;
        items.insert(location, Bytes::copy_from_slice(&item));
        Ok(item)
    }

    /// Looks a key up again after its pack was not found. If the entry still points there, the pack
    /// is lost and a recovery starts.
    async fn relocate(
        &self,
        entry: Entry,
        Location { pack, .. }: Location,
    ) -> Result<Entry, Failure> {
        self.index.force_sync().await?;
        let current = self.index.get(entry.key, Freshness::Presence).await?;
        if current.is_some_and(|current| current.value == entry.value) {
            let loss =
                format!("an item is in a pack that is missing: {}", self.context.names.pack(pack));
            self.index.on_lost_packs([pack].into_iter().collect(), loss);
            // Wait, so that on the client's retry every node reports all lost blobs as missing.
            self.index.wait_for_recovery().await;
            tokio::time::sleep(SYNC_LEASE).await;
            return Err(Failure::Missing);
        }
        current.ok_or(Failure::Missing)
    }

    /// Removes a large blob that lacks a chunk, unless a recovery may bring the chunk back.
    pub(super) async fn discard_incomplete(&self, entry: Entry) {
        // In both cases the chunks are checked before the blob is next reported present.
        let is_verified_anyway = {
            let local = self.index.local();
            local.losses.requested > local.losses.completed
                || entry.last_used < local.retired.all.verify_chunks_before
        };
        if !is_verified_anyway {
            self.discard(entry, "lacks a chunk").await;
        }
    }

    /// Removes an entry whose content cannot be read, so that clients upload it again.
    pub(super) async fn discard(&self, entry: Entry, problem: &str) {
        if let Err(error) =
            self.writer.append(vec![self.tombstone_for_damaged(entry, problem).into()]).await
        {
            tracing::warn!(
                id = "item_removal_failed", %error,
                "Failed to remove a damaged item from the index; its next reader tries again. If this lasts, run `buildbuildbuild status`"
            );
        }
    }

    /// Logs a damaged entry, and returns its tombstone.
    pub(super) fn tombstone_for_damaged(&self, entry: Entry, problem: &str) -> Entry {
        add(&self.context.store.counters.damaged, 1);
        let pack = entry.value.location().map(|at| self.context.names.pack(at.pack).to_string());
        tracing::warn!(
            id = "item_damaged", pack, kind = ?entry.kind, size_bytes = entry.size_bytes, problem,
            "An item in the bucket is damaged; removing it from the index. If this repeats, look for a program that changes objects in the bucket"
        );
        Entry { last_used: self.context.now_s(), ..entry.moved_to(Value::Deleted) }
    }
}

/// Runs CPU-bound `work` on `size_bytes` of data: inline if that is small, otherwise on a blocking
/// thread.
pub(super) async fn run_cpu_bound<T: Send + 'static>(
    size_bytes: u64,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    if size_bytes <= MAX_INLINE_BYTES {
        return Ok(work());
    }
    spawn_blocking(work).await.map_err(|error| Failure::unknown(error.to_string()))
}
