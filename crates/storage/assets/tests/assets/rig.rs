//! Test fixtures: `Server`, a scriptable HTTP server, and `Rig`, an `Assets` on a temporary disk
//! store.

pub(crate) mod tls;

use std::{
    collections::HashMap,
    future::Future,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_assets::{
    AssetFetch, AssetKind, AssetUri, Assets, FetchError, FetchPolicy, FetchStatus, FoundAsset,
    OriginClient, Qualifiers, Resolver, Timeouts,
};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_lifecycle::TaskGroup;
use bbb_store::{CasExt as _, Instances, Stores, TreeCache, Trees};
use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

pub(crate) const LIMIT_BYTES: u64 = 4 << 20;

/// A received request. `head` is lowercased.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedRequest {
    pub(crate) path: String,
    head: String,
}

impl ReceivedRequest {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines().skip(1).filter_map(|line| line.split_once(':'));
        lines.find(|(own, _)| own == &name).map(|(_, value)| value.trim())
    }
}

type Served = Pin<Box<dyn Future<Output = ()> + Send>>;
type Serve = Arc<dyn Fn(TcpStream, ReceivedRequest) -> Served + Send + Sync>;

/// A server on loopback.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    requests: Arc<Mutex<Vec<ReceivedRequest>>>,
}

impl Server {
    /// Starts a server that reads one request per connection and passes it to `serve`.
    pub(crate) async fn new<F>(
        serve: impl Fn(TcpStream, ReceivedRequest) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serve: Serve = Arc::new(move |stream, request| Box::pin(serve(stream, request)));
        let requests: Arc<Mutex<Vec<ReceivedRequest>>> = Arc::default();
        let tasks = TaskGroup::new("server");
        let log = Arc::clone(&requests);
        let group = tasks.clone();
        tasks.spawn("accept", async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let serve = Arc::clone(&serve);
                let log = Arc::clone(&log);
                group.spawn("answer", async move {
                    let Some(request) = read_head(&mut stream).await else { return };
                    log.lock().unwrap().push(request.clone());
                    serve(stream, request).await;
                });
            }
        });
        Self { address, requests }
    }

    /// Starts a server that always sends the same raw response.
    pub(crate) async fn always(text: impl Into<Vec<u8>>) -> Self {
        let text: Bytes = text.into().into();
        Self::new(move |mut stream, _| {
            let text = text.clone();
            async move { send(&mut stream, &text).await }
        })
        .await
    }

    /// Starts a server that serves `files` by path, and 404 for other paths.
    pub(crate) async fn files(files: &[(&str, &[u8])]) -> Self {
        let files: HashMap<String, Vec<u8>> =
            files.iter().map(|(path, bytes)| ((*path).to_owned(), bytes.to_vec())).collect();
        Self::new(move |mut stream, request| {
            let response = match files.get(&request.path) {
                Some(bytes) => ok(bytes),
                None => b"HTTP/1.1 404 Not Found\r\ncontent-length: 4\r\n\r\nnone".to_vec(),
            };
            async move { send(&mut stream, &response).await }
        })
        .await
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    pub(crate) fn requests(&self) -> Vec<ReceivedRequest> {
        self.requests.lock().unwrap().clone()
    }
}

/// Starts a server that sends `banner` on connect and never reads.
pub(crate) async fn banner_server(banner: &'static [u8]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    TaskGroup::new("banner").spawn("accept", async move {
        let mut open_streams = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            send(&mut stream, banner).await;
            open_streams.push(stream);
        }
    });
    address
}

async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> Option<ReceivedRequest> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    let head = String::from_utf8(head).ok()?;
    let path = head.split(' ').nth(1)?.to_owned();
    Some(ReceivedRequest { path, head: head.to_ascii_lowercase() })
}

/// Writes `bytes`, ignoring a disconnected client.
pub(crate) async fn send(stream: &mut TcpStream, bytes: &[u8]) {
    let _ = stream.write_all(bytes).await;
}

pub(crate) fn ok(body: &[u8]) -> Vec<u8> {
    with_headers("200 OK", &[], body)
}

pub(crate) fn with_headers(status: &str, headers: &[(&str, &str)], body: &[u8]) -> Vec<u8> {
    let headers: String =
        headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let head = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n{headers}\r\n", body.len());
    [head.as_bytes(), body].concat()
}

pub(crate) fn redirect(to: &str) -> Vec<u8> {
    with_headers("302 Found", &[("Location", to)], b"<html>go there</html>")
}

/// An `Assets` with its own disk cache.
pub(crate) struct Rig {
    pub(crate) assets: Assets,
    pub(crate) stores: Stores,
    _tasks: TaskGroup,
    disk: Arc<Disk>,
    _folder: tempfile::TempDir,
}

impl Rig {
    /// A rig that may also fetch from the non-public destinations in `allow`.
    pub(crate) fn new(allow: &[&str]) -> Self {
        Self::with_resolver(allow, bbb_assets::system_lookup())
    }

    pub(crate) fn with_resolver(allow: &[&str], resolver: Resolver) -> Self {
        Self::trusting(allow, resolver, rustls::RootCertStore::empty(), |origins| origins)
    }

