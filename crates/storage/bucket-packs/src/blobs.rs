//! The CAS operations of one instance on top of the index: existence checks, write deduplication,
//! and reads and writes of blobs that fit into one pack item. `chunked.rs` reads larger blobs, and
//! `upload.rs` writes them.

use std::{collections::HashSet, sync::Arc};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::keys::ObjectKind;
use bbb_digest::{Digest, Function};
use bbb_store::{Blob, Content, Encoding, Error, ReadOptions, Result};
use bbb_sync::{Reservation, SingleFlight};
use bytes::Bytes;

use super::{
    ages::{ExpiryRules, ExpiryStage},
    entry::{Entry, Key, KeySpace, Location, Value},
    item::{self, DecodedBlob},
    items::{ItemStore, run_cpu_bound},
    local_index::Freshness,
    pack::PackInput,
    uses::UseRecorder,
};

/// Lets concurrent uploads of the same blob share one write.
pub(super) type WritesInFlight = SingleFlight<Key, Result<(), Failure>>;

/// The blobs of one instance.
#[derive(Clone, Debug)]
pub struct InstanceBlobs {
    pub(super) items: Arc<ItemStore>,
    pub(super) space: KeySpace,
    pub(super) uses: Arc<UseRecorder>,
    pub(super) writes: Arc<WritesInFlight>,
}

impl InstanceBlobs {
    /// Looks up index entries. Only if a blob is missing or expired, syncs the index to `on_miss`
    /// and looks again.
    pub(super) async fn look_up(
        &self,
        digests: &[Digest],
        on_miss: Freshness,
    ) -> Result<(Vec<Option<Entry>>, ExpiryRules), Failure> {
        let index = &self.items.index;
        let keys: Vec<_> = digests.iter().map(|digest| self.space.key(*digest)).collect();
        let generation = index.local().generation();
        let mut found = index.look_up(&keys, Freshness::Presence).await?;
        let mut expiry = index.expiry().await?;
        if digests
            .iter()
            .zip(&found)
            .any(|(digest, entry)| live_entry(*digest, *entry, &expiry).is_none())
        {
            index.catch_up(on_miss).await?;
            if index.local().generation() != generation {
                found = index.look_up(&keys, Freshness::Presence).await?;
                expiry = index.expiry().await?;
            }
        }
        Ok((found, expiry))
    }

    /// Returns the blobs that are not stored, without duplicates, and records a use of the others.
    /// Those stay readable for the guaranteed lifetime.
    pub async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>, Failure> {
        let mut seen = HashSet::with_capacity(digests.len());
        let digests: Vec<_> =
            digests.iter().copied().filter(|it| !it.is_empty() && seen.insert(*it)).collect();
        if digests.is_empty() {
            return Ok(digests);
        }
        let (found, expiry) = self.look_up(&digests, Freshness::Announced).await?;
        let mut missing = Vec::new();
        let mut urgent = Vec::new();
        for (digest, entry) in digests.iter().zip(found) {
            match live_entry(*digest, entry, &expiry) {
                None => missing.push(*digest),
                Some((entry, ExpiryStage::RenewNow)) => urgent.push(entry),
                Some((entry, age)) => self.uses.enqueue(entry, age),
            }
        }
        if !urgent.is_empty() {
            let incomplete = Box::pin(self.uses.record(urgent)).await?;
            if !incomplete.is_empty() {
                let is_incomplete = |digest: &Digest| incomplete.contains(&self.space.key(*digest));
                missing.extend(digests.into_iter().filter(is_incomplete));
            }
        }
        Ok(missing)
    }

    /// The digest of the stored blob that has a hash. Records no use.
    pub async fn find_by_hash(
        &self,
        function: Function,
        hash: &[u8],
    ) -> Result<Option<Digest>, Failure> {
        let key = self.space.key_of(function, hash, 0);
        let entry = self.items.index.get(key, Freshness::Announced).await?;
        let expiry = self.items.index.expiry().await?;
        let entry = entry.filter(|entry| entry.exists() && expiry.stage(entry) < ExpiryStage::Dead);
        Ok(entry.and_then(|entry| Digest::from_raw(function, hash, entry.size_bytes).ok()))
    }

    /// The chunks of a blob, if it is stored as chunks.
    pub async fn chunks(&self, digest: Digest) -> Result<Option<Vec<Digest>>, Failure> {
        let chunks = async {
            let entry = self.locate(digest, Freshness::Presence).await?;
            let Value::Chunked(_) = entry.value else { return Ok(None) };
            Ok(Some(self.items.read_chunks(entry).await?.digests))
        };
        match chunks.await {
            Err(Failure::Missing) => Ok(None),
            chunks => chunks,
        }
    }

    /// The positions in `digests`, sorted by where the blobs are stored.
    pub async fn read_order(&self, digests: &[Digest]) -> Result<Vec<usize>, Failure> {
        let (found, _) = self.look_up(digests, Freshness::Presence).await?;
        let mut order: Vec<_> = (0..digests.len()).collect();
        order.sort_by_key(|at| found[*at].and_then(|entry| entry.value.location()));
        Ok(order)
    }

