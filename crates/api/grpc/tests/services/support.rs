//! A server over stores in memory, and clients of it.
//!
//! A *spool* is a scratch file that takes the data of a slow call, so that the call holds no memory
//! meanwhile.

use std::{
    collections::HashMap,
    fmt, io,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bbb_access::{AccessRules, Gate};
use bbb_digest::{Digest, Function, Hasher, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_dyn_async::dyn_async;
use bbb_grpc::execution::{Execution, ExecutionSettings};
use bbb_grpc::{Budgets, Services, Settings};
use bbb_lifecycle::TaskGroup;
use bbb_port::Port;
use bbb_scheduler::{Scheduler, core::Limits};
use bbb_store::{
    ActionCache, ActionResult, Blob, Cas, Complete, Content, Encoding, Error, Instances,
    ReadOptions, Result, Source, SourceContent, Stores, TreeCache, Trees, zstd,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use tempfile::TempDir;
use tokio::{net::TcpListener, time::timeout};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

pub(crate) const FUNCTION: Function = Function::Sha256;

/// Blobs in memory; can be set to fail, and to return whole blobs as zstd.
#[derive(Default)]
pub(crate) struct MemoryStore {
    pub(crate) blobs: Mutex<HashMap<Digest, Bytes>>,
    results: Mutex<HashMap<Digest, Arc<ActionResult>>>,
    pub(crate) broken: AtomicBool,
    pub(crate) as_zstd: AtomicBool,
    /// How long each `put` takes.
    pub(crate) put_latency: Mutex<Option<Duration>>,
    /// The offset of each `get` so far.
    pub(crate) read_offsets: Mutex<Vec<u64>>,
}

impl MemoryStore {
    fn check(&self) -> Result<()> {
        if self.broken.load(Ordering::Relaxed) {
            Err(Error::unavailable("reading", io::Error::other("told to fail")))
        } else {
            Ok(())
        }
    }

    pub(crate) fn add(&self, data: impl Into<Bytes>) -> Digest {
        let data = data.into();
        let digest = Digest::of(FUNCTION, &data);
        self.blobs.lock().unwrap().insert(digest, data);
        digest
    }

    pub(crate) fn has(&self, digest: Digest) -> bool {
        self.blobs.lock().unwrap().contains_key(&digest)
    }
}

#[dyn_async]
impl Cas for MemoryStore {
    async fn get(&self, digest: Digest, range: ReadOptions) -> Result<Blob> {
        self.check()?;
        self.read_offsets.lock().unwrap().push(range.offset);
        let found = self.blobs.lock().unwrap().get(&digest).cloned();
        let data = match found {
            Some(data) => data,
            None if digest == Digest::empty(digest.function()) => Bytes::new(),
            None => return Err(Error::Missing(digest)),
        };
        let size_bytes = data.len() as u64;
        if range.is_all() && self.as_zstd.load(Ordering::Relaxed) {
            let content = Content::Bytes(zstd::encode_bytes(&data).unwrap());
            return Ok(Blob { size_bytes, encoding: Encoding::Zstd, content });
        }
        let part = range.within(size_bytes);
        let content = Content::Bytes(data.slice(part.start as usize..part.end as usize));
        Ok(Blob { size_bytes, encoding: Encoding::Identity, content })
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.check()?;
        let latency = *self.put_latency.lock().unwrap();
        if let Some(latency) = latency {
            tokio::time::sleep(latency).await;
        }
        let stream = match source.content {
            SourceContent::Bytes(bytes) => stream::once(async { Ok(bytes) }).boxed(),
            SourceContent::Stream(stream) => stream,
            SourceContent::File(_) => unreachable!("services have no files"),
        };
        let mut stream = match source.encoding {
            Encoding::Identity => stream,
            Encoding::Zstd => {
                zstd::decode(stream, |error| io::Error::new(io::ErrorKind::InvalidData, error))
            }
        };
        let mut hasher = Hasher::new(digest.function(), digest.size_bytes());
        let mut data = Vec::new();
        while let Some(piece) = stream.try_next().await.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => Error::Unreadable { digest, what: error.to_string() },
            _ => Error::Interrupted { digest, source: error },
        })? {
            hasher.update(&piece);
            data.extend_from_slice(&piece);
        }
        let found = hasher.finish();
        if found != digest {
            return Err(Error::Mismatch { expected: digest, found: found.to_string() });
        }
        self.blobs.lock().unwrap().insert(digest, data.into());
        Ok(())
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.check()?;
        let blobs = self.blobs.lock().unwrap();
        let mut missing: Vec<_> = digests
            .iter()
            .copied()
            .filter(|digest| !digest.is_empty() && !blobs.contains_key(digest))
            .collect();
        missing.sort();
        missing.dedup();
        Ok(missing)
    }
}

#[dyn_async]
impl ActionCache for MemoryStore {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        self.check()?;
        Ok(self.results.lock().unwrap().get(&action).cloned())
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        self.check()?;
        self.results.lock().unwrap().insert(action, Arc::new(result));
        Ok(())
    }
}

impl fmt::Display for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory")
    }
}

impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory")
    }
}

/// A server that listens.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    pub(crate) channel: Channel,
    pub(crate) tasks: TaskGroup,
    instances: MemoryStores,
    _spools: Option<TempDir>,
}

pub(crate) fn settings() -> Settings {
    Settings {
        client_results: true,
        exec_enabled: true,
        tracker: Default::default(),
        max_blob_bytes: 1 << 30,
    }
}