    pub(crate) fn trusting(
        allow: &[&str],
        resolver: Resolver,
        roots: rustls::RootCertStore,
        configure: impl FnOnce(OriginClient) -> OriginClient,
    ) -> Self {
        let provider = Arc::new(bbb_outbound::crypto::provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let origins = OriginClient::with(policy(allow), resolver, Arc::new(tls));
        Self::with_origins(configure(origins.with_timeouts(short_backoff())))
    }

    /// A rig that allows loopback and has short timeouts.
    pub(crate) fn with_short_timeouts() -> Self {
        let short = Duration::from_millis(300);
        let timeouts = Timeouts {
            response_headers: short,
            body_step: short,
            handshake: short,
            ..short_backoff()
        };
        let resolver = bbb_assets::system_lookup();
        let roots = rustls::RootCertStore::empty();
        let shorten =
            |origins: OriginClient| origins.with_timeouts(Timeouts { dns: short, ..timeouts });
        Self::trusting(&["127.0.0.1"], resolver, roots, shorten)
    }

    pub(crate) fn with_origins(origins: OriginClient) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("assets");
        let disk =
            Disk::open(DiskSettings::new(folder.path().join("store"), 64 << 20), &tasks).unwrap();
        let local = Arc::clone(&disk);
        let instances = Arc::new(Instances::new(move |name| {
            let cas = local.cas(name);
            let cache = Arc::new(TreeCache::new(1 << 20));
            let trees = Arc::new(Trees::new(name.clone(), Arc::clone(&cas), cache));
            Stores {
                cas,
                action_cache: local.action_cache(name),
                records: local.records(name),
                trees,
            }
        }));
        let stores = instances.get(&InstanceName::default());
        let assets = Assets::new(
            instances,
            Arc::clone(&disk),
            origins,
            None,
            LIMIT_BYTES,
            &TaskGroup::new("fetches"),
        );
        Self { assets, stores, _tasks: tasks, disk, _folder: folder }
    }

    pub(crate) async fn fetch(
        &self,
        uris: &[&str],
        pairs: &[(&str, &str)],
    ) -> Result<FoundAsset, FetchError> {
        self.find_or_fetch(fetch_request(uris, pairs)).await
    }

    pub(crate) async fn find_or_fetch(
        &self,
        request: AssetFetch,
    ) -> Result<FoundAsset, FetchError> {
        let now = SystemTime::now();
        match self.assets.find(&request, now).await? {
            Some(found) => Ok(found),
            None => self.assets.fetch(request, now).await,
        }
    }

    /// Runs a fetch that must fail with `FetchError::Upstream`, and returns its status and message.
    pub(crate) async fn failure(
        &self,
        uris: &[&str],
        pairs: &[(&str, &str)],
    ) -> (FetchStatus, String) {
        match self.fetch(uris, pairs).await {
            Err(FetchError::Upstream { status: failed, what, .. }) => (failed, what),
            other => panic!("fetched {uris:?}: {other:?}"),
        }
    }

    /// Reads an asset's content from the CAS.
    pub(crate) async fn bytes(&self, found: &FoundAsset) -> Bytes {
        self.stores.cas.get_bytes(found.content, LIMIT_BYTES).await.unwrap()
    }

    /// The scratch directory.
    pub(crate) fn scratch(&self) -> std::path::PathBuf {
        self.disk.scratch()
    }

    /// Waits until the store is empty. An interrupted fetch cleans up only when its blocking work
    /// ends.
    pub(crate) async fn assert_store_empties(&self) {
        let is_empty = || self.counts() == (0, 0, 0) && self.disk.stats().taken_bytes == 0;
        let emptied = async {
            while !is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let emptied = tokio::time::timeout(Duration::from_secs(20), emptied).await;
        assert!(emptied.is_ok(), "{:?} {:?}", self.counts(), self.disk.stats());
    }

    /// The numbers of blobs, records and scratch files.
    pub(crate) fn counts(&self) -> (u64, u64, usize) {
        let stats = self.disk.stats();
        let scratch = std::fs::read_dir(self.disk.scratch()).unwrap().count();
        (stats.blobs, stats.results, scratch)
    }
}

/// The public internet, and `allow`.
pub(crate) fn policy(allow: &[&str]) -> FetchPolicy {
    let allow = allow.iter().map(|pattern| pattern.parse().unwrap()).collect();
    FetchPolicy::new(allow, Vec::new(), Arc::new(|_: IpAddr| false))
}

/// The default timeouts with a minimal retry backoff.
fn short_backoff() -> Timeouts {
    Timeouts { first_backoff: Duration::from_millis(5), ..Timeouts::default() }
}

pub(crate) fn fetch_request(uris: &[&str], pairs: &[(&str, &str)]) -> AssetFetch {
    fetch_request_of(AssetKind::Blob, uris, pairs)
}

pub(crate) fn fetch_request_of(
    kind: AssetKind,
    uris: &[&str],
    pairs: &[(&str, &str)],
) -> AssetFetch {
    let uris: Vec<AssetUri> =
        uris.iter().map(|uri| AssetUri::parse("uris", uri).unwrap()).collect();
    let qualifiers = Qualifiers::parse(kind, &uris, pairs.iter().copied()).unwrap();
    AssetFetch {
        instance: InstanceName::default(),
        kind,
        function: Function::Sha256,
        uris,
        qualifiers,
        timeout: Some(Duration::from_secs(30)),
        oldest: None,
        writer: bbb_store::Provenance::default(),
    }
}

/// The value of `checksum.sri` for these bytes.
pub(crate) fn sri(bytes: &[u8]) -> String {
    format!("sha256-{}", STANDARD.encode(Digest::of(Function::Sha256, bytes).hash()))
}

/// A resolver that maps every name to `address`.
pub(crate) fn resolve_all_to(address: Ipv4Addr) -> Resolver {
    Arc::new(move |_, port| {
        Box::pin(async move { Ok(vec![SocketAddr::new(address.into(), port)]) })
    })
}
