//! [`RemoteCas`]: a gRPC client for a node's CAS, with timeouts and retries. The client commands
//! and external workers share it.

mod batches;
mod upload;

use std::{fmt, io, ops::Range, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_reapi::{BlobResource, Compressor};
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, ReadOptions, Result, Source, checked::verify_read,
};
use futures::{StreamExt as _, stream};

pub use self::upload::LocalBlob;
pub(crate) use self::upload::MadeBlob;
use crate::{
    connection::{Connection, RenewedCredential},
    stream_reader::{NotFound, StreamReader},
};

/// The blobs of one instance. As a [`Cas`], it reads whole blobs and verifies them.
#[derive(Clone, Debug)]
pub struct RemoteCas {
    pub(crate) connection: Connection,
    pub(crate) instance: InstanceName,
}

impl RemoteCas {
    /// Makes its calls with `credential`.
    pub fn new(
        mut connection: Connection,
        credential: Arc<dyn RenewedCredential>,
        instance: InstanceName,
    ) -> Self {
        connection.credential = Some(credential);
        Self { connection, instance }
    }

    /// Makes its calls on a channel that another part of the program has opened.
    pub fn over(
        channel: tonic::transport::Channel,
        headers: http::HeaderMap,
        instance: InstanceName,
    ) -> Self {
        Self { connection: Connection::over(channel, headers), instance }
    }

    /// Streams a part of a blob, not verified. An interrupted stream resumes at its offset.
    ///
    /// # Errors
    /// If the blob is missing, or its first piece does not arrive.
    pub async fn read_range(&self, digest: Digest, range: Range<u64>) -> Result<Blob> {
        let resource = BlobResource {
            instance: self.instance.clone(),
            digest,
            compressor: Compressor::Identity,
        };
        let failed = move |error: anyhow::Error| {
            if error.is::<NotFound>() {
                return Error::Missing(digest);
            }
            Error::unavailable("reading from the node", io::Error::other(format!("{error:#}")))
        };
        let size_bytes = range.end - range.start;
        let mut reader =
            StreamReader::of_blob(self.connection.clone(), resource.to_string(), range);
        let first = reader.next().await.map_err(failed)?;
        let others = stream::try_unfold(reader, move |mut reader| async move {
            Ok(reader.next().await.map_err(failed)?.map(|piece| (piece.into(), reader)))
        });
        let pieces = stream::iter(first.map(|piece| Ok(piece.into()))).chain(others);
        Ok(Blob {
            size_bytes,
            encoding: Encoding::Identity,
            content: Content::Stream(pieces.boxed()),
        })
    }
}

#[dyn_async]
impl Cas for RemoteCas {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        if !options.is_all() {
            return Err(unsupported());
        }
        verify_read(self.read_range(digest, 0..digest.size_bytes()).await?, digest, options).await
    }

    async fn put(&self, _: Digest, _: Source) -> Result<()> {
        Err(unsupported())
    }

    async fn find_missing(&self, _: &[Digest]) -> Result<Vec<Digest>> {
        Err(unsupported())
    }
}

impl fmt::Display for RemoteCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("remote")
    }
}

fn unsupported() -> Error {
    Error::unavailable("this client only reads whole blobs", io::ErrorKind::Unsupported.into())
}
