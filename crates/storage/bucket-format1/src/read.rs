//! Reads blobs of format 1. Small blobs are fetched, decoded and verified whole. Big blobs are
//! streamed in verified chunks from any offset.
//!
//! Bytes that fail verification are fetched again, in case of corruption in transit. If the same
//! corruption repeats, the object is quarantined. That read fails as unavailable, and later reads
//! report a miss so that the blob is uploaded again.

use std::{
    io,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

use bbb_bucket_client::{
    retry::Failure,
    store::{Fetched, ReadRange},
};
use bbb_bucket_layout::{
    compression::max_encoded_bytes,
    damage::{Damage, DamageAction, DamageHistory},
    keys::ObjectKind,
};
use bbb_digest::{Digest, InstanceName};
use bbb_store::{Blob, Content, Encoding, Error, ReadOptions, Result, blocking, zstd};
use bbb_sync::lock;
use bytes::Bytes;
use futures::{StreamExt as _, stream, stream::BoxStream};
use object_store::{ObjectMeta, path::Path};

use super::{
    decompress::{DecoderOutput, ObjectDecoder},
    fetch::{RangeDownload, RangeError},
    format1::Format1,
    object::{self, HEAD_LEN, INDEX_GUESS_BYTES, MAX_INDEX_BYTES, ObjectIndex, SMALL_BYTES},
};

/// Blobs up to this size are verified on the async thread, which takes at most half a millisecond.
const MAX_INLINE_BYTES: u64 = 128 << 10;

/// How often an object may be replaced during one read.
const MAX_REWRITES_PER_READ: u32 = 8;

impl Format1 {
    /// Reads a blob or a part of it.
    pub async fn get_blob(
        self: &Arc<Self>,
        instance: &InstanceName,
        digest: Digest,
        wanted: ReadOptions,
    ) -> Result<Blob> {
        let key = self.keys.entry(ObjectKind::Blob, instance, digest);
        BlobObject { bucket: Arc::clone(self), digest, key }.read(wanted).await
    }
}

/// A blob and its key in the bucket.
#[derive(Clone, Debug)]
pub(super) struct BlobObject {
    pub(super) bucket: Arc<Format1>,
    pub(super) digest: Digest,
    pub(super) key: Path,
}

impl BlobObject {
    pub(super) async fn read(self, wanted: ReadOptions) -> Result<Blob> {
        match self.digest.size_bytes() {
            0..=SMALL_BYTES => self.read_small(wanted).await,
            _ => self.read_big(wanted).await,
        }
    }

    async fn read_small(&self, wanted: ReadOptions) -> Result<Blob> {
        let size_bytes = self.digest.size_bytes();
        let limit_bytes = HEAD_LEN + max_encoded_bytes(size_bytes);
        let _memory = self.bucket.budget.reads.take(limit_bytes + size_bytes).await?;
        let mut damage_history = DamageHistory::default();
        loop {
            let fetched = self.fetch(ReadRange::All, limit_bytes).await?;
            let digest = self.digest;
            let bytes = fetched.bytes.clone();
            let wants_frames = wanted.is_all() && wanted.prefer == Encoding::Zstd;
            let check = move || check_small(digest, &bytes, wants_frames);
            let checked = match size_bytes {
                0..=MAX_INLINE_BYTES => check(),
                _ => blocking("checking a blob", move || Ok(check())).await?,
            };
            match checked {
                Ok((encoding, bytes)) => {
                    let within = wanted.within(size_bytes);
                    let bytes = match encoding {
                        Encoding::Identity => {
                            bytes.slice(within.start as usize..within.end as usize)
                        }
                        Encoding::Zstd => bytes,
                    };
                    return Ok(Blob { size_bytes, encoding, content: Content::Bytes(bytes) });
                }
                Err(damage) => {
                    let damage = damage.of_bytes(&fetched.bytes);
                    self.handle_damage(damage_history.record(&damage), &damage, &fetched.meta)
                        .await?;
                }
            }
        }
    }

    async fn read_big(self, wanted: ReadOptions) -> Result<Blob> {
        let size_bytes = self.digest.size_bytes();
        let within = wanted.within(size_bytes);
        let (index, meta) = self.index().await?;
        let is_frames =
            wanted.is_all() && wanted.prefer == Encoding::Zstd && index.encoding == Encoding::Zstd;
        let output_encoding = if is_frames { Encoding::Zstd } else { Encoding::Identity };
        let content = if within.is_empty() {
            Content::Bytes(Bytes::new())
        } else {
            Content::Stream(
                BigBlobReader::new(self, &index, meta, within, output_encoding)?.into_stream(),
            )
        };
        Ok(Blob { size_bytes, encoding: output_encoding, content })
    }

    /// Reads the index of a big blob's object.
    async fn index(&self) -> Result<(Arc<ObjectIndex>, ObjectMeta)> {
        let mut damage_history = DamageHistory::default();
        let mut guess = INDEX_GUESS_BYTES;
        loop {
            let _memory = self.bucket.budget.reads.take(guess).await?;
            let Fetched { bytes, meta } = self.fetch(ReadRange::End(guess), guess).await?;
            let is_longer =
                ObjectIndex::len_by_end(&bytes).is_ok_and(|len| len > bytes.len() as u64);
            if is_longer && guess < MAX_INDEX_BYTES {
                guess = MAX_INDEX_BYTES;
                continue;
            }
            match ObjectIndex::parse(self.digest, &bytes, meta.size) {
                Ok(index) => return Ok((Arc::new(index), meta)),
                Err(damage) => {
                    let damage = damage.of_bytes(&bytes);
                    self.handle_damage(damage_history.record(&damage), &damage, &meta).await?;
                }
            }
        }
    }

    async fn fetch(&self, part: ReadRange, limit_bytes: u64) -> Result<Fetched> {
        self.get_part(part, limit_bytes).await.map_err(|failure| self.error(failure))
    }

    fn error(&self, failure: Failure) -> Error {
        match failure {
            Failure::Missing => Error::Missing(self.digest),
            other => other.into_error("reading", self.digest),
        }
    }

    /// Acts on a failed verification. Returns `Ok` if the caller should read again.
    async fn handle_damage(
        &self,
        action: DamageAction,
        damage: &Damage,
        meta: &ObjectMeta,
    ) -> Result<()> {
        match action {
            DamageAction::ReadAgain => {
                tracing::debug!(key = %self.key, %damage, "Bytes from the bucket failed verification; reading again");
                return Ok(());
            }
            DamageAction::GiveUp => {
                tracing::warn!(
                    id = "bucket_reads_corrupt", key = %self.key, %damage,
                    "Bytes from the bucket were corrupted differently on each read; giving up. Check the network, any proxy before the bucket, and this node's memory"
                );
            }
            DamageAction::Quarantine => self.bucket.quarantine(&self.key, damage, meta).await,
        }
        Err(damaged(self.digest, damage))
    }
}

fn damaged(digest: Digest, damage: &Damage) -> Error {
    let source = io::Error::new(io::ErrorKind::InvalidData, damage.clone());
    Error::unavailable(format!("the object of {digest} in the bucket is damaged"), source)
}

/// Verifies a small blob's object. Returns the stored zstd frames if there are any and
/// `wants_frames` is set, otherwise the decoded blob.
pub(super) fn check_small(
    digest: Digest,
    object: &Bytes,
    wants_frames: bool,
) -> Result<(Encoding, Bytes), Damage> {
    let encoding = object::parse_head(object)?;
    let body = object.slice(HEAD_LEN as usize..);
    let decoded = match encoding {
        Encoding::Identity => body.clone(),
        Encoding::Zstd => zstd::decode_bytes(&body, digest.size_bytes() as usize)
            .map_err(|error| Damage::new(error.to_string()))?,
    };
    if decoded.len() as u64 != digest.size_bytes() {
        return Err(Damage::new(format!("contains {} bytes", decoded.len())));
    }
    let found = Digest::of(digest.function(), &decoded);
    if found != digest {
        return Err(Damage::new(format!("contains {found}")));
    }
    match (encoding, wants_frames) {
        (Encoding::Zstd, true) => Ok((Encoding::Zstd, body)),
        _ => Ok((Encoding::Identity, decoded)),
    }
}

/// A streaming read of a big blob or a range of it.
struct BigBlobReader {
    blob_object: BlobObject,
    meta: ObjectMeta,
    wanted: Range<u64>,
    /// The encoding of the output.
    output_encoding: Encoding,
    ranges: RangeDownload,
    /// Shared with the blocking thread that decodes for this reader.
    decoder: Arc<Mutex<ObjectDecoder>>,
    /// The failed verifications of the chunk at `damaged_at`.
    damage_history: DamageHistory,
    damaged_at: u64,
    /// How often the object was replaced during this read.
    changes: u32,
}

impl BigBlobReader {
    fn new(
        blob_object: BlobObject,
        index: &Arc<ObjectIndex>,
        meta: ObjectMeta,
        wanted: Range<u64>,
        output_encoding: Encoding,
    ) -> Result<Self> {
        let (ranges, decoder) = plan(&blob_object, index, &meta, &wanted, output_encoding)?;
        Ok(Self {
            blob_object,
            meta,
            wanted,
            output_encoding,
            ranges,
            decoder: Arc::new(Mutex::new(decoder)),
            damage_history: DamageHistory::default(),
            damaged_at: 0,
            changes: 0,
        })
    }

    fn into_stream(self) -> BoxStream<'static, Result<Bytes>> {
        stream::try_unfold(self, |mut reader| async move {
            Ok(reader.next().await?.map(|piece| (piece, reader)))
        })
        .boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            let (frames, needs_input) = {
                let mut decoder = self.decoder();
                (decoder.next_verified_frames(), decoder.needs_input())
            };
            if frames.is_some() {
                return Ok(frames);
            }
            if needs_input {
                self.feed().await?;
                continue;
            }
            match self.pull().await? {
                Ok(DecoderOutput::Piece(piece)) => {
                    if let Some(piece) = self.trim(piece) {
                        return Ok(Some(piece));
                    }
                }
                Ok(DecoderOutput::End) => return Ok(None),
                Ok(DecoderOutput::NeedsInput) => self.feed().await?,
                Err(damage) => self.handle_damage(damage).await?,
            }
        }
    }

    /// Passes the next downloaded range to the decoder.
    async fn feed(&mut self) -> Result<()> {
        match self.ranges.next().await {
            Some(Ok(fetch)) => self.decoder().feed(fetch),
            None => self.decoder().end_input(),
            // The object was replaced, perhaps in another encoding.
            Some(Err(RangeError::Bucket(Failure::Conflict))) => self.resume_after_rewrite().await?,
            Some(Err(RangeError::Bucket(failure))) => {
                if matches!(failure, Failure::Missing) {
                    self.blob_object.quarantine_if_unchanged(&self.meta).await;
                }
                return Err(self.blob_object.error(failure));
            }
            Some(Err(RangeError::Memory(error))) => return Err(error),
        }
        Ok(())
    }

    /// Decodes and verifies on a blocking thread while the download continues.
    async fn pull(&mut self) -> Result<Result<DecoderOutput, Damage>> {
        let decoder = Arc::clone(&self.decoder);
        let work = blocking("checking a blob", move || Ok(lock(&decoder).pull()));
        self.ranges.while_reading(work).await
    }

    /// Trims a chunk to the requested range.
    fn trim(&self, piece: Bytes) -> Option<Bytes> {
        if self.output_encoding == Encoding::Zstd {
            return Some(piece);
        }
        let len = piece.len() as u64;
        let begins = self.decoder().verified_end() - len;
        let from = self.wanted.start.saturating_sub(begins).min(len);
        let to = self.wanted.end.saturating_sub(begins).min(len);
        (from < to).then(|| piece.slice(from as usize..to as usize))
    }

    /// Handles a failed verification. Resumes at the first unverified chunk if a retry may help.
    async fn handle_damage(&mut self, damage: Damage) -> Result<()> {
        let (at, has_digest_mismatch) = {
            let decoder = self.decoder();
            (decoder.verified_end(), decoder.has_digest_mismatch())
        };
        if self.output_encoding == Encoding::Zstd && !has_digest_mismatch {
            self.recheck_chunk(at).await?;
            return Err(damaged(self.blob_object.digest, &damage));
        }
        if self.damaged_at != at {
            (self.damaged_at, self.damage_history) = (at, DamageHistory::default());
        }
        let action = if has_digest_mismatch {
            DamageAction::Quarantine
        } else {
            self.damage_history.record(&damage)
        };
        self.blob_object.handle_damage(action, &damage, &self.meta).await?;
        self.resume_at(at).await
    }

    /// Reads one chunk separately, which quarantines the object if it is damaged. Needed because a
    /// read of zstd frames cannot resume in the middle.
    async fn recheck_chunk(&mut self, at: u64) -> Result<()> {
        let (index, meta) = self.blob_object.index().await?;
        let chunk = at..(at + 1).min(index.size_bytes);
        if !chunk.is_empty() {
            let mut reader =
                Self::new(self.blob_object.clone(), &index, meta, chunk, Encoding::Identity)?;
            while Box::pin(reader.next()).await?.is_some() {}
        }
        Ok(())
    }

    async fn resume_after_rewrite(&mut self) -> Result<()> {
        self.changes += 1;
        // The new object may have other zstd frames, which cannot continue those already returned.
        if self.changes > MAX_REWRITES_PER_READ || self.output_encoding == Encoding::Zstd {
            return Err(self.changed());
        }
        let at = self.decoder().verified_end();
        self.resume_at(at).await
    }

    /// Resumes at the chunk at offset `at`, from the current version of the object.
    async fn resume_at(&mut self, at: u64) -> Result<()> {
        let (index, meta) = self.blob_object.index().await?;
        let wanted = at.max(self.wanted.start)..self.wanted.end;
        let (ranges, mut decoder) =
            plan(&self.blob_object, &index, &meta, &wanted, self.output_encoding)?;
        if !decoder.continue_hash(&mut self.decoder()) {
            return Err(self.changed());
        }
        (self.ranges, self.meta) = (ranges, meta);
        *self.decoder() = decoder;
        Ok(())
    }

    /// The error of a read that cannot follow a change of the object.
    fn changed(&self) -> Error {
        let source = io::Error::other(Failure::Conflict);
        Error::unavailable(format!("reading {}", self.blob_object.digest), source)
    }

    fn decoder(&self) -> MutexGuard<'_, ObjectDecoder> {
        lock(&self.decoder)
    }
}

/// Sets up the download and the decoder for a range of the blob.
fn plan(
    blob_object: &BlobObject,
    index: &Arc<ObjectIndex>,
    meta: &ObjectMeta,
    wanted: &Range<u64>,
    output_encoding: Encoding,
) -> Result<(RangeDownload, ObjectDecoder)> {
    let chunk_bytes = index.chunk_bytes();
    let from = wanted.start - wanted.start % chunk_bytes;
    let to = wanted.end.next_multiple_of(chunk_bytes).min(index.size_bytes);
    let begin = match index.encoding {
        Encoding::Identity => from,
        Encoding::Zstd => index.segment_before(from).encoded_end,
    };
    let body = HEAD_LEN + begin..HEAD_LEN + index.encoded_end(to);
    let decoder =
        ObjectDecoder::new(blob_object.digest, Arc::clone(index), from, to, output_encoding)
            .map_err(|error| Error::unavailable("creating a decoder", error))?;
    let Format1 { store, budget, .. } = &*blob_object.bucket;
    let ranges = RangeDownload::new(store, budget, &blob_object.key, meta.e_tag.clone(), body);
    Ok((ranges, decoder))
}
