//! An object store wrapper that injects faults at configurable rates, for tests.

mod clocked;

use std::{
    collections::{HashMap, HashSet},
    fmt,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, stream, stream::BoxStream};
use object_store::{
    CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartId, MultipartUpload,
    ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
    multipart::{MultipartStore, PartId},
    path::Path,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::Instant;

pub use self::clocked::Clocked;
use crate::wire::ServerFault;

/// The faults to inject. Numbers are probabilities per request, between 0 and 1.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// The server answers with an error, and has done nothing.
    pub errors: f64,
    /// The server asks to slow down, and has done nothing.
    pub slow_down: f64,
    /// The server executes the request, and the answer is lost.
    pub lost_answers: f64,
    /// The response body is truncated, with or without an error.
    pub cut_bodies: f64,
    /// One byte of the response body is corrupted in transit.
    pub wrong_bytes: f64,
    /// How long each request takes.
    pub latency: Duration,
    /// The server is unavailable.
    pub outage: bool,
    /// The server rejects writes for lack of space.
    pub full: bool,
    /// The server answers 429 to a PUT within a second of the last one to the same key.
    pub one_write_a_second: bool,
}

/// An object store that injects faults.
pub struct Faulty<S> {
    inner: Arc<S>,
    state: Mutex<State>,
}

struct State {
    faults: Faults,
    chance: StdRng,
    uploads: HashSet<MultipartId>,
    requests: u64,
    last_writes: HashMap<Path, Instant>,
    /// The bytes that are lost, by the ETag of their object.
    lost: HashMap<Option<String>, Range<u64>>,
}

impl<S> Faulty<S> {
    /// Wraps a store, with no faults enabled. `seed` determines the random draws.
    pub fn new(inner: Arc<S>, seed: u64) -> Self {
        let faults = Faults::default();
        let chance = StdRng::seed_from_u64(seed);
        let state = State {
            faults,
            chance,
            uploads: HashSet::new(),
            requests: 0,
            last_writes: HashMap::new(),
            lost: HashMap::new(),
        };
        Self { inner, state: Mutex::new(state) }
    }

    /// Sets the faults to inject from now on.
    pub fn set(&self, faults: Faults) {
        self.state().faults = faults;
    }

    /// Makes every GET that touches `bytes` of this version of an object miss it. HEAD still finds it.
    pub fn lose(&self, object: &ObjectMeta, bytes: Range<u64>) {
        self.state().lost.insert(object.e_tag.clone(), bytes);
    }

    /// How many multipart uploads are neither completed nor aborted.
    pub fn open_uploads(&self) -> usize {
        self.state().uploads.len()
    }

