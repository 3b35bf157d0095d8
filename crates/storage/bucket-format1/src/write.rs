//! Writes blobs of format 1. Small blobs are buffered, verified and sent in one request. Big blobs
//! are uploaded in parts as they arrive, and become visible only after their digest is verified.

use std::{
    fs::File,
    future::Future,
    io,
    os::unix::fs::FileExt as _,
    pin::pin,
    sync::{Arc, Mutex},
};

use bbb_bucket_client::{parts::Upload, retry::Failure};
use bbb_bucket_layout::{compression::max_encoded_bytes, keys::ObjectKind};
use bbb_store::{
    Encoding, Error, HashedFile, Result, Source, SourceContent, blocking, checked::Hashing,
};
use bbb_sync::{Reservation, lock};
use bytes::Bytes;
use futures::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream, FuturesUnordered},
};
use object_store::{PutPayload, multipart::PartId};

use super::{
    compress::ObjectEncoder,
    object::{HEAD_LEN, SMALL_BYTES},
    read::BlobObject,
};

/// How much input is encoded at a time.
const STEP_BYTES: usize = 1 << 20;

/// The size of a part, unless the blob is so big that there would be too many.
const PART_BYTES: u64 = 8 << 20;

/// Below S3's limit of 10,000 parts, because the index and zstd overhead can make an object larger
/// than its blob.
const MAX_PARTS: u64 = 9_000;

/// Blobs up to this size are encoded on the async thread, which takes at most half a millisecond.
const MAX_INLINE_BYTES: u64 = 64 << 10;

/// The most parts of one blob in flight.
const MAX_PARTS_SENDING: usize = 3;

impl BlobObject {
    /// Stores the blob.
    pub async fn write(&self, source: Source, hashing: Hashing) -> Result<()> {
        if let SourceContent::File(file) = &source.content
            && file.digest() != self.digest
        {
            let found = file.digest().to_string();
            return Err(Error::Mismatch { expected: self.digest, found });
        }
        let is_small = self.digest.size_bytes() <= SMALL_BYTES;
        let is_stored = if is_small {
            self.bucket.existence.is_known(self.id)
        } else {
            // For a big blob, two small requests are cheaper than a duplicate upload. The second
            // detects an object that answers HEAD but has lost its body.
            self.bucket.exists(self.key.clone(), self.id).await?
                && !self.is_last_byte_missing().await
        };
        if is_stored {
            return Ok(());
        }
        let input = self.input_of(source, hashing).await?;
        if is_small {
            self.write_small(input).await?;
        } else {
            self.write_big(input).await?;
        }
        self.bucket.existence.record_written(self.id);
        Ok(())
    }

    async fn input_of(&self, source: Source, hashing: Hashing) -> Result<EncodingInput> {
        let encoder = ObjectEncoder::new(
            self.digest,
            source.encoding,
            self.bucket.settings.compress,
            hashing,
        )?;
        let pieces = match source.content {
            SourceContent::Bytes(bytes) => stream::once(async { Ok(bytes) }).boxed(),
            SourceContent::Stream(stream) => stream,
            SourceContent::File(file) => file_stream(&file)
                .await
                .map_err(|error| Error::unavailable(format!("reading {}", self.digest), error))?,
        };
        let limit_bytes = match source.encoding {
            // One extra byte reveals a source that is too long.
            Encoding::Identity => self.digest.size_bytes() + 1,
            // The encoder rejects compressed input of more than twice `max_encoded_bytes`.
            Encoding::Zstd => 2 * max_encoded_bytes(self.digest.size_bytes()) + 1,
        };
        let encoder = Arc::new(Mutex::new(Some(encoder)));
        Ok(EncodingInput {
            blob: self.clone(),
            pieces,
            buffered: Bytes::new(),
            encoder,
            rest: limit_bytes,
        })
    }

    async fn write_small(&self, mut input: EncodingInput) -> Result<()> {
        let size_bytes = self.digest.size_bytes();
        let longest = HEAD_LEN + max_encoded_bytes(size_bytes);
        let _memory = self.bucket.budget.writes.take(size_bytes + longest).await?;
        let mut object = Vec::new();
        while let Some(step) = input.read_batch().await? {
            object = input.encode(step, object).await?;
        }
        object = input.finish(object).await?;
        let put = self.bucket.put(ObjectKind::Blob, &self.key, PutPayload::from(object)).await;
        put.map_err(|failure| self.write_error(failure))
    }

