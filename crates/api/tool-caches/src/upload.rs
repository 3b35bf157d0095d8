//! Reads request bodies within the size and memory limits: uploads into the CAS, and small messages
//! into memory. Nothing is stored before a body has arrived whole and its hash is checked.

use std::time::Duration;

use bbb_access::Operation;
use bbb_digest::{Digest, Function};
use bbb_disk::ScratchWriter;
use bbb_store::zstd;
use bbb_sync::Reservation;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use http::header;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::{
    context::RequestContext,
    error::{Error, Result},
};

/// How long a client may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request waits for memory.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(10);
/// A body up to this size needs no scratch file.
const MAX_SMALL_BYTES: u64 = 128 << 10;
/// The most that a [`ScratchWriter`] holds in memory.
const SCRATCH_BUFFER_BYTES: u64 = 1200 << 10;
/// The most that the decoder of a compressed body holds.
const DECODER_BYTES: u64 = 33 << 20;
/// The most buffer memory that is reserved for storing one file.
const MAX_STORING_BYTES: u64 = 4 << 20;
const MAX_JSON_BYTES: u64 = 1 << 20;

/// Reads a request body, and enforces its size limit and idle timeout.
struct BodyReader {
    stream: BoxStream<'static, Result<Bytes>>,
    /// The size, if the request states it.
    size_bytes: Option<u64>,
    received_bytes: u64,
    limit_bytes: u64,
    _decoder: Reservation,
}

impl RequestContext<'_> {
    /// Stores the body as a blob. With `expected`, whose size is ignored, the body must have that
    /// hash.
    pub(crate) async fn receive(&mut self, expected: Option<Digest>) -> Result<Digest> {
        let settings = self.settings;
        let outage = self.outage;
        let mut reader = self.body_reader(settings.max_body_bytes).await?;
        let check = |digest: Digest| match expected {
            Some(expected) if expected.hash() != digest.hash() => Err(Error::Invalid(format!(
                "the body has the SHA-256 hash {}, not {}",
                digest.hex(),
                expected.hex()
            ))),
            _ => Ok(digest),
        };
        let small = reader.size_bytes.filter(|size| *size <= MAX_SMALL_BYTES);
        let digest = match small.and_then(|size| settings.memory.try_reserve_spare(size)) {
            Some(memory) => {
                let bytes = memory.holding(reader.collect().await?);
                let digest = check(Digest::of(Function::Sha256, &bytes))?;
                outage.run(Operation::Write, self.stores.cas.put(digest, bytes.into())).await??;
                digest
            }
            None => {
                let write_buffer = settings.memory.try_reserve_spare(SCRATCH_BUFFER_BYTES);
                let mut scratch =
                    ScratchWriter::begin(&settings.disk, Function::Sha256, None).await?;
                while let Some(piece) = reader.next().await? {
                    scratch.write(piece).await?;
                    // Without memory for a buffer, each piece goes to the disk at once.
                    if write_buffer.is_none() {
                        scratch.flush().await?;
                    }
                }
                let received = scratch.finish().await?;
                drop((write_buffer, reader));
                let buffer_bytes = MAX_STORING_BYTES.min(2 * received.digest().size_bytes());
                let _storing = self.store_buffers.reserve(buffer_bytes).await;
                let put = self.stores.cas.put(check(received.digest())?, received.source());
                outage.run(Operation::Write, put).await??;
                received.digest()
            }
        };
        self.counts.written_bytes += digest.size_bytes();
        Ok(digest)
    }

    /// Reads a body of at most `limit_bytes` into memory.
    pub(crate) async fn message(&mut self, limit_bytes: u64) -> Result<Bytes> {
        // Compression is refused: the call would hold a decoder's memory while it waits for more,
        // and such calls could block each other.
        if self.header(header::CONTENT_ENCODING).is_some_and(|it| it != "identity") {
            return Err(Error::Invalid("this body must not have a Content-Encoding".into()));
        }
        let mut reader = self.body_reader(limit_bytes).await?;
        let memory = self.reserve(reader.size_bytes.unwrap_or(limit_bytes)).await?;
        Ok(memory.holding(reader.collect().await?))
    }

    pub(crate) async fn json<T: DeserializeOwned>(&mut self) -> Result<T> {
        serde_json::from_slice(&self.message(MAX_JSON_BYTES).await?)
            .map_err(|error| Error::Invalid(format!("cannot read the body as JSON: {error}")))
    }

    async fn body_reader(&mut self, limit_bytes: u64) -> Result<BodyReader> {
        let size_bytes = self.header(header::CONTENT_LENGTH).and_then(|it| it.parse().ok());
        if size_bytes.is_some_and(|size| size > limit_bytes) {
            return Err(Error::TooLarge(limit_bytes));
        }
        if self.head.headers.contains_key(header::CONTENT_RANGE) {
            return Err(Error::Invalid("an upload must be whole, without Content-Range".into()));
        }
        let decoder = match self.header(header::CONTENT_ENCODING) {
            None | Some("identity") => None,
            Some("zstd") => Some(self.reserve(DECODER_BYTES).await?),
            Some(_) => return Err(Error::Invalid("the only Content-Encoding is zstd".into())),
        };
        let interrupted = |error| Error::Invalid(format!("the upload was interrupted: {error}"));
        let body = self.body.take().unwrap_or_default();
        let mut stream = body.into_data_stream().map_err(interrupted).boxed();
        if decoder.is_some() {
            stream = zstd::decode(stream, |error| Error::Invalid(format!("invalid zstd: {error}")));
        }
        Ok(BodyReader {
            stream,
            size_bytes: size_bytes.filter(|_| decoder.is_none()),
            received_bytes: 0,
            limit_bytes,
            _decoder: decoder.unwrap_or_default(),
        })
    }

    async fn reserve(&mut self, bytes: u64) -> Result<Reservation> {
        timeout(MAX_MEMORY_WAIT, self.settings.memory.reserve(bytes)).await.map_err(|_| {
            Error::Unavailable(
                "the node's memory for calls is used up: try again, or raise --memory".into(),
            )
        })
    }
}

