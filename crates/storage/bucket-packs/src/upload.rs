//! The upload path of a blob in format 2: skips duplicates, verifies the bytes, and hands them to
//! the pack writer. A large blob is cut into chunks, of which only the new ones are written. Its
//! chunk list is written last, once the whole blob has matched its digest.

use std::{
    convert::identity,
    io, mem,
    sync::{Arc, Mutex},
};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::{compression::max_encoded_bytes, keys::ObjectKind};
use bbb_digest::Digest;
use bbb_store::{
    Encoding, Error, Result, Source, SourceContent,
    checked::{Hashing, VerifiedBlob, check_size, verify},
    chunking::{MAX_CHUNK_BYTES, cut},
    open_as_source, zstd,
};
use bbb_sync::lock;
use bytes::{Bytes, BytesMut};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};

use super::{
    blobs::{InstanceBlobs, WritePlan},
    entry::{Entry, Location, Value},
    item::{Chunks, DecodedBlob, OVERHEAD_BYTES},
    pack::PackInput,
    uses,
};

/// How many chunks of one blob are written at once, if memory allows.
const CONCURRENT_CHUNKS: usize = 64;

type Pieces = BoxStream<'static, Result<Bytes>>;

impl InstanceBlobs {
    /// Stores a blob that is not empty.
    pub async fn put(&self, digest: Digest, source: Source, hashing: Hashing) -> Result<()> {
        let failed = |failure: Failure| failure.into_error("writing", digest);
        if let SourceContent::File(file) = &source.content
            && file.digest() != digest
        {
            return Err(Error::Mismatch { expected: digest, found: file.digest().to_string() });
        }
        let known = match self.plan_write(digest).await.map_err(failed)? {
            // If a chunk was found damaged, this upload restores it.
            WritePlan::Skip(entry) if self.items.has_all_chunks(entry).await.map_err(failed)? => {
                return Ok(());
            }
            WritePlan::Skip(entry) => Some(entry),
            WritePlan::Write(known) => known,
        };
        let encoding = source.encoding;
        let pieces = pieces(digest, source).await?;
        if digest.size_bytes() > MAX_CHUNK_BYTES as u64 {
            return self.put_large(digest, decoded(digest, encoding, pieces, hashing), known).await;
        }
        let budget = &self.items.context.budget;
        let memory = budget.writes.take(2 * digest.size_bytes() + OVERHEAD_BYTES).await?;
        let blob = collect_verified(digest, encoding, pieces, hashing).await?;
        self.write_small(digest, blob, known, memory, None).await.map_err(failed)
    }

    /// Writes the new chunks, and then the chunk list in place of the index entry `known`.
    async fn put_large(&self, digest: Digest, pieces: Pieces, known: Option<Entry>) -> Result<()> {
        let context = &self.items.context;
        let failed = |failure: Failure| failure.into_error("writing", digest);
        let _buffer = context.budget.parts.take(2 * MAX_CHUNK_BYTES as u64).await?;
        let key = self.space.key(digest);
        let mut end = 0;
        let digests: Vec<Digest> = cut(pieces, digest.function())
            .map_ok(|(chunk, bytes)| {
                end += chunk.size_bytes();
                (end - chunk.size_bytes(), chunk, bytes)
            })
            .and_then(|(start, chunk, bytes)| async move {
                let memory =
                    context.budget.writes.take(chunk.size_bytes() + OVERHEAD_BYTES).await?;
                Ok(async move {
                    // Large blobs are read from packs only, so a chunk that exists only as an
                    // object of format 1 (`Loose`) is written again.
                    let known = match self.plan_write(chunk).await.map_err(failed)? {
                        WritePlan::Skip(entry) if entry.value != Value::Loose => return Ok(chunk),
                        WritePlan::Skip(entry) => Some(entry),
                        WritePlan::Write(known) => known,
                    };
                    let blob = DecodedBlob { bytes, frames: None };
                    self.write_small(chunk, blob, known, memory, Some((key, start)))
                        .await
                        .map_err(failed)?;
                    Ok(chunk)
                })
            })
            .try_buffered(CONCURRENT_CHUNKS)
            .boxed()
            .try_collect()
            .await?;
        check_size(digest, digests.iter().map(Digest::size_bytes).sum())?;
        let chunks = Chunks { space: self.space.clone(), digests };
        let value = Value::Chunked(Location::default());
        let entry = self.items.new_entry(key, ObjectKind::Blob, known, value, digest.size_bytes());
        // Record a use of every chunk, so that none expires before the blob.
        let mut inputs = uses::of_blobs(chunks.keys(), entry.last_used);
        inputs.push(PackInput::new(entry, chunks.encode(key, digest.function()).into()));
        self.items.writer.append(inputs).await.map_err(failed)
    }
}

