//! Transfers many blobs between local files and a [`RemoteCas`]: small ones in batches, large ones
//! as streams. Also calls the HTTP routes that map keys to blobs.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
};

use anyhow::Context as _;
use bbb_digest::Digest;
use bbb_store::{Cas as _, ReadOptions, bundle::Place};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;

use crate::{
    destination::cannot_write,
    progress::Progress,
    remote_cas::{LocalBlob, RemoteCas},
    retry::{CallError, is_retryable_status},
};

/// A larger blob is streamed.
const MAX_BATCHED_BYTES: u64 = 1 << 20;
const BATCH_BYTES: u64 = 2 << 20;
/// The allowance for each blob's digest and framing in a batch.
const OVERHEAD_BYTES: u64 = 512;
const CONCURRENT_CALLS: usize = 6;
/// If more files of a bundle are needed, the whole bundle is read.
const MAX_SINGLE_MEMBERS: usize = 4;
const CONCURRENT_MEMBERS: usize = 64;

impl RemoteCas {
    /// Uploads those of `blobs` that the node lacks.
    pub(crate) async fn upload(
        &self,
        blobs: &HashMap<Digest, LocalBlob>,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let all: Vec<_> = blobs.keys().copied().collect();
        let missing = self.missing(&all).await?;
        progress.expect_bytes(missing.iter().map(Digest::size_bytes).sum());
        let send = async |batch: Vec<Digest>| {
            self.send(&batch, blobs).await?;
            progress.advance(batch.iter().map(Digest::size_bytes).sum());
            Ok(())
        };
        stream::iter(batches(missing))
            .map(send)
            .buffer_unordered(CONCURRENT_CALLS)
            .try_collect()
            .await
    }

    /// Downloads each blob once, and writes it to its paths. Give temporary paths, because a file
    /// is verified only at its end.
    pub(crate) async fn download(
        &self,
        destinations: &HashMap<Digest, Vec<PathBuf>>,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        self.download_bundled(destinations, &HashMap::new(), progress).await
    }

    /// Like [`Self::download`], but the blobs that have `places` are cut out of their bundles.
    pub(crate) async fn download_bundled(
        &self,
        destinations: &HashMap<Digest, Vec<PathBuf>>,
        places: &HashMap<Digest, Place>,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let mut files_by_blob = HashMap::<_, Vec<_>>::new();
        for file in destinations.keys() {
            let bundle = places.get(file).map(|place| place.bundle);
            let is_valid = bundle.is_none_or(|bundle| bundle.size_bytes() <= MAX_BATCHED_BYTES);
            anyhow::ensure!(is_valid, "the bundle of the blob {file} is too large");
            files_by_blob.entry(bundle.unwrap_or(*file)).or_default().push(*file);
        }
        let mostly_unneeded = files_by_blob.extract_if(|blob, files| needs_little_of(*blob, files));
        let members = Vec::from_iter(mostly_unneeded.flat_map(|(_, files)| files));
        progress.expect_bytes(files_by_blob.keys().chain(&members).map(Digest::size_bytes).sum());
        let fetch_member = async |file: Digest| {
            write_copies(&self.read_member(file, places[&file]).await?, &destinations[&file])?;
            progress.advance(file.size_bytes());
            anyhow::Ok(())
        };
        let fetches = stream::iter(members).map(fetch_member).buffer_unordered(CONCURRENT_MEMBERS);
        fetches.try_collect::<()>().await?;
        let fetch = async |batch: Vec<Digest>| {
            if let [digest] = *batch
                && digest.size_bytes() > MAX_BATCHED_BYTES
            {
                return self.stream_to(digest, &destinations[&digest], progress).await;
            }
            for (blob, bytes) in self.read_verified(&batch).await? {
                for file in &files_by_blob[&blob] {
                    let content = places
                        .get(file)
                        .map_or(Some(&*bytes), |place| place.content(*file, &bytes));
                    let content =
                        content.with_context(|| format!("the bundle {blob} lacks {file}"))?;
                    write_copies(content, &destinations[file])?;
                }
                progress.advance(blob.size_bytes());
            }
            Ok(())
        };
        let batches = batches(files_by_blob.keys().copied());
        stream::iter(batches).map(fetch).buffer_unordered(CONCURRENT_CALLS).try_collect().await
    }

    /// Reads blobs into memory.
    pub(crate) async fn read(
        &self,
        digests: impl IntoIterator<Item = Digest>,
    ) -> anyhow::Result<Vec<(Digest, Vec<u8>)>> {
        let read = async |batch: Vec<Digest>| match *batch {
            [digest] if digest.size_bytes() > MAX_BATCHED_BYTES => {
                let blob = self.get(digest, ReadOptions::ALL).await?;
                Ok(vec![(digest, blob.into_bytes().await?.into())])
            }
            _ => self.read_verified(&batch).await,
        };
        stream::iter(batches(digests))
            .map(read)
            .buffer_unordered(CONCURRENT_CALLS)
            .try_concat()
            .await
    }