impl BodyReader {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        let piece = timeout(IDLE_TIMEOUT, self.stream.try_next()).await;
        let piece = piece.map_err(|_| Error::Invalid("the client stopped sending".into()))??;
        self.received_bytes += piece.as_ref().map_or(0, |piece| piece.len() as u64);
        if self.received_bytes > self.limit_bytes {
            return Err(Error::TooLarge(self.limit_bytes));
        }
        // Over HTTP/2, a stream that its client has reset can end without an error.
        if piece.is_none() && self.size_bytes.is_some_and(|size| size != self.received_bytes) {
            return Err(Error::Invalid("the body is not as long as its Content-Length".into()));
        }
        Ok(piece)
    }

    async fn collect(&mut self) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(self.size_bytes.unwrap_or(0) as usize);
        while let Some(piece) = self.next().await? {
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    /// Reads a body whose limit is four bytes. A client that `stalls` never ends it.
    async fn read(reader: &[&'static str], size_bytes: Option<u64>, stalls: bool) -> String {
        let reader: Vec<_> = reader.iter().map(|piece| Ok(Bytes::from(*piece))).collect();
        let stream = stream::iter(reader).chain(stream::pending().take(stalls.into())).boxed();
        let _decoder = Reservation::default();
        let mut body =
            BodyReader { stream, size_bytes, received_bytes: 0, limit_bytes: 4, _decoder };
        body.collect().await.map_or_else(|it| it.to_string(), |it| String::from_utf8(it).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_counts_only_if_it_is_whole_and_within_its_limit() {
        assert_eq!(read(&["ab", "cd"], Some(4), false).await, "abcd");
        assert_eq!(
            read(&["ab", "cde"], None, false).await,
            "the body is larger than the limit of 4 bytes"
        );
        assert_eq!(
            read(&["ab"], Some(4), false).await,
            "the body is not as long as its Content-Length"
        );
        assert_eq!(read(&["ab"], Some(4), true).await, "the client stopped sending");
    }
}