/// The bytes of a source. Fails if there are more than an encoding of the blob can have.
async fn pieces(digest: Digest, source: Source) -> Result<Pieces> {
    let limit_bytes = match source.encoding {
        Encoding::Identity => digest.size_bytes(),
        Encoding::Zstd => 2 * max_encoded_bytes(digest.size_bytes()),
    };
    let mut content = source.content;
    let input = loop {
        content = match content {
            SourceContent::Bytes(bytes) => break stream::iter([Ok(bytes)]).boxed(),
            SourceContent::Stream(stream) => break stream,
            SourceContent::File(file) => {
                let opened = open_as_source(digest, file.path().to_owned()).await;
                opened
                    .map_err(|error| Error::unavailable(format!("reading {digest}"), error))?
                    .content
            }
        };
    };
    let mut read_bytes = 0;
    let pieces = input.map(move |piece| {
        let piece = piece.map_err(|source| Error::Interrupted { digest, source })?;
        let before = read_bytes;
        read_bytes += piece.len() as u64;
        match source.encoding {
            _ if read_bytes <= limit_bytes => Ok(piece),
            Encoding::Identity => {
                let found = format!("more than {limit_bytes} bytes");
                Err(Error::Mismatch { expected: digest, found })
            }
            // The decoder may find a more precise fault in this piece.
            Encoding::Zstd if before <= limit_bytes => Ok(piece),
            Encoding::Zstd => {
                let what = "the compressed data is much longer than the blob".to_owned();
                Err(Error::Unreadable { digest, what })
            }
        }
    });
    Ok(pieces.boxed())
}

/// Decodes a blob. The stream fails before its last piece if the digest differs, unless the caller
/// checks that.
fn decoded(digest: Digest, encoding: Encoding, pieces: Pieces, hashing: Hashing) -> Pieces {
    match (encoding, hashing) {
        (Encoding::Identity, Hashing::Skipped) => pieces,
        (Encoding::Identity, Hashing::Needed) => verify(digest, pieces, identity),
        (Encoding::Zstd, _) => {
            // The outer error is the decoder's, which does not know the digest.
            let plain = zstd::decode(pieces.map_err(Ok).boxed(), Err::<Error, io::Error>);
            let plain = plain.map_err(move |error| {
                error.unwrap_or_else(|error| Error::Unreadable { digest, what: error.to_string() })
            });
            verify(digest, plain.boxed(), identity)
        }
    }
}

/// Collects and verifies a small blob. Keeps the client's zstd frames, which saves compressing it
/// again.
async fn collect_verified(
    digest: Digest,
    encoding: Encoding,
    pieces: Pieces,
    hashing: Hashing,
) -> Result<DecodedBlob> {
    if encoding == Encoding::Identity {
        let bytes = collect(pieces).await?;
        match hashing {
            Hashing::Skipped => check_size(digest, bytes.len() as u64)?,
            Hashing::Needed => drop(VerifiedBlob::new(digest, bytes.clone()).await?),
        }
        return Ok(DecodedBlob { bytes, frames: None });
    }
    let frames = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&frames);
    let pieces = pieces.inspect_ok(move |piece| lock(&received).extend_from_slice(piece));
    let bytes = collect(decoded(digest, encoding, pieces.boxed(), hashing)).await?;
    Ok(DecodedBlob { bytes, frames: Some(mem::take(&mut *lock(&frames)).into()) })
}

async fn collect(mut pieces: Pieces) -> Result<Bytes> {
    let Some(first) = pieces.try_next().await? else { return Ok(Bytes::new()) };
    let Some(second) = pieces.try_next().await? else { return Ok(first) };
    let mut all = BytesMut::from(&first[..]);
    all.extend_from_slice(&second);
    while let Some(piece) = pieces.try_next().await? {
        all.extend_from_slice(&piece);
    }
    Ok(all.freeze())
}
