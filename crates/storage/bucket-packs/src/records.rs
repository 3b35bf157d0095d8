//! Reads, writes and deletes the records (action results, log pages, asset records) of one instance
//! in format 2. Unlike a blob, a record can be overwritten, so each write gets a version and the
//! latest wins.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_bucket_client::retry::Failure;
use bbb_digest::Digest;
use bbb_store::{ActionResult, Error, Result, write_time};
use bytes::Bytes;
use prost::Message as _;

use super::{
    ages::ExpiryStage,
    entry::{Entry, KeySpace, Location, Value},
    item::{self, MAX_MESSAGE_BYTES, StoredRecord},
    items::{ItemStore, LooseEntry, ReadOutcome, run_cpu_bound},
    local_index::Freshness,
    pack::PackInput,
    uses::UseRecorder,
};

/// A local clock that differs more from the server's counts as wrong. The server's time is known
/// only to a second or two.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(5);

/// The records of one kind and instance.
#[derive(Clone, Debug)]
pub struct InstanceRecords {
    pub(super) items: Arc<ItemStore>,
    pub(super) uses: Arc<UseRecorder>,
    pub(super) space: KeySpace,
}

impl InstanceRecords {
    async fn current(&self, name: Digest) -> Result<Option<Entry>, Failure> {
        self.items.index.get(self.space.key(name), Freshness::Announced).await
    }

    /// Reads a record.
    pub async fn get(
        &self,
        name: Digest,
    ) -> Result<Option<ReadOutcome<Arc<ActionResult>>>, Failure> {
        let Some(entry) = self.locate(name).await? else { return Ok(None) };
        if entry.value == Value::Loose {
            return Ok(Some(ReadOutcome::Loose(LooseEntry(entry))));
        }
        Ok(self.message(entry).await?.map(ReadOutcome::Packed))
    }

    /// The entry of a record that has not expired. Counts as a use.
    async fn locate(&self, name: Digest) -> Result<Option<Entry>, Failure> {
        let Some(entry) = self.current(name).await?.filter(Entry::exists) else { return Ok(None) };
        let age = self.items.index.expiry().await?.stage(&entry);
        self.uses.enqueue(entry, age);
        Ok((age < ExpiryStage::Dead).then_some(entry))
    }

    /// The record of an entry, unless it is gone.
    async fn message(&self, entry: Entry) -> Result<Option<Arc<ActionResult>>, Failure> {
        let cache = &self.items.context.records;
        let Some(location) = entry.value.location() else { return Ok(None) };
        if let Some(message) = cache.get(&location) {
            return Ok(Some(message));
        }
        // If the item was replaced meanwhile, the newer record is cached under the old location,
        // which is harmless.
        let message = Box::pin(self.read(entry))
            .await?
            .map(|record| Arc::new(record.message.unwrap_or_default()));
        Ok(message.inspect(|message| cache.insert(location, Arc::clone(message))))
    }

    async fn read(&self, entry: Entry) -> Result<Option<StoredRecord>, Failure> {
        let decode =
            |entry: &Entry, item: &Bytes| item::decode_message(entry.key, item, entry.size_bytes);
        match self.items.read(entry, decode).await {
            Err(Failure::Missing) => Ok(None),
            record => record.map(Some),
        }
    }

    /// Writes a record. A result's version is its write time, so one that was accepted earlier
    /// loses even if it arrives later.
    pub async fn put(&self, name: Digest, message: ActionResult) -> Result<()> {
        let failed = |failure: Failure| failure.into_error("writing the result of", name);
        let known = self.current(name).await.map_err(failed)?;
        let accepted = write_time::of(&message).map(|time| self.version_at(time));
        if let Some(known) = known.filter(|known| accepted.is_some_and(|version| version <= known.version))
            // A record that cannot be read is replaced.
            && let Ok(Some(stored)) = self.message(known).await
            && write_time::is_replaced_by(&message, &stored) == Some(true)
        {
            return Ok(());
        }
        let mut input =
            self.encode(name, StoredRecord::new(&self.space, name, message), known).await?;
        if let Some(version) = accepted {
            input.entry.version = version.max(known.map_or(0, |known| known.version + 1));
        }
        self.items.writer.append(vec![input]).await.map_err(failed)
    }

    /// Converts a `time` on this node's clock to a version, in Unix microseconds. Corrects it
    /// by the bucket server's clock if the local one is wrong.
    fn version_at(&self, time: SystemTime) -> u64 {
        let since_epoch = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let own = since_epoch(bbb_sync::wall_clock());
        let server = self.items.context.now();
        let now = if own.abs_diff(server) <= MAX_CLOCK_DIFFERENCE { own } else { server };
        (now + since_epoch(time)).saturating_sub(own).as_micros() as u64
    }

    async fn encode(
        &self,
        name: Digest,
        record: StoredRecord,
        known: Option<Entry>,
    ) -> Result<PackInput> {
        let size_bytes = record.encoded_len() as u64;
        if size_bytes > MAX_MESSAGE_BYTES {
            let what = format!("results are limited to {MAX_MESSAGE_BYTES} bytes");
            return Err(Error::Full { size_bytes, what });
        }
        let context = &self.items.context;
        let memory = context.budget.writes.take(2 * size_bytes).await?;
        let key = self.space.key(name);
        let compress = context.settings.compress;
        let item =
            run_cpu_bound(size_bytes, move || item::encode(key, &record.encode_to_vec(), compress));
        let item = item.await.map_err(|failure| failure.into_error("encoding", name))?;
        let value = Value::Packed(Location::default());
        let entry = self.items.new_entry(key, self.space.kind, known, value, size_bytes);
        Ok(PackInput::new(entry, memory.holding(item)))
    }

    /// Deletes a record.
    pub async fn delete(&self, name: Digest) -> Result<(), Failure> {
        let key = self.space.key(name);
        let Some(known) =
            self.items.index.get(key, Freshness::Complete).await?.filter(Entry::exists)
        else {
            return Ok(());
        };
        let entry = self.items.new_entry(key, self.space.kind, Some(known), Value::Deleted, 0);
        self.items.writer.append(vec![entry.into()]).await
    }
}
