//! [`BucketClient`], through which all requests for blobs and records go. It wraps `object_store`
//! with retries, a deadline, counters and a concurrency limit, and does not interpret the contents
//! of objects.

use std::{
    fmt,
    future::Future,
    ops::Range,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bbb_sync::read_confirmed;
use bytes::{Bytes, BytesMut};
use futures::{TryFutureExt as _, TryStreamExt as _, stream::BoxStream};
use object_store::{
    GetOptions, GetRange, GetResultPayload, ObjectMeta, ObjectStore, ObjectStoreExt as _,
    PutPayload, path::Path,
};
use tokio::sync::Semaphore;

use super::{
    confirmed_heads::ConfirmedHeads,
    folder::Folder,
    hang_up,
    retry::{self, Failure},
    settings_client::SettingsClient,
    stats::{Counters, Request, add},
};

/// The most requests in flight. Others queue in order, within their deadlines.
const MAX_REQUESTS: usize = 256;

/// How many objects S3 lists, or deletes, in one request.
pub const LIST_PAGE: usize = 1000;

/// The kind of bucket, which determines how objects are listed and deleted.
#[derive(Clone, Copy, Debug)]
pub enum Backend {
    /// A folder.
    Files,
    /// An object server.
    Server,
}

/// The object store clients for one bucket.
#[derive(Clone)]
pub struct ObjectClients {
    /// The main client, for every request that has no special client below. It does not retry.
    pub store: Arc<dyn ObjectStore>,
    /// A client that deletes many keys in one request; `store` then sends plain deletes.
    pub(super) bulk: Option<Arc<dyn ObjectStore>>,
    /// The kind of bucket.
    pub backend: Backend,
    /// `None` unless this is an S3 bucket.
    pub settings_client: Option<Arc<SettingsClient>>,
}

impl ObjectClients {
    /// Uses a store through the basic `ObjectStore` interface only.
    pub fn basic(store: Arc<dyn ObjectStore>) -> Self {
        let store: Arc<dyn ObjectStore> = Arc::new(ConfirmedHeads { inner: store });
        Self { store, bulk: None, backend: Backend::Server, settings_client: None }
    }

    /// A folder.
    pub fn folder(store: Folder) -> Self {
        let store = Arc::new(store);
        Self { store, bulk: None, backend: Backend::Files, settings_client: None }
    }
}

impl fmt::Debug for ObjectClients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ObjectClients({})", self.store)
    }
}

/// The part of an object to read.
#[derive(Clone, Debug)]
pub enum ReadRange {
    /// The whole object.
    All,
    /// Exactly this range.
    Range(Range<u64>),
    /// As much of a range as the object has.
    Within(Range<u64>),
    /// The last bytes, or the whole object if it is shorter.
    End(u64),
}

/// The result of a read.
#[derive(Debug)]
pub struct Fetched {
    /// The part that was read.
    pub bytes: Bytes,
    /// Describes the whole object.
    pub meta: ObjectMeta,
}

/// Sends requests to one bucket, with retries.
pub struct BucketClient {
    /// The clients.
    pub objects: ObjectClients,
    /// The counts of requests and their outcomes.
    pub counters: Counters,
    /// How long a request may take with its retries.
    pub deadline: Duration,
    /// Set when the server has refused a bulk delete and accepted the same keys one by one.
    pub(super) lacks_bulk_delete: AtomicBool,
    permits: Semaphore,
    /// The key of the test write that shows whether the server is full (`hang_up.rs`). `None`
    /// disables the test.
    space_probe: Option<Path>,
}

impl BucketClient {
    /// Wraps the clients. Sends no request.
    pub fn new(objects: ObjectClients, deadline: Duration) -> Self {
        let permits = Semaphore::new(MAX_REQUESTS);
        Self {
            objects,
            counters: Counters::default(),
            deadline,
            lacks_bulk_delete: AtomicBool::new(false),
            permits,
            space_probe: None,
        }
    }

    /// Writes to `key` to learn whether the server is full when it hangs up on an upload.
    pub fn with_space_probe(self, key: Path) -> Self {
        Self { space_probe: Some(key), ..self }
    }