/// A test server's memory budgets, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct MemoryLimits {
    /// For requests and their replies.
    pub(crate) requests: u64,
    /// For unfinished `ByteStream` uploads.
    pub(crate) uploads: u64,
    /// For the HTTP/2 flow-control windows of all connections.
    pub(crate) windows: u64,
}

impl Default for MemoryLimits {
    fn default() -> Self {
        Self { requests: 64 << 20, uploads: 32 << 20, windows: 32 << 20 }
    }
}

/// The in-memory store of each instance.
pub(crate) type MemoryStores = Arc<Mutex<HashMap<InstanceName, Arc<MemoryStore>>>>;

/// Instances that store in memory.
pub(crate) fn memory_stores() -> (MemoryStores, Arc<Instances>) {
    let memory_stores = MemoryStores::default();
    let trees = Arc::new(TreeCache::new(1 << 20));
    let of = Arc::clone(&memory_stores);
    let instances = Instances::new(move |name| {
        let memory = Arc::clone(of.lock().unwrap().entry(name.clone()).or_default());
        let cas: Arc<dyn Cas> = Arc::clone(&memory) as Arc<dyn Cas>;
        let trees = Arc::new(Trees::new(name.clone(), Arc::clone(&cas), Arc::clone(&trees)));
        let complete = Complete::new(memory, Arc::clone(&cas), Arc::clone(&trees));
        Stores {
            cas,
            action_cache: Arc::new(complete),
            records: Arc::new(bbb_store::conformance::MemoryRecords::default()),
            trees,
        }
    });
    (memory_stores, Arc::new(instances))
}

/// A gate that lets every client write.
pub(crate) fn open_gate(instances: Arc<Instances>) -> Gate {
    Gate::new(AccessRules::open(), instances)
}

/// The services without a socket, for tests with paused time, and the store of the unnamed
/// instance.
pub(crate) fn in_process(request_bytes: u64) -> (axum::Router, Arc<MemoryStore>) {
    let (memory_stores, instances) = memory_stores();
    let memory =
        Arc::clone(memory_stores.lock().unwrap().entry(InstanceName::default()).or_default());
    let tasks = TaskGroup::new("services");
    let timeout = Duration::from_secs(60);
    let gate = open_gate(instances);
    let execution = Execution::new(
        gate.clone(),
        Scheduler::start(&tasks, Limits::default()),
        ExecutionSettings { action_timeout: timeout, max_action_timeout: timeout, enabled: false },
    );
    let services = Services::new(settings(), &Budgets::new(request_bytes, 1 << 20), gate);
    (services.with_service(execution.into_server()).into_router(tasks.stop()), memory)
}

impl Server {
    pub(crate) async fn start() -> Self {
        Self::with(settings()).await
    }

    pub(crate) async fn with(settings: Settings) -> Self {
        Self::with_rules(settings, AccessRules::open()).await
    }

    pub(crate) async fn with_rules(settings: Settings, rules: AccessRules) -> Self {
        Self::open(MemoryLimits::default(), settings, rules, Some(tempfile::tempdir().unwrap()))
            .await
    }

    /// A server without spools, as with a failing disk: its calls wait for memory.
    pub(crate) async fn without_spools(limits: MemoryLimits, settings: Settings) -> Self {
        Self::open(limits, settings, AccessRules::open(), None).await
    }

    async fn open(
        limits: MemoryLimits,
        settings: Settings,
        rules: AccessRules,
        spools: Option<TempDir>,
    ) -> Self {
        let (memory_stores, instances) = memory_stores();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let tasks = TaskGroup::new("services");
        let mut budgets =
            Budgets::new(limits.requests, limits.uploads).with_compressed_blobs(16 << 20);
        if let Some(folder) = &spools {
            let disk = Disk::open(DiskSettings::new(folder.path(), 1 << 30), &tasks).unwrap();
            budgets = budgets.with_spools(disk);
        }
        let services = Services::new(settings, &budgets, Gate::new(rules, instances));
        Port::new(limits.windows, services).serve(listener, &tasks);
        let channel = Endpoint::new(format!("http://{address}")).unwrap();
        let channel = channel.timeout(Duration::from_secs(30)).connect().await.unwrap();
        Self { address, channel, tasks, instances: memory_stores, _spools: spools }
    }

    /// The in-memory store of the instance without a name.
    pub(crate) fn memory(&self) -> Arc<MemoryStore> {
        self.instance("")
    }

    pub(crate) fn instance(&self, name: &str) -> Arc<MemoryStore> {
        let name: InstanceName = name.parse().unwrap();
        Arc::clone(self.instances.lock().unwrap().entry(name).or_default())
    }
}

/// Deterministic pseudo-random bytes.
pub(crate) fn noise(len: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let byte = |_| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    };
    (0..len).map(byte).collect()
}

/// Runs more concurrent calls than fit into memory, retrying those that are refused. Guards against
/// a deadlock in which waiting calls fill the connection's window and starve the calls that hold
/// memory.
pub(crate) async fn all_succeed_eventually<F: Future<Output = std::result::Result<(), Status>>>(
    calls: impl Iterator<Item = impl Fn() -> F>,
) {
    let calls = calls.map(|call| async move {
        while let Err(status) = call().await {
            assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        }
    });
    timeout(Duration::from_secs(8), join_all(calls)).await.unwrap();
}

/// Rules that admit only clients with this header.
pub(crate) fn requiring(header: &str) -> AccessRules {
    AccessRules { writers: vec![header.parse().unwrap()], ..Default::default() }
}