    async fn write_big(&self, mut input: EncodingInput) -> Result<()> {
        let size_bytes = self.digest.size_bytes();
        let part_bytes = PART_BYTES.max(size_bytes.div_ceil(MAX_PARTS).next_multiple_of(1 << 20));
        let mut parts = PartUploader::new(self.clone(), part_bytes);
        let mut part = parts.next_part().await?;
        loop {
            let gathered = parts.while_sending(input.read_batch()).await?;
            let Some(step) = gathered else { break };
            part.bytes = parts.while_sending(input.encode(step, part.bytes)).await?;
            part = parts.send_full(part).await?;
        }
        part.bytes = parts.while_sending(input.finish(part.bytes)).await?;
        part = parts.send_full(part).await?;
        parts.finish(part).await
    }

    fn write_error(&self, failure: Failure) -> Error {
        failure.into_error("writing", self.digest)
    }
}

/// The input of a write and its encoder.
struct EncodingInput {
    blob: BlobObject,
    pieces: BoxStream<'static, io::Result<Bytes>>,
    /// Received bytes that are not encoded yet.
    buffered: Bytes,
    /// Shared with the blocking thread that encodes. `None` after `finish`.
    encoder: Arc<Mutex<Option<ObjectEncoder>>>,
    /// How many more bytes are accepted.
    rest: u64,
}

impl EncodingInput {
    /// Reads up to [`STEP_BYTES`] of input. Returns `None` at the end.
    async fn read_batch(&mut self) -> Result<Option<Vec<Bytes>>> {
        let mut pieces = Vec::new();
        let mut gathered = 0;
        while gathered < STEP_BYTES && self.rest > 0 {
            if self.buffered.is_empty() {
                let Some(piece) = self.pieces.next().await else { break };
                let digest = self.blob.digest;
                self.buffered = piece.map_err(|source| Error::Interrupted { digest, source })?;
            }
            // One piece may be the whole of a big blob.
            let most = self.rest.min((STEP_BYTES - gathered) as u64) as usize;
            let piece = self.buffered.split_to(self.buffered.len().min(most));
            self.rest -= piece.len() as u64;
            gathered += piece.len();
            if !piece.is_empty() {
                pieces.push(piece);
            }
        }
        Ok((!pieces.is_empty()).then_some(pieces))
    }

    /// Encodes the pieces and appends the output to `object`.
    fn encode(
        &self,
        pieces: Vec<Bytes>,
        object: Vec<u8>,
    ) -> impl Future<Output = Result<Vec<u8>>> + use<> {
        self.work(object, move |encoder, object| match encoder {
            Some(encoder) => pieces.iter().try_for_each(|piece| encoder.feed(piece, object)),
            None => Ok(()),
        })
    }

    /// Verifies the digest and appends the end of the object.
    fn finish(&self, object: Vec<u8>) -> impl Future<Output = Result<Vec<u8>>> + use<> {
        self.work(object, |encoder, object| match encoder.take() {
            Some(encoder) => encoder.finish(object),
            None => Ok(()),
        })
    }

    /// Runs `work` with the encoder, on a blocking thread if the blob exceeds [`MAX_INLINE_BYTES`].
    fn work<W>(
        &self,
        mut object: Vec<u8>,
        work: W,
    ) -> impl Future<Output = Result<Vec<u8>>> + use<W>
    where
        W: FnOnce(&mut Option<ObjectEncoder>, &mut Vec<u8>) -> Result<()> + Send + 'static,
    {
        let encoder = Arc::clone(&self.encoder);
        let runs_inline = self.blob.digest.size_bytes() <= MAX_INLINE_BYTES;
        let work = move || work(&mut lock(&encoder), &mut object).map(|()| object);
        async move { if runs_inline { work() } else { blocking("packing a blob", work).await } }
    }
}

/// The parts of a big blob.
struct PartUploader {
    blob: BlobObject,
    part_bytes: u64,
    /// Declared before `upload`, so that parts in flight are cancelled before the upload is
    /// aborted.
    sending: FuturesUnordered<BoxFuture<'static, SentPart>>,
    /// Started when the first part is full. A smaller object is sent in one PUT.
    upload: Option<Upload>,
    sent: Vec<(usize, Option<PartId>)>,
    object_bytes: u64,
}

/// The number of an uploaded part, and its id if the store gives one.
type SentPart = Result<(usize, Option<PartId>), Failure>;

/// A part being filled, and its memory reservation.
struct PartBuffer {
    bytes: Vec<u8>,
    memory: Reservation,
}

impl PartUploader {
    fn new(blob: BlobObject, part_bytes: u64) -> Self {
        let sending = FuturesUnordered::new();
        let upload = None;
        let sent = Vec::new();
        Self { blob, part_bytes, sending, upload, sent, object_bytes: 0 }
    }