    /// The raw client, without retries.
    pub fn objects(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.objects.store)
    }

    /// Reads an object or a part of it, expected to be at most `limit_bytes` long. With `e_tag`,
    /// fails if the object has changed.
    pub async fn get(
        &self,
        key: &Path,
        part: ReadRange,
        limit_bytes: u64,
        e_tag: Option<&str>,
    ) -> Result<Fetched, Failure> {
        let fetched = self
            .run(Request::Get, limit_bytes, || self.get_once(key, &part, limit_bytes, e_tag))
            .await?;
        add(&self.counters.bytes_in, fetched.bytes.len() as u64);
        Ok(fetched)
    }

    /// Reads a whole object that has no checksum, until two reads agree. `previous` is the content
    /// that an earlier call has returned. `None` if the object is missing.
    pub async fn get_confirmed(
        &self,
        key: &Path,
        limit_bytes: u64,
        previous: Option<Bytes>,
    ) -> Result<Option<Bytes>, Failure> {
        let read = || async {
            match self.get(key, ReadRange::All, limit_bytes, None).await {
                Err(Failure::Missing) => Ok(None),
                fetched => Ok(Some(fetched?.bytes)),
            }
        };
        read_confirmed(previous, read).await
    }

    async fn get_once(
        &self,
        key: &Path,
        part: &ReadRange,
        limit_bytes: u64,
        e_tag: Option<&str>,
    ) -> object_store::Result<Fetched> {
        let range = match part {
            ReadRange::All => None,
            ReadRange::Range(range) | ReadRange::Within(range) => {
                Some(GetRange::Bounded(range.clone()))
            }
            ReadRange::End(len) => Some(GetRange::Suffix(*len)),
        };
        let options =
            GetOptions { range, if_match: e_tag.map(str::to_owned), ..GetOptions::default() };
        let result = self.objects.store.get_opts(key, options).await?;
        let meta = result.meta.clone();
        let len = result.range.end - result.range.start;
        let expected = match part {
            ReadRange::Range(range) => Some(range.clone()),
            ReadRange::Within(range) => Some(range.start..range.end.min(meta.size)),
            ReadRange::All | ReadRange::End(_) => None,
        };
        if let Some(range) = expected.filter(|range| *range != result.range) {
            return Err(broken(format!(
                "returned the range {:?} instead of {range:?}",
                result.range
            )));
        }
        // Read one byte past the limit, so that the caller can detect an oversized object.
        let len = len.min(limit_bytes.saturating_add(1));
        let bytes = match result.payload {
            // One trip to a blocking thread, where a stream would take one for every few kilobytes.
            GetResultPayload::File(..) if len <= limit_bytes => result.bytes().await?,
            _ => read_exact(result.into_stream(), len as usize).await?,
        };
        Ok(Fetched { bytes, meta })
    }

    /// Reads an object's metadata.
    pub async fn head(&self, key: &Path) -> Result<ObjectMeta, Failure> {
        self.run(Request::Head, /* body_bytes */ 0, || self.objects.store.head(key)).await
    }

    /// Writes an object, replacing any existing one.
    pub async fn put(&self, key: &Path, payload: PutPayload) -> Result<(), Failure> {
        let len = payload.content_length() as u64;
        let put = || self.objects.store.put(key, payload.clone());
        self.upload(Request::Put, len, put).await?;
        Ok(())
    }

    /// Runs a request that sends a body of `body_bytes`, with retries.
    pub async fn upload<T, F>(
        &self,
        request: Request,
        body_bytes: u64,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        self.run(request, body_bytes, || {
            add(&self.counters.bytes_out, body_bytes);
            attempt().or_else(|error| async { Err(self.explained(error, body_bytes).await) })
        })
        .await
    }

    /// Replaces an upload's broken connection by its cause, if that is a full server.
    async fn explained(&self, error: object_store::Error, body_bytes: u64) -> object_store::Error {
        match &self.space_probe {
            Some(key) if hang_up::may_hide_answer(&error, body_bytes) => {
                self.counters.request(Request::Put);
                hang_up::full_error(&*self.objects.store, key).await.unwrap_or(error)
            }
            _ => error,
        }
    }

    /// Deletes an object. A missing object is not an error.
    pub async fn delete(&self, key: &Path) -> Result<(), Failure> {
        match self.run(Request::Delete, /* body_bytes */ 0, || self.objects.store.delete(key)).await
        {
            Ok(()) | Err(Failure::Missing) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Copies an object within the bucket.
    pub async fn copy(&self, from: &Path, to: &Path) -> Result<(), Failure> {
        let copy = || self.objects.store.copy(from, to);
        self.run(Request::Copy, /* body_bytes */ 0, copy).await
    }

    /// Runs a request with retries. Each attempt waits for a concurrency permit. `body_bytes` is
    /// the approximate size of the request or response body.
    pub async fn run<T, F>(
        &self,
        request: Request,
        body_bytes: u64,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        retry::run(self.deadline, &self.counters, request, body_bytes, || {
            let attempt = attempt();
            async {
                // The semaphore is never closed.
                let _permit = self.permits.acquire().await;
                attempt.await
            }
        })
        .await
    }
}

/// Reads the first `len` bytes of a body. Fails if the body is shorter.
async fn read_exact(
    mut body: BoxStream<'static, object_store::Result<Bytes>>,
    len: usize,
) -> object_store::Result<Bytes> {
    let mut bytes = BytesMut::new();
    while let Some(mut piece) = body.try_next().await? {
        if bytes.is_empty() {
            if piece.len() >= len {
                piece.truncate(len);
                return Ok(piece);
            }
            bytes.reserve(len);
        }
        bytes.extend_from_slice(&piece[..piece.len().min(len - bytes.len())]);
        if bytes.len() == len {
            return Ok(bytes.freeze());
        }
    }
    match len {
        0 => Ok(Bytes::new()),
        _ => Err(broken(format!("body ends after {} of {len} bytes", bytes.len()))),
    }
}

/// A retryable error for a malformed response.
fn broken(what: String) -> object_store::Error {
    object_store::Error::Generic { store: "bucket", source: what.into() }
}

impl fmt::Debug for BucketClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.objects.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};

    use super::*;

    #[tokio::test]
    async fn gathers_bodies_and_rejects_truncated_ones() {
        let body = |pieces: &[&'static str]| {
            let pieces: Vec<_> = pieces.iter().map(|piece| Ok(Bytes::from(*piece))).collect();
            stream::iter(pieces).boxed()
        };
        assert_eq!(read_exact(body(&["whole"]), 5).await.unwrap(), "whole");
        assert_eq!(read_exact(body(&["in", "", " two"]), 6).await.unwrap(), "in two");
        assert_eq!(read_exact(body(&["far ", "too long"]), 5).await.unwrap(), "far t");
        assert_eq!(read_exact(body(&[]), 0).await.unwrap(), "");
        assert!(read_exact(body(&["cut", " off"]), 8).await.is_err());
    }
}
