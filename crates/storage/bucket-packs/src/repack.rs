//! The step of garbage collection that copies the live items out of sparse or small packs, at a
//! limited rate, so that those packs can be deleted.
//!
//! The copies are ordinary writes of this node. Each replaces exactly the entry that it was made
//! from, so it loses to any newer write. A reader that finds the old pack gone catches up and reads
//! the copy.

use std::{sync::Mutex, time::Duration};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::damage::Damage;
use bbb_sync::lock;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{self, Instant};

use super::{
    ages::ExpiryRules,
    context::Context,
    entry::{Entry, PackId, Value},
    garbage::{SparsePack, delete_packs},
    item,
    items::ItemStore,
    pack::{PackHead, PackInput, slice},
};

/// The rate at which packs are read for copying.
const BYTES_PER_S: u64 = 16 << 20;

/// A small pack counts for this much, which bounds the rate of requests.
const MIN_PACK_BYTES: u64 = 64 << 10;

/// How many packs of one batch are read at once.
const CONCURRENT_READS: usize = 16;

/// The most packs in one batch.
const MAX_BATCH: usize = 1024;

/// Repacks one batch from the end of `packs`, and removes it from that list. If the bucket
/// `lacks_space`, it deletes the old packs at once and does not pause: the next eviction waits.
pub(super) async fn repack_next(
    items: &ItemStore,
    packs: &mut Vec<SparsePack>,
    expiry: &ExpiryRules,
    lacks_space: bool,
) -> Result<(), Failure> {
    let began = Instant::now();
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    for &SparsePack { series, number, size_bytes } in packs.iter().rev().take(MAX_BATCH) {
        if batch_bytes < items.writer.pack_bytes {
            batch.push((PackId { series, number }, size_bytes));
            batch_bytes += size_bytes;
        }
    }
    let paced_bytes: u64 = batch.iter().map(|(_, size)| MIN_PACK_BYTES.max(*size)).sum();
    let left = packs.len() - batch.len();
    let copied = copy(items, batch, expiry).await?;
    if lacks_space {
        delete_packs(&items.context, &copied).await?;
    }
    packs.truncate(left);
    if !lacks_space {
        time::sleep_until(began + Duration::from_millis(paced_bytes * 1000 / BYTES_PER_S)).await;
    }
    Ok(())
}

/// Writes the live items of `packs` (each with its size) to new packs. Returns the packs that are
/// no longer needed.
async fn copy(
    items: &ItemStore,
    packs: Vec<(PackId, u64)>,
    expiry: &ExpiryRules,
) -> Result<Vec<PackId>, Failure> {
    let context = &items.context;
    let size_bytes: u64 = packs.iter().map(|(_, size_bytes)| size_bytes).sum();
    let memory = context.budget.parts.take(size_bytes).await;
    let _memory = memory.map_err(|error| Failure::unknown(error.to_string()))?;
    let read: Vec<_> = stream::iter(packs)
        .map(|(id, size_bytes)| read(items, id, size_bytes))
        .buffered(CONCURRENT_READS)
        .try_collect()
        .await?;
    let (ids, stored): (Vec<_>, Vec<_>) = read.into_iter().flatten().unzip();
    let stored: Vec<StoredItem> = stored.into_iter().flatten().collect();
    let keys: Vec<_> = stored.iter().map(|(entry, _)| entry.key).collect();
    let current = items.index.look_up_stored(&keys).await?;
    let mut copies = Vec::new();
    for ((stored, item), current) in stored.into_iter().zip(current) {
        let is_live = |current: &Entry| current.value == stored.value && expiry.keeps(current);
        let Some(current) = current.filter(is_live) else { continue };
        copies.push(match item {
            Some(item) => PackInput::new(current.moved_to(current.value), item),
            None => items.tombstone_for_damaged(current, "has a wrong checksum").into(),
        });
    }
    items.writer.append(copies).await.map(|()| ids)
}

/// An entry of a pack's table that has an item, and the item unless it is damaged.
pub(super) type StoredItem = (Entry, Option<Bytes>);

/// Reads a pack. Returns `None` if another node has deleted it, or its table is damaged or has
/// unknown entries.
async fn read(
    items: &ItemStore,
    id: PackId,
    size_bytes: u64,
) -> Result<Option<(PackId, Vec<StoredItem>)>, Failure> {
    match read_pack(&items.context, id, size_bytes).await {
        Ok(Ok(stored)) if stored.iter().any(|(it, _)| matches!(it.value, Value::Unknown(..))) => {
            Ok(None)
        }
        Ok(Ok(mut stored)) => {
            stored.retain(|(entry, _)| matches!(entry.value, Value::Packed(_) | Value::Chunked(_)));
            Ok(Some((id, stored)))
        }
        Ok(Err(_)) | Err(Failure::Missing) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Reads all entries of a pack and verifies their items. A pack with a bad item is read again, to
/// rule out the network.
pub(super) async fn read_pack(
    context: &Context,
    id: PackId,
    size_bytes: u64,
) -> Result<Result<Vec<StoredItem>, Damage>, Failure> {
    // The items of the last read, if its table was intact.
    let last = Mutex::new(None);
    let parse = |pack: &Bytes| {
        *lock(&last) = None;
        let item_of = |entry: &Entry| match entry.value.location() {
            None => Some(Bytes::new()),
            Some(location) => slice(pack, 0, location)
                .filter(|item| item::verify(entry.key, item).is_ok())
                .map(|item| pack.slice_ref(item)),
        };
        let entries = PackHead::parse(id, pack)?.entries;
        let stored: Vec<_> = entries.into_iter().map(|entry| (entry, item_of(&entry))).collect();
        if stored.iter().all(|(_, item)| item.is_some()) {
            return Ok(stored);
        }
        *lock(&last) = Some(stored);
        Err(Damage::new("has a damaged item"))
    };
    let stored = context.read_pack(id, size_bytes, parse).await?;
    Ok(stored.or_else(|damage| lock(&last).take().ok_or(damage)))
}
