//! Reads small shared objects, such as revocations, through other nodes while this node cannot read
//! the bucket (ADR 137).
//!
//! A peer answers from the bucket, never from its memory. So its answer is as current as this
//! node's own read would be, and readers need not know who has answered. Writes never go through a
//! peer.
//!
//! The exception is a [`Poll`]. The leader answers those of all nodes from one read (ADR 160).

use std::{
    collections::HashMap,
    fmt,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use bbb_bucket_errors::Poll;
use bytes::Bytes;
use futures::{
    StreamExt as _, TryFutureExt as _, TryStreamExt as _,
    future::{Either, select},
    stream::{self, BoxStream},
};
use object_store::{
    CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, path::Path,
};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

/// How long the bucket may stay silent before peers are asked too.
const HEAD_START: Duration = Duration::from_millis(500);

/// Other nodes of the same bucket. Names are relative to the bucket's prefix. The outer `None`
/// means that no node could read the bucket.
#[async_trait]
pub trait BucketPeers: Send + Sync {
    /// The content of an object, if it exists.
    async fn get(&self, name: &str) -> Option<Option<Bytes>>;

    /// As [`Self::get`], from the leader's [`PeerFallback::recent`]. `None` on the leader.
    async fn poll_leader(&self, name: &str) -> Option<Option<Bytes>>;

    /// The names of the objects in a folder, relative to that folder.
    async fn list(&self, folder: &str) -> Option<Vec<String>>;
}

/// A node's [`BucketPeers`], once it has any. Clones share them.
#[derive(Clone, Default)]
pub struct PeerFallback {
    peers: Arc<OnceLock<Box<dyn BucketPeers>>>,
    /// The last read of each polled object. It stays locked during a read, which the others share.
    polled: Arc<Mutex<HashMap<String, PolledObject>>>,
}

struct PolledObject {
    requested_at: Instant,
    content: Option<Bytes>,
}

impl PeerFallback {
    /// Only the first call has an effect.
    pub fn set(&self, peers: Box<dyn BucketPeers>) {
        let _already_set = self.peers.set(peers);
    }

    /// The outcome of `own`, which reads the object `name`, or else a peer's answer.
    pub async fn get<E>(
        &self,
        name: &str,
        own: impl Future<Output = Result<Option<Bytes>, E>>,
    ) -> Result<Option<Bytes>, E> {
        hedged(own, async { self.peers.get()?.get(name).await }).await
    }

    /// The content of `name` from at most [`Poll::MAX_AGE`] ago, or else the outcome of `read`.
    pub async fn recent<E>(
        &self,
        name: &str,
        read: impl Future<Output = Result<Option<Bytes>, E>>,
    ) -> Result<Option<Bytes>, E> {
        let mut polled = self.polled.lock().await;
        polled.retain(|_, object| object.requested_at.elapsed() < Poll::MAX_AGE);
        if let Some(object) = polled.get(name) {
            return Ok(object.content.clone());
        }
        let requested_at = Instant::now();
        let content = read.await?;
        polled.insert(name.to_owned(), PolledObject { requested_at, content: content.clone() });
        Ok(content)
    }

    /// The leader's answer if it comes at once, or else this node's recent one.
    async fn poll<E>(
        &self,
        name: &str,
        own: impl Future<Output = Result<Option<Bytes>, E>>,
    ) -> Result<Option<Bytes>, E> {
        let from_leader = async { self.peers.get()?.poll_leader(name).await };
        match timeout(HEAD_START, from_leader).await {
            Ok(Some(content)) => Ok(content),
            Ok(None) | Err(_) => self.recent(name, self.get(name, own)).await,
        }
    }

    /// Adds the fallback to `own`, which is the bucket's folder `root`.
    pub fn around(&self, own: Arc<dyn ObjectStore>, root: &'static str) -> Arc<dyn ObjectStore> {
        Arc::new(SharedFolder { own, root, peers: self.clone() })
    }
}

/// The first answer. Fails with the error of `own` if there is none.
async fn hedged<T, E>(
    own: impl Future<Output = Result<T, E>>,
    peers: impl Future<Output = Option<T>>,
) -> Result<T, E> {
    let mut own = pin!(own);
    let peers = pin!(peers);
    let first = match timeout(HEAD_START, &mut own).await {
        Ok(outcome) => Either::Left((outcome, peers)),
        Err(_) => select(own, peers).await,
    };
    match first {
        Either::Left((Ok(answer), _)) | Either::Right((Some(answer), _)) => Ok(answer),
        Either::Left((Err(error), peers)) => peers.await.ok_or(error),
        Either::Right((None, own)) => own.await,
    }
}

/// Only whole objects and whole listings fall back. They have no times, and listings no sizes.
#[derive(Clone)]
struct SharedFolder {
    own: Arc<dyn ObjectStore>,
    root: &'static str,
    peers: PeerFallback,
}

#[async_trait]
impl ObjectStore for SharedFolder {
    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        if options.head || options.range.is_some() {
            return self.own.get_opts(key, options).await;
        }
        let is_poll = options.extensions.get::<Poll>().is_some();
        let own = async {
            match self.own.get_opts(key, options).and_then(GetResult::bytes).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                read => read.map(Some),
            }
        };
        let name = format!("{}/{key}", self.root);
        let content = if is_poll {
            self.peers.poll(&name, own).await
        } else {
            self.peers.get(&name, own).await
        };
        let Some(bytes) = content? else {
            let source = "there is no such object".into();
            return Err(object_store::Error::NotFound { path: key.to_string(), source });
        };
        let size = bytes.len() as u64;
        Ok(GetResult {
            payload: GetResultPayload::Stream(stream::iter([Ok(bytes)]).boxed()),
            meta: ObjectMeta { size, ..named(key.clone()) },
            range: 0..size,
            attributes: object_store::Attributes::default(),
            extensions: http::Extensions::default(),
        })
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        if prefix.is_some() {
            return self.own.list(prefix);
        }
        let Self { own, root, peers } = self.clone();
        let listing = async move {
            let own = own.list(None).map_ok(|meta| meta.location).try_collect::<Vec<_>>();
            let peers = async {
                let names = peers.peers.get()?.list(root).await?;
                names.iter().map(|name| Path::parse(name).ok()).collect()
            };
            Ok(stream::iter(hedged(own, peers).await?).map(named).map(Ok))
        };
        listing.try_flatten_stream().boxed()
    }

    async fn put_opts(&self, key: &Path, data: PutPayload, how: PutOptions) -> Result<PutResult> {
        self.own.put_opts(key, data, how).await
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.own.put_multipart_opts(key, options).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.own.delete_stream(keys)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.own.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.own.copy_opts(from, to, options).await
    }
}

