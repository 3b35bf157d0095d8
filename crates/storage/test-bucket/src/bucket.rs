//! One client of a test bucket: its settings, its counts, and the way of a request.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    future::pending,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, SystemTime},
};

use bbb_bucket_client::answers::ServerFault;
use bbb_sync::lock;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use object_store::{
    Error, MultipartId, ObjectMeta, ObjectStore, PutPayload, Result, memory::InMemory, path::Path,
};

use crate::{
    faults::{Faults, Injector},
    network::{Conditions, Network},
    request::{Op, Request, Script},
    server::{Quirks, Server},
};

/// One client of a bucket. Clones are the same client.
#[derive(Clone)]
pub struct TestBucket {
    pub(crate) server: Arc<Server>,
    network: Arc<Network>,
    state: Arc<Mutex<State>>,
}

pub(crate) struct State {
    pub(crate) injector: Injector,
    /// The parts of the open multipart uploads.
    pub(crate) uploads: HashMap<MultipartId, BTreeMap<usize, PutPayload>>,
    /// The bytes that are lost, by the ETag of their object.
    pub(crate) lost: HashMap<Option<String>, Range<u64>>,
    script: Option<Arc<dyn Script>>,
    received: HashMap<Op, u64>,
    succeeded: HashMap<Op, u64>,
}

impl TestBucket {
    /// A client of `objects`, which keep their own times. `seed` determines the draws for
    /// [`Faults`].
    pub fn new(objects: Arc<impl ObjectStore>, seed: u64) -> Arc<Self> {
        Self::of(Server::new(objects, None), seed)
    }

    /// An empty bucket in memory, whose clock shows `now` and follows the runtime's.
    pub fn simulated(now: SystemTime) -> Arc<Self> {
        Self::of(Server::new(Arc::new(InMemory::new()), Some(now)), 0)
    }

    /// Another client of this bucket, with its own faults, network, script and counts.
    pub fn connect(&self, seed: u64) -> Arc<Self> {
        Self::of(Arc::clone(&self.server), seed)
    }

    fn of(server: Arc<Server>, seed: u64) -> Arc<Self> {
        let state = State {
            injector: Injector::new(seed),
            uploads: HashMap::new(),
            lost: HashMap::new(),
            script: None,
            received: HashMap::new(),
            succeeded: HashMap::new(),
        };
        Arc::new(Self { server, network: Arc::default(), state: Arc::new(Mutex::new(state)) })
    }

    /// Sets the faults to inject from now on.
    pub fn set(&self, faults: Faults) {
        self.state().injector.faults = faults;
    }

    /// Shows each further request of this client to `script`.
    pub fn set_script(&self, script: Arc<impl Script + 'static>) {
        self.state().script = Some(script);
    }

    /// The conditions of this client's network.
    pub fn conditions(&self) -> MutexGuard<'_, Conditions> {
        lock(&self.network.conditions)
    }

    /// The server's quirks.
    pub fn quirks(&self) -> MutexGuard<'_, Quirks> {
        lock(&self.server.quirks)
    }

    /// Makes every GET that touches `bytes` of this version of an object miss it. HEAD still finds
    /// it.
    pub fn lose(&self, object: &ObjectMeta, bytes: Range<u64>) {
        self.state().lost.insert(object.e_tag.clone(), bytes);
    }

    /// The server's time.
    pub fn now(&self) -> SystemTime {
        self.server.now()
    }

    /// Sets the server's clock this many seconds ahead.
    pub fn set_skew_s(&self, seconds: i64) {
        *lock(&self.server.skew_s) = seconds;
    }

    /// Sets the age of an object in a [simulated](Self::simulated) bucket.
    pub fn set_age(&self, key: &Path, age: Duration) {
        self.server.set_age(key, age);
    }

    /// All keys. This is no request.
    pub async fn keys(&self) -> Vec<Path> {
        let listed = self.server.objects.list(None);
        listed.filter_map(async |meta| Some(meta.ok()?.location)).collect().await
    }

    /// How many requests of a kind have reached the server from this client.
    pub fn received(&self, op: Op) -> u64 {
        self.state().received.get(&op).copied().unwrap_or(0)
    }

    /// How many of those have succeeded.
    pub fn succeeded(&self, op: Op) -> u64 {
        self.state().succeeded.get(&op).copied().unwrap_or(0)
    }

    /// How many multipart uploads are neither completed nor aborted.
    pub fn open_uploads(&self) -> usize {
        self.state().uploads.len()
    }

    /// An error response of the server.
    pub fn refusal(&self, status: u16, code: &str) -> Error {
        let message = "on purpose".to_owned();
        let fault = ServerFault { status, code: code.to_owned(), message, date: Some(self.now()) };
        Error::Generic { store: "test bucket", source: Box::new(fault) }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Takes a request to the server, where `execute` runs unless the request is refused.
    pub(crate) fn send<T: Send + 'static, F: Future<Output = Result<T>> + Send>(
        &self,
        mut request: Request,
        execute: impl FnOnce(Self, Request) -> F + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let client = self.clone();
        let network = Arc::clone(&self.network);
        let op = request.op;
        let is_throttled = network.throttles(op);
        let serve = async move {
            *client.state().received.entry(op).or_default() += 1;
            let script = client.state().script.clone();
            if let Some(script) = &script {
                script.before(&mut request).await?;
            }
            if is_throttled {
                return Err(client.refusal(503, "SlowDown"));
            }
            client.inject_faults(&request).await?;
            let answer = execute(client.clone(), request).await?;
            *client.state().succeeded.entry(op).or_default() += 1;
            if let Some(script) = &script {
                script.after(op).await;
            }
            Ok(answer)
        };
        let serve = serve.boxed();
        async move { network.send(op, serve).await }.boxed()
    }

    async fn inject_faults(&self, request: &Request) -> Result<()> {
        if self.state().injector.faults.hangs {
            pending::<()>().await;
        }
        let (latency, refusal) = self.state().injector.receive(request.op);
        if !latency.is_zero() {
            tokio::time::sleep(latency).await;
        }
        let too_soon = || self.state().injector.is_too_soon(request);
        match refusal.or_else(|| too_soon().then_some((429, "TooManyRequests"))) {
            Some((status, code)) => Err(self.refusal(status, code)),
            None => Ok(()),
        }
    }
}

impl fmt::Display for TestBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("test bucket")
    }
}

impl fmt::Debug for TestBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
