//! The upload of one blob by `ByteStream.Write`, for blobs that are too large for a batch.

use std::{
    fmt, future, io,
    path::PathBuf,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use anyhow::Context as _;
use bbb_digest::Digest;
use bbb_reapi::proto::bytestream::{WriteRequest, byte_stream_client::ByteStreamClient};
use bbb_store::{SourceContent, open_as_source};
use bytes::Bytes;
use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};

use super::RemoteCas;
use crate::retry::ByteCounter;

const PIECE_BYTES: usize = 512 << 10;

/// The content of a blob, which can be read again for a retry.
#[derive(Clone, Debug)]
pub enum LocalBlob {
    /// In memory.
    Bytes(Bytes),
    /// A regular file.
    File(PathBuf),
    /// Made when it is needed.
    Made(Arc<dyn MadeBlob>),
}

/// Content that is made from local files.
pub trait MadeBlob: fmt::Debug + Send + Sync {
    /// Makes the content. It may block.
    ///
    /// # Errors
    /// If a file cannot be read.
    fn make(&self) -> io::Result<Vec<u8>>;
}

impl LocalBlob {
    /// Reads a blob that is small enough for a batch.
    ///
    /// # Errors
    /// If its file cannot be read.
    pub async fn read_small(&self, digest: Digest) -> anyhow::Result<Bytes> {
        match self.open(digest).await? {
            SourceContent::Bytes(bytes) => Ok(bytes),
            _ => anyhow::bail!("the blob {digest} is too large for a batch"),
        }
    }

    async fn open(&self, digest: Digest) -> anyhow::Result<SourceContent> {
        match self {
            Self::Bytes(bytes) => Ok(SourceContent::Bytes(bytes.clone())),
            Self::Made(blob) => {
                let blob = Arc::clone(blob);
                Ok(SourceContent::Bytes(
                    bbb_sync::spawn_blocking(move || blob.make()).await??.into(),
                ))
            }
            Self::File(path) => {
                let source = open_as_source(digest, path.clone()).await;
                Ok(source.with_context(|| format!("cannot read {}", path.display()))?.content)
            }
        }
    }
}

impl RemoteCas {
    /// Streams a blob that is not empty. A retry starts over, because it may reach another node.
    ///
    /// # Errors
    /// If its file cannot be read, or the node refuses or does not answer.
    pub async fn write(&self, digest: Digest, blob: &LocalBlob) -> anyhow::Result<()> {
        let size_bytes = digest.size_bytes().cast_signed();
        let attempt = |traffic| async move {
            let id = rand::random::<u128>();
            let name = format!("{}/uploads/{id:032x}/blobs/{digest}", self.instance);
            let resource_name = name.trim_start_matches('/').to_owned();
            let pieces = pieces(blob.open(digest).await?);
            let requests = WriteRequests { resource_name, pieces, offset: 0, size_bytes, traffic };
            let mut client = ByteStreamClient::new(self.connection.channel.clone());
            self.response_message(client.write(self.connection.request(requests)).await)
        };
        let is_whole = self.connection.retrying_hedged(attempt).await?.committed_size == size_bytes;
        anyhow::ensure!(is_whole, "the file of the blob {digest} cannot be read to its end");
        Ok(())
    }
}

/// The messages of one upload. This is a named type because, with a stream built from closures, the
/// compiler cannot prove that the call's future is `Send`.
struct WriteRequests {
    /// Sent in the first message only.
    resource_name: String,
    pieces: BoxStream<'static, Bytes>,
    offset: i64,
    size_bytes: i64,
    traffic: ByteCounter,
}

impl Stream for WriteRequests {
    type Item = WriteRequest;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<WriteRequest>> {
        let Some(data) = ready!(self.pieces.poll_next_unpin(context)) else {
            return Poll::Ready(None);
        };
        self.traffic.add(data.len());
        let write_offset = self.offset;
        self.offset += data.len() as i64;
        Poll::Ready(Some(WriteRequest {
            resource_name: std::mem::take(&mut self.resource_name),
            write_offset,
            finish_write: self.offset == self.size_bytes,
            data: data.into(),
        }))
    }
}

/// A file that cannot be read ends the stream early.
fn pieces(content: SourceContent) -> BoxStream<'static, Bytes> {
    match content {
        SourceContent::Bytes(bytes) => {
            let starts = (0..bytes.len()).step_by(PIECE_BYTES);
            stream::iter(
                starts.map(move |start| bytes.slice(start..bytes.len().min(start + PIECE_BYTES))),
            )
            .boxed()
        }
        SourceContent::Stream(pieces) => {
            pieces.scan((), |(), piece| future::ready(piece.ok())).boxed()
        }
        SourceContent::File(_) => stream::empty().boxed(),
    }
}