    /// Posts JSON to a route of a tool's cache, and returns the response's body.
    pub async fn post(
        &self,
        tool: &str,
        route: &str,
        body: &impl Serialize,
    ) -> anyhow::Result<String> {
        let path = self.path(tool, route);
        let body = serde_json::to_string(body)?;
        match self.connection.exchange(Method::POST, &path, body).await? {
            (StatusCode::OK, text) => Ok(text),
            (status, text) if is_retryable_status(status) => {
                Err(CallError::Busy(status, text).into())
            }
            (status @ StatusCode::FORBIDDEN, text) => {
                Err(CallError::Denied(format!("{} ({status})", text.trim())).into())
            }
            (status, text) => anyhow::bail!("{} ({status})", text.trim()),
        }
    }

    /// The path of a key in a tool's cache.
    pub(crate) fn path(&self, tool: &str, key: &str) -> String {
        match self.instance_segment().as_str() {
            "" => format!("/{tool}/{key}"),
            instance => format!("/{tool}/{instance}/-/{key}"),
        }
    }

    /// The instance name as one segment of a path. The first byte is always percent-encoded, so
    /// that the segment cannot be mistaken for a tool's name.
    pub(crate) fn instance_segment(&self) -> String {
        let mut name = self.instance.as_str().bytes();
        let first = name.next().map(|byte| format!("%{byte:02X}")).unwrap_or_default();
        let rest = percent_encode(&name.collect::<Vec<_>>(), NON_ALPHANUMERIC).to_string();
        first + &rest
    }

    async fn send(
        &self,
        batch: &[Digest],
        blobs: &HashMap<Digest, LocalBlob>,
    ) -> anyhow::Result<()> {
        let mut contents = Vec::new();
        for &digest in batch {
            let blob = blobs.get(&digest).context("the node asks for an unknown blob")?;
            if digest.size_bytes() > MAX_BATCHED_BYTES {
                return self.write(digest, blob).await;
            }
            contents.push((digest, blob.read_small(digest).await?));
        }
        self.write_batch(&contents).await
    }

    async fn read_verified(&self, batch: &[Digest]) -> anyhow::Result<Vec<(Digest, Vec<u8>)>> {
        let verified = |(&digest, content): (&Digest, Option<Bytes>)| {
            let bytes = content.ok_or(bbb_store::Error::Missing(digest))?;
            let is_intact = Digest::of(digest.function(), &bytes) == digest;
            anyhow::ensure!(is_intact, "the node sent other content for the blob {digest}");
            Ok((digest, bytes.into()))
        };
        batch.iter().zip(self.read_batch(batch).await?).map(verified).collect()
    }

    /// Reads one file of a bundle.
    async fn read_member(&self, file: Digest, place: Place) -> anyhow::Result<Bytes> {
        let Place { bundle, offset } = place;
        let lacks_it = || format!("the bundle {bundle} lacks {file}");
        let end = offset.checked_add(file.size_bytes()).filter(|end| *end <= bundle.size_bytes());
        let part = self.read_range(bundle, offset..end.with_context(lacks_it)?).await?;
        let content = part.into_bytes().await?;
        anyhow::ensure!(Digest::of(file.function(), &content) == file, lacks_it());
        Ok(content)
    }

    async fn stream_to(
        &self,
        digest: Digest,
        destinations: &[PathBuf],
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let Some((first, others)) = destinations.split_first() else { return Ok(()) };
        let mut pieces = self.get(digest, ReadOptions::ALL).await?.into_stream();
        let mut file = File::create(first).with_context(|| cannot_write(first))?;
        while let Some(piece) = pieces.try_next().await? {
            file.write_all(&piece).with_context(|| cannot_write(first))?;
            progress.advance(piece.len() as u64);
        }
        for path in others {
            fs::copy(first, path).with_context(|| cannot_write(path))?;
        }
        Ok(())
    }
}

/// Whether `blob` is a bundle of which so little is needed that a call for each file is cheaper.
fn needs_little_of(blob: Digest, files: &[Digest]) -> bool {
    files.len() <= MAX_SINGLE_MEMBERS
        && files.iter().map(Digest::size_bytes).fold(0, u64::saturating_add) < blob.size_bytes() / 2
}

fn write_copies(content: &[u8], paths: &[PathBuf]) -> anyhow::Result<()> {
    paths.iter().try_for_each(|path| fs::write(path, content).with_context(|| cannot_write(path)))
}

/// Groups small blobs. Each large one is a group of its own.
fn batches(digests: impl IntoIterator<Item = Digest>) -> Vec<Vec<Digest>> {
    let (large, small): (Vec<_>, Vec<_>) =
        digests.into_iter().partition(|digest| digest.size_bytes() > MAX_BATCHED_BYTES);
    let mut batches: Vec<_> = large.into_iter().map(|digest| vec![digest]).collect();
    let mut room_in_batch = 0;
    for digest in small {
        let bytes = digest.size_bytes() + OVERHEAD_BYTES;
        match batches.last_mut().filter(|_| bytes <= room_in_batch) {
            Some(batch) => batch.push(digest),
            None => {
                batches.push(vec![digest]);
                room_in_batch = BATCH_BYTES;
            }
        }
        room_in_batch -= bytes;
    }
    batches
}
