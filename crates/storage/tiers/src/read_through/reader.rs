//! Reads a blob from a running fetch (a download into the local cache), as its bytes arrive. If the
//! local cache fails, the read continues from the backing store.

use std::{io, ops::Range, sync::Arc};

use bbb_digest::Digest;
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, PinnedFile, READ_CHUNK_BYTES, ReadOptions, Result,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use tokio::sync::watch;

use super::fetch::{CompletedFetch, FetchProgress, WITHHELD_BYTES};
use crate::direct::{read_direct, with_fallback};

/// A reader of a fetch. The fetch runs as long as it has a reader.
pub(super) struct Reader {
    pub(super) progress: watch::Receiver<FetchProgress>,
    /// Whether the fetch was already running when this reader joined.
    pub(super) has_joined: bool,
    /// The fallback if the local cache cannot hold the blob.
    pub(super) backing_store: Arc<dyn Cas>,
    pub(super) digest: Digest,
}

impl Reader {
    /// Returns the requested range as soon as the fetch starts to deliver.
    pub(super) async fn blob(mut self, options: ReadOptions) -> Result<Blob> {
        let size_bytes = self.digest.size_bytes();
        let range = options.within(size_bytes);
        let first = self.wait_for(|progress| !matches!(progress, FetchProgress::Requested)).await?;
        let wants_frames = options.prefer == Encoding::Zstd && options.is_all();
        let (encoding, content) =
            match first {
                FetchProgress::Complete(CompletedFetch::Memory {
                    frames: Some(frames), ..
                }) if wants_frames => (Encoding::Zstd, Content::Bytes(frames)),
                FetchProgress::Complete(CompletedFetch::Memory { bytes, .. }) => {
                    let part = bytes.slice(range.start as usize..range.end as usize);
                    (Encoding::Identity, Content::Bytes(part))
                }
                FetchProgress::Complete(CompletedFetch::File { mut file, .. }) => {
                    file.range = range;
                    let content = Content::File(file);
                    let blob = Blob { size_bytes, encoding: Encoding::Identity, content };
                    return Ok(with_fallback(blob, &self.backing_store, self.digest));
                }
                FetchProgress::Growing { frames: Some(_), .. } if wants_frames => {
                    (Encoding::Zstd, Content::Stream(self.follow(ReadFormat::Frames)))
                }
                FetchProgress::NoSpace => {
                    return read_direct(&self.backing_store, self.digest, options).await;
                }
                FetchProgress::Failed(error) => return Err(error.duplicate()),
                FetchProgress::Requested | FetchProgress::Growing { .. } => {
                    (Encoding::Identity, Content::Stream(self.follow(ReadFormat::Decoded(range))))
                }
            };
        Ok(Blob { size_bytes, encoding, content })
    }

    /// Waits for the fetch to end. Returns whether the blob is now in the local cache.
    pub(super) async fn wait_until_cached(mut self) -> Result<bool> {
        // The fetch closes the channel when it has finished.
        while self.progress.changed().await.is_ok() {}
        let last = self.progress.borrow().clone();
        match last {
            FetchProgress::Complete(CompletedFetch::Memory { is_cached, .. }) => Ok(is_cached),
            FetchProgress::Complete(CompletedFetch::File { .. }) => Ok(true),
            FetchProgress::NoSpace => Ok(false),
            FetchProgress::Failed(error) => Err(error.duplicate()),
            FetchProgress::Requested | FetchProgress::Growing { .. } => Err(self.interrupted()),
        }
    }

    /// Streams the bytes as they arrive.
    fn follow(self, format: ReadFormat) -> BoxStream<'static, Result<Bytes>> {
        let offset = if let ReadFormat::Decoded(range) = &format { range.start } else { 0 };
        let rest = None;
        let following = FetchStream { reader: self, format, offset, rest };
        stream::try_unfold(following, |mut following| async move {
            let piece = following.next().await?;
            Ok(piece.map(|piece| (piece, following)))
        })
        .boxed()
    }

    /// Waits for a state of the fetch that meets `condition`.
    async fn wait_for(
        &mut self,
        condition: impl Fn(&FetchProgress) -> bool,
    ) -> Result<FetchProgress> {
        let waited = self.progress.wait_for(|progress| condition(progress)).await;
        let progress = waited.ok().map(|progress| progress.clone());
        progress.ok_or_else(|| self.interrupted())
    }

    fn interrupted(&self) -> Error {
        let what = format!("fetching {}", self.digest);
        Error::unavailable(what, io::Error::other("the fetch ended early"))
    }
}