    /// Runs `work` while the parts in flight continue.
    async fn while_sending<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut work = pin!(work);
        loop {
            if self.sending.is_empty() {
                return work.await;
            }
            tokio::select! {
                biased;
                done = &mut work => return done,
                Some(sent) = self.sending.next() => self.record_sent(sent)?,
            }
        }
    }

    fn record_sent(&mut self, sent: SentPart) -> Result<()> {
        self.sent.push(sent.map_err(|failure| self.blob.write_error(failure))?);
        Ok(())
    }

    /// Reserves memory for a part. To avoid deadlock, the caller must hold no unsent part.
    async fn next_part(&mut self) -> Result<PartBuffer> {
        let bucket = Arc::clone(&self.blob.bucket);
        let part_bytes = self.part_bytes;
        let memory = self.while_sending(bucket.budget.parts.take(part_bytes)).await?;
        Ok(PartBuffer { bytes: Vec::with_capacity(part_bytes as usize + STEP_BYTES), memory })
    }

    /// Sends all full parts and returns the remainder.
    async fn send_full(&mut self, mut part: PartBuffer) -> Result<PartBuffer> {
        while part.bytes.len() as u64 >= self.part_bytes {
            let rest = part.bytes.split_off(self.part_bytes as usize);
            self.send(part).await?;
            part = self.next_part().await?;
            part.bytes.extend_from_slice(&rest);
        }
        Ok(part)
    }

    async fn send(&mut self, part: PartBuffer) -> Result<()> {
        while self.sending.len() >= MAX_PARTS_SENDING
            && let Some(sent) = self.sending.next().await
        {
            self.record_sent(sent)?;
        }
        let PartBuffer { bytes, memory } = part;
        self.object_bytes += bytes.len() as u64;
        let BlobObject { bucket, key, .. } = &self.blob;
        let upload = match &mut self.upload {
            Some(upload) => upload,
            None => {
                let begun = Upload::begin(&bucket.store, key, &bucket.group).await;
                self.upload.insert(begun.map_err(|failure| self.blob.write_error(failure))?)
            }
        };
        let sending = upload.send(bytes.into());
        let sending = async move {
            let sent = sending.await;
            drop(memory);
            sent
        };
        self.sending.push(sending.boxed());
        Ok(())
    }

    /// Sends the last part and completes the object.
    async fn finish(mut self, part: PartBuffer) -> Result<()> {
        if self.upload.is_none() {
            let PartBuffer { bytes, memory: _memory } = part;
            let BlobObject { bucket, key, .. } = &self.blob;
            let put = bucket.put(ObjectKind::Blob, key, PutPayload::from(bytes)).await;
            return put.map_err(|failure| self.blob.write_error(failure));
        }
        if !part.bytes.is_empty() {
            self.send(part).await?;
        }
        while let Some(sent) = self.sending.next().await {
            self.record_sent(sent)?;
        }
        self.sent.sort_by_key(|(at, _)| *at);
        let parts = self.sent.drain(..).map(|(_, id)| id).collect();
        let Some(upload) = self.upload.take() else { return Ok(()) };
        let BlobObject { bucket, key, .. } = &self.blob;
        let complete = upload
            .complete(parts, self.object_bytes, |meta| bucket.is_fresh(ObjectKind::Blob, meta));
        let confirmed = match bucket.write_and_confirm(ObjectKind::Blob, key, complete).await {
            Ok(true) => Ok(()),
            // The source is consumed, so the caller has to upload the blob again.
            Ok(false) => Err(Failure::unknown(
                "the object was deleted as expired during the upload; upload it again",
            )),
            Err(failure) => Err(failure),
        };
        confirmed.map_err(|failure| self.blob.write_error(failure))
    }
}

/// Streams a file, reading on blocking threads.
async fn file_stream(file: &HashedFile) -> io::Result<BoxStream<'static, io::Result<Bytes>>> {
    let path = file.path().to_owned();
    let open = bbb_sync::spawn_blocking(move || File::open(path));
    let file = Arc::new(open.await.map_err(io::Error::other)??);
    let pieces = stream::try_unfold((file, 0), |(file, offset)| async move {
        let from = Arc::clone(&file);
        let read = bbb_sync::spawn_blocking(move || {
            let mut piece = vec![0; STEP_BYTES];
            let count = from.read_at(&mut piece, offset)?;
            piece.truncate(count);
            Ok::<_, io::Error>(Bytes::from(piece))
        });
        let piece = read.await.map_err(io::Error::other)??;
        let offset = offset + piece.len() as u64;
        Ok((!piece.is_empty()).then_some((piece, (file, offset))))
    });
    Ok(pieces.boxed())
}