    /// How many requests were received.
    pub fn requests(&self) -> u64 {
        self.state().requests
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Injects latency and errors before the inner store sees a request.
    async fn before(&self, writes: bool) -> Result<()> {
        let (latency, fault) = {
            let mut state = self.state();
            state.requests += 1;
            let faults = state.faults;
            let fault = if faults.outage {
                Some((503, "ServiceUnavailable"))
            } else if faults.full && writes {
                Some((507, "XMinioStorageFull"))
            } else if state.chance.random_bool(faults.slow_down) {
                Some((503, "SlowDown"))
            } else if state.chance.random_bool(faults.errors) {
                Some((500, "InternalError"))
            } else {
                None
            };
            (faults.latency, fault)
        };
        if !latency.is_zero() {
            tokio::time::sleep(latency).await;
        }
        match fault {
            Some((status, code)) => Err(failed(status, code)),
            None => Ok(()),
        }
    }

    fn limit_writes(&self, key: &Path) -> Result<()> {
        let mut state = self.state();
        if state.faults.one_write_a_second {
            let last = state.last_writes.get(key);
            if last.is_some_and(|last| last.elapsed() < Duration::from_secs(1)) {
                return Err(failed(429, "TooManyRequests"));
            }
            state.last_writes.insert(key.clone(), Instant::now());
        }
        Ok(())
    }

    /// May replace the answer with an error.
    fn after<T>(&self, answer: Result<T>) -> Result<T> {
        let mut state = self.state();
        let chance = state.faults.lost_answers;
        if state.chance.random_bool(chance) { Err(broken("the answer is lost")) } else { answer }
    }

    /// May truncate or corrupt a response body.
    fn spoil(&self, body: Bytes) -> Vec<Result<Bytes>> {
        let mut state = self.state();
        let faults = state.faults;
        let chance = &mut state.chance;
        if body.is_empty() {
            return vec![Ok(body)];
        }
        let at = chance.random_range(0..body.len());
        if chance.random_bool(faults.cut_bodies) {
            let mut pieces = vec![Ok(body.slice(..at))];
            if chance.random_bool(0.5) {
                pieces.push(Err(broken("the body breaks off")));
            }
            return pieces;
        }
        if chance.random_bool(faults.wrong_bytes) {
            let mut wrong = body.to_vec();
            wrong[at] ^= 1 << chance.random_range(0..8);
            return vec![Ok(wrong.into())];
        }
        let rest = body.slice(at..);
        vec![Ok(body.slice(..at)), Ok(rest)]
    }
}

fn failed(status: u16, code: &str) -> object_store::Error {
    let code = code.to_owned();
    let message = "on purpose".to_owned();
    let source = Box::new(ServerFault { status, code, message, date: None });
    object_store::Error::Generic { store: "faulty", source }
}

fn broken(what: &str) -> object_store::Error {
    object_store::Error::Generic { store: "faulty", source: what.into() }
}

#[async_trait]
impl<S: ObjectStore> ObjectStore for Faulty<S> {
    async fn put_opts(
        &self,
        key: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.before(/* writes */ true).await?;
        self.limit_writes(key)?;
        self.after(self.inner.put_opts(key, payload, options).await)
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.before(/* writes */ true).await?;
        self.after(self.inner.put_multipart_opts(key, options).await)
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        self.before(/* writes */ false).await?;
        let is_head = options.head;
        let result = self.after(self.inner.get_opts(key, options).await)?;
        let touches =
            |lost: &Range<u64>| lost.start < result.range.end && result.range.start < lost.end;
        if !is_head && self.state().lost.get(&result.meta.e_tag).is_some_and(touches) {
            return Err(object_store::Error::NotFound {
                path: key.to_string(),
                source: "lost".into(),
            });
        }
        let meta = result.meta.clone();
        let range = result.range.clone();
        let attributes = result.attributes.clone();
        let extensions = result.extensions.clone();
        let pieces = self.spoil(result.bytes().await?);
        let payload = GetResultPayload::Stream(stream::iter(pieces).boxed());
        Ok(GetResult { payload, meta, range, attributes, extensions })
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(keys)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        if self.state().faults.outage {
            stream::once(async { Err(failed(503, "ServiceUnavailable")) }).boxed()
        } else {
            self.inner.list(prefix)
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.before(/* writes */ false).await?;
        self.after(self.inner.list_with_delimiter(prefix).await)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.before(/* writes */ true).await?;
        self.after(self.inner.copy_opts(from, to, options).await)
    }
}

#[async_trait]
impl<S: MultipartStore> MultipartStore for Faulty<S> {
    async fn create_multipart(&self, key: &Path) -> Result<MultipartId> {
        self.before(/* writes */ true).await?;
        let id = self.after(self.inner.create_multipart(key).await)?;
        self.state().uploads.insert(id.clone());
        Ok(id)
    }

    async fn put_part(
        &self,
        key: &Path,
        id: &MultipartId,
        at: usize,
        part: PutPayload,
    ) -> Result<PartId> {
        self.before(/* writes */ true).await?;
        self.after(self.inner.put_part(key, id, at, part).await)
    }

    async fn complete_multipart(
        &self,
        key: &Path,
        id: &MultipartId,
        parts: Vec<PartId>,
    ) -> Result<PutResult> {
        self.before(/* writes */ true).await?;
        if !self.state().uploads.contains(id) {
            let source = "NoSuchUpload".into();
            return Err(object_store::Error::NotFound { path: key.to_string(), source });
        }
        let completed = self.inner.complete_multipart(key, id, parts).await;
        if completed.is_ok() {
            self.state().uploads.remove(id);
        }
        self.after(completed)
    }

    async fn abort_multipart(&self, key: &Path, id: &MultipartId) -> Result<()> {
        self.before(/* writes */ false).await?;
        let aborted = self.inner.abort_multipart(key, id).await;
        if aborted.is_ok() {
            self.state().uploads.remove(id);
        }
        self.after(aborted)
    }
}

impl<S> fmt::Display for Faulty<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty store")
    }
}

impl<S> fmt::Debug for Faulty<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
