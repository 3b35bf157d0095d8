//! Reads a blob from a running fetch, as its bytes arrive. If the local cache fails, the read continues from the
//! backing store.

use std::{io, ops::Range, sync::Arc};

use bbb_digest::Digest;
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, PinnedFile, READ_CHUNK_BYTES, Result, Wanted,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use tokio::sync::watch;

use super::fetch::{CompletedFetch, Progress, WITHHELD_BYTES};
use crate::direct::{read_direct, with_fallback};

/// A reader of a fetch. The fetch runs as long as it has a reader.
pub(super) struct Reader {
    pub(super) progress: watch::Receiver<Progress>,
    /// Whether the fetch was already running when this reader joined.
    pub(super) has_joined: bool,
    /// The fallback if the local cache cannot hold the blob.
    pub(super) backing_store: Arc<dyn Cas>,
    pub(super) digest: Digest,
}

impl Reader {
    /// Returns the requested range as soon as the fetch starts to deliver.
    pub(super) async fn blob(mut self, wanted: Wanted) -> Result<Blob> {
        let size_bytes = self.digest.size_bytes();
        let range = wanted.within(size_bytes);
        let first = self.until(|progress| !matches!(progress, Progress::Requested)).await?;
        let wants_frames = wanted.prefer == Encoding::Zstd && wanted.is_all();
        let (encoding, content) = match first {
            Progress::Complete(CompletedFetch::Memory { frames: Some(frames), .. })
                if wants_frames =>
            {
                (Encoding::Zstd, Content::Bytes(frames))
            }
            Progress::Complete(CompletedFetch::Memory { bytes, .. }) => {
                let part = bytes.slice(range.start as usize..range.end as usize);
                (Encoding::Identity, Content::Bytes(part))
            }
            Progress::Complete(CompletedFetch::File { mut file, .. }) => {
                file.range = range;
                let content = Content::File(file);
                let blob = Blob { size_bytes, encoding: Encoding::Identity, content };
                return Ok(with_fallback(blob, &self.backing_store, self.digest));
            }
            Progress::Growing { frames: Some(_), .. } if wants_frames => {
                (Encoding::Zstd, Content::Stream(self.follow(Form::Frames)))
            }
            Progress::NoSpace => {
                return read_direct(&self.backing_store, self.digest, wanted).await;
            }
            Progress::Failed(error) => return Err(error.again()),
            Progress::Requested | Progress::Growing { .. } => {
                (Encoding::Identity, Content::Stream(self.follow(Form::Decoded(range))))
            }
        };
        Ok(Blob { size_bytes, encoding, content })
    }

    /// Waits for the fetch to end. Returns whether the blob is now in the local cache.
    pub(super) async fn ended(mut self) -> Result<bool> {
        // The fetch closes the channel when it has finished.
        while self.progress.changed().await.is_ok() {}
        let last = self.progress.borrow().clone();
        match last {
            Progress::Complete(CompletedFetch::Memory { is_cached, .. }) => Ok(is_cached),
            Progress::Complete(CompletedFetch::File { .. }) => Ok(true),
            Progress::NoSpace => Ok(false),
            Progress::Failed(error) => Err(error.again()),
            Progress::Requested | Progress::Growing { .. } => Err(self.interrupted()),
        }
    }

    /// Streams the bytes as they arrive.
    fn follow(self, form: Form) -> BoxStream<'static, Result<Bytes>> {
        let at = if let Form::Decoded(range) = &form { range.start } else { 0 };
        let rest = None;
        let following = FetchStream { reader: self, form, at, rest };
        stream::try_unfold(following, |mut following| async move {
            let piece = following.next().await?;
            Ok(piece.map(|piece| (piece, following)))
        })
        .boxed()
    }

    /// Waits for a state of the fetch that meets `condition`.
    async fn until(&mut self, condition: impl Fn(&Progress) -> bool) -> Result<Progress> {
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
enum Form {
    /// A range of the blob.
    Decoded(Range<u64>),
    /// All zstd frames, as received.
    Frames,
}

/// The state of a streaming read from a running fetch.
struct FetchStream {
    reader: Reader,
    form: Form,
    /// The offset of the next byte to read.
    at: u64,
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
            let form = &self.form;
            let at = self.at;
            let has_more = |progress: &Progress| match progress {
                Progress::Requested => false,
                Progress::Growing { .. } => readable(form, progress)
                    .is_none_or(|readable| readable.end > at || readable.is_end),
                Progress::Complete(_) | Progress::NoSpace | Progress::Failed(_) => true,
            };
            let progress = self.reader.until(has_more).await?;
            if let Some(Readable { file, end, is_end }) = readable(form, &progress) {
                if at >= end && is_end {
                    return Ok(None);
                }
                let end = end.min(at + READ_CHUNK_BYTES);
                match file.read(at..end).await {
                    Ok(piece) => {
                        self.at = end;
                        return Ok(Some(piece));
                    }
                    // Another source may frame the blob differently, so the client has to resume.
                    Err(error) if matches!(form, Form::Frames) => return Err(error),
                    Err(error) => {
                        tracing::warn!(%error, "Failed to read a fetched blob; using the backing store");
                    }
                }
            }
            // No local file can supply the next bytes.
            match (progress, form) {
                (Progress::Failed(error), _) => return Err(error.again()),
                (_, Form::Decoded(range)) => {
                    let Reader { backing_store, digest, .. } = &self.reader;
                    let part = Wanted::part(at, Some(range.end - at));
                    self.rest =
                        Some(read_direct(backing_store, *digest, part).await?.into_stream());
                }
                (_, Form::Frames) => {
                    let source =
                        io::Error::other("the local cache has no space for the compressed blob");
                    return Err(Error::unavailable("fetching a blob", source));
                }
            }
        }
    }
}

/// How much of the requested data is in a file so far; `None` if no file holds it.
fn readable(form: &Form, progress: &Progress) -> Option<Readable> {
    let (file, end, is_end) = match (form, progress) {
        (Form::Decoded(range), Progress::Growing { file, readable_bytes, .. }) => {
            (file, range.end.min(*readable_bytes), range.end <= *readable_bytes)
        }
        (Form::Decoded(range), Progress::Complete(CompletedFetch::File { file, .. })) => {
            (file, range.end, true)
        }
        (Form::Frames, Progress::Growing { frames: Some(file), .. }) => {
            (file, file.range.end.saturating_sub(WITHHELD_BYTES), false)
        }
        (Form::Frames, Progress::Complete(CompletedFetch::File { frames: Some(file), .. })) => {
            (file, file.range.end, true)
        }
        _ => return None,
    };
    Some(Readable { file: file.clone(), end, is_end })
}