fn named(location: Path) -> ObjectMeta {
    let last_modified = chrono::DateTime::UNIX_EPOCH;
    ObjectMeta { location, last_modified, size: 0, e_tag: None, version: None }
}

impl fmt::Display for SharedFolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.own)
    }
}

impl fmt::Debug for SharedFolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SharedFolder").field(&self.own).finish()
    }
}

impl fmt::Debug for PeerFallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerFallback").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    async fn after<T>(milliseconds: u64, answer: T) -> T {
        sleep(Duration::from_millis(milliseconds)).await;
        answer
    }

    /// A leader whose object always has the same content, and that answers after a delay.
    struct Leader {
        delay_ms: u64,
    }

    #[async_trait]
    impl BucketPeers for Leader {
        async fn get(&self, _: &str) -> Option<Option<Bytes>> {
            None
        }

        async fn poll_leader(&self, _: &str) -> Option<Option<Bytes>> {
            after(self.delay_ms, Some(Some("leader".into()))).await
        }

        async fn list(&self, _: &str) -> Option<Vec<String>> {
            None
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_poll_reads_the_bucket_only_if_the_leader_is_silent_and_the_last_read_is_old() {
        for (delay_ms, expected) in [(1, ["leader"; 3]), (60_000, ["first", "first", "third"])] {
            let fallback = PeerFallback::default();
            fallback.set(Box::new(Leader { delay_ms }));
            for (content, expected) in ["first", "second", "third"].into_iter().zip(expected) {
                let own = async { Ok::<_, ()>(Some(content.into())) };
                assert_eq!(fallback.poll("stamp", own).await, Ok(Some(expected.into())));
                sleep(Poll::MAX_AGE / 2).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn peers_are_asked_only_after_a_failure_or_a_silence_and_the_first_answer_counts() {
        let own = Ok("own");
        let failed = Err("failed");
        let peer = Some("peer");
        for ((own_ms, own), (peer_ms, peer), expected) in [
            ((400, own), (0, peer), (own, 400)),
            ((10, failed), (20, peer), (Ok("peer"), 30)),
            ((10, failed), (20, None), (failed, 30)),
            ((9000, own), (20, peer), (Ok("peer"), 520)),
            ((9000, own), (20, None), (own, 9000)),
            ((600, own), (9000, peer), (own, 600)),
            ((600, failed), (200, peer), (Ok("peer"), 700)),
        ] {
            let began = Instant::now();
            let answer = hedged(after(own_ms, own), after(peer_ms, peer)).await;
            assert_eq!((answer, began.elapsed().as_millis()), expected);
        }
    }
}