    /// The entry of a blob that is about to be read. Counts as a use.
    pub(super) async fn locate(
        &self,
        digest: Digest,
        on_miss: Freshness,
    ) -> Result<Entry, Failure> {
        let (found, expiry) = self.look_up(&[digest], on_miss).await?;
        let mut located = live_entry(digest, found[0], &expiry);
        // A node with a longer `--expire_after` may have started and reported the blob as present.
        if located.is_none()
            && found[0].is_some_and(|entry| expiry.stage(&entry) >= ExpiryStage::Dead)
        {
            self.items.context.expiry_policies.refresh().await?;
            located = live_entry(digest, found[0], &self.items.index.expiry().await?);
        }
        let (entry, age) = located.ok_or(Failure::Missing)?;
        self.uses.enqueue(entry, age);
        Ok(entry)
    }

    /// Reads and verifies a blob that is one item.
    pub(super) async fn read_unchunked(
        &self,
        digest: Digest,
        entry: Entry,
    ) -> Result<DecodedBlob, Failure> {
        self.items.read(entry, move |_, item| item::decode_blob(digest, item)).await
    }

    /// Reads a blob that is one item, or a part of it.
    pub(super) async fn read_small(
        &self,
        digest: Digest,
        entry: Entry,
        wanted: ReadOptions,
    ) -> Result<Blob> {
        let read = self.read_unchunked(digest, entry).await;
        let DecodedBlob { bytes, frames } = read.map_err(|failure| read_error(failure, digest))?;
        let size_bytes = digest.size_bytes();
        let within = wanted.within(size_bytes);
        let (encoding, bytes) = match frames {
            Some(frames) if wanted.is_all() && wanted.prefer == Encoding::Zstd => {
                (Encoding::Zstd, frames)
            }
            _ => (Encoding::Identity, bytes.slice(within.start as usize..within.end as usize)),
        };
        Ok(Blob { size_bytes, encoding, content: Content::Bytes(bytes) })
    }

    /// Decides whether an upload is a duplicate. Skipping it counts as reporting the blob present.
    pub(super) async fn plan_write(&self, digest: Digest) -> Result<WritePlan, Failure> {
        // The client may send the blob because another node has just found its pack missing.
        self.items.index.catch_up(Freshness::State).await?;
        let (found, expiry) = self.look_up(&[digest], Freshness::Announced).await?;
        Ok(match live_entry(digest, found[0], &expiry) {
            Some((entry, age))
                if age < ExpiryStage::RenewNow && self.items.is_stored(entry).await? =>
            {
                self.uses.enqueue(entry, age);
                WritePlan::Skip(entry)
            }
            _ => WritePlan::Write(found[0]),
        })
    }

    /// Writes a verified blob as one item, in place of the entry `known`. `memory` is held until
    /// the item is written.
    pub(super) async fn write_small(
        &self,
        digest: Digest,
        blob: DecodedBlob,
        known: Option<Entry>,
        memory: Reservation,
        chunk_of: Option<(Key, u64)>,
    ) -> Result<(), Failure> {
        let key = self.space.key(digest);
        let items = Arc::clone(&self.items);
        let write = async move {
            let size_bytes = digest.size_bytes();
            let compress = items.context.settings.compress;
            let encode = move || match blob.frames {
                Some(frames) if frames.len() < blob.bytes.len() => {
                    item::wrap(key, Encoding::Zstd, &frames)
                }
                _ => item::encode(key, &blob.bytes, compress),
            };
            let item: Bytes = memory.holding(run_cpu_bound(size_bytes, encode).await?);
            let value = Value::Packed(Location::default());
            let entry = items.new_entry(key, ObjectKind::Blob, known, value, size_bytes);
            items.writer.append(vec![PackInput { entry, item, chunk_of }]).await
        };
        self.writes.join_or_start(key, write).0.await
    }
}

/// Whether an upload has to be written.
pub(super) enum WritePlan {
    /// The blob is already stored, with this entry.
    Skip(Entry),
    /// The blob must be written, replacing this entry if there is one.
    Write(Option<Entry>),
}

/// The entry and its expiry stage, unless it is deleted or expired, or its size differs from the
/// digest's.
pub(super) fn live_entry(
    digest: Digest,
    entry: Option<Entry>,
    expiry: &ExpiryRules,
) -> Option<(Entry, ExpiryStage)> {
    let entry = entry.filter(|entry| entry.exists() && entry.size_bytes == digest.size_bytes())?;
    Some((entry, expiry.stage(&entry))).filter(|(_, age)| *age < ExpiryStage::Dead)
}

pub(super) fn read_error(failure: Failure, digest: Digest) -> Error {
    match failure {
        Failure::Missing => Error::Missing(digest),
        failure => failure.into_error("reading", digest),
    }
}