/// The data that a reader takes from a fetch.
enum ReadFormat {
    /// A range of the blob.
    Decoded(Range<u64>),
    /// All zstd frames, as received.
    Frames,
}

/// The state of a streaming read from a running fetch.
struct FetchStream {
    reader: Reader,
    format: ReadFormat,
    /// The offset of the next byte to read.
    offset: u64,
    /// The rest of the read, from the backing store, after the local cache has failed.
    rest: Option<BoxStream<'static, Result<Bytes>>>,
}

/// How far a file can be read, and whether the read ends there.
struct Readable {
    file: PinnedFile,
    end: u64,
    is_end: bool,
}

impl FetchStream {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(rest) = &mut self.rest {
                return rest.try_next().await;
            }
            let format = &self.format;
            let offset = self.offset;
            let has_more = |progress: &FetchProgress| match progress {
                FetchProgress::Requested => false,
                FetchProgress::Growing { .. } => readable(format, progress)
                    .is_none_or(|readable| readable.end > offset || readable.is_end),
                FetchProgress::Complete(_) | FetchProgress::NoSpace | FetchProgress::Failed(_) => {
                    true
                }
            };
            let progress = self.reader.wait_for(has_more).await?;
            if let Some(Readable { file, end, is_end }) = readable(format, &progress) {
                if offset >= end && is_end {
                    return Ok(None);
                }
                let end = end.min(offset + READ_CHUNK_BYTES);
                match file.read(offset..end).await {
                    Ok(piece) => {
                        self.offset = end;
                        return Ok(Some(piece));
                    }
                    // Another source may frame the blob differently, so the client has to resume.
                    Err(error) if matches!(format, ReadFormat::Frames) => return Err(error),
                    Err(error) => {
                        tracing::warn!(
                            id = "local_read_failed", %error,
                            "Failed to read a fetched blob; using the backing store. If this repeats, check the disk of --cache_dir"
                        );
                    }
                }
            }
            // No local file can supply the next bytes.
            match (progress, format) {
                (FetchProgress::Failed(error), _) => return Err(error.duplicate()),
                (_, ReadFormat::Decoded(range)) => {
                    let Reader { backing_store, digest, .. } = &self.reader;
                    let part = ReadOptions::part(offset, Some(range.end - offset));
                    self.rest =
                        Some(read_direct(backing_store, *digest, part).await?.into_stream());
                }
                (_, ReadFormat::Frames) => {
                    let source =
                        io::Error::other("the local cache has no space for the compressed blob");
                    return Err(Error::unavailable("fetching a blob", source));
                }
            }
        }
    }
}

/// How much of the requested data is in a file so far; `None` if no file holds it.
fn readable(format: &ReadFormat, progress: &FetchProgress) -> Option<Readable> {
    let (file, end, is_end) = match (format, progress) {
        (ReadFormat::Decoded(range), FetchProgress::Growing { file, readable_bytes, .. }) => {
            (file, range.end.min(*readable_bytes), range.end <= *readable_bytes)
        }
        (
            ReadFormat::Decoded(range),
            FetchProgress::Complete(CompletedFetch::File { file, .. }),
        ) => (file, range.end, true),
        (ReadFormat::Frames, FetchProgress::Growing { frames: Some(file), .. }) => {
            // The last bytes are withheld until the fetch has verified the digest.
            (file, file.range.end.saturating_sub(WITHHELD_BYTES), false)
        }
        (
            ReadFormat::Frames,
            FetchProgress::Complete(CompletedFetch::File { frames: Some(file), .. }),
        ) => (file, file.range.end, true),
        _ => return None,
    };
    Some(Readable { file: file.clone(), end, is_end })
}
