//! Routing and refusal of plaintext clients, TLS clients and other nodes on one port.

use std::{
    collections::BTreeSet, convert::Infallible, io, net::SocketAddr, sync::Arc, time::Duration,
};

use axum::{body::Body, response::IntoResponse as _};
use bbb_access::{AccessRules, Gate};
use bbb_digest::{Digest, InstanceName};
use bbb_grpc::{Budgets, Services, Settings};
use bbb_lifecycle::TaskGroup;
use bbb_port::{Admission, ClientTls, Health, HealthState, Port, TlsFiles};
use bbb_reapi::{
    ToProto as _,
    proto::reapi::{
        FindMissingBlobsRequest, GetActionResultRequest, GetCapabilitiesRequest,
        action_cache_client::ActionCacheClient, capabilities_client::CapabilitiesClient,
        content_addressable_storage_client::ContentAddressableStorageClient,
    },
};
use http::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream, rustls::pki_types::ServerName};
use tonic::{
    Code, Status,
    server::NamedService,
    transport::{Channel, Endpoint},
};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tower::service_fn;

use crate::{
    certificates::{Authority, Leaf},
    support::{FUNCTION, MemoryStore, memory_stores, noise, requiring, settings},
};

/// The ALPN protocol of nodes.
const NODE: &[u8] = b"test-node/1";

const WINDOW_BYTES: u64 = 2 << 20;

/// A port with client and node services.
struct Rig {
    address: SocketAddr,
    health: Health,
    admission: Arc<Admission>,
    tasks: TaskGroup,
    folder: tempfile::TempDir,
    /// The reported errors of refused nodes.
    refusals: watch::Receiver<Vec<String>>,
    /// The CA for client connections.
    of_clients: Authority,
    /// The CA for node connections.
    of_nodes: Authority,
    /// The stores behind the three routers: for clients, for nodes, and for nodes under the path
    /// prefix `/near`.
    for_clients: Arc<MemoryStore>,
    for_nodes: Arc<MemoryStore>,
    local_cache: Arc<MemoryStore>,
}

#[derive(Clone, Copy, PartialEq)]
enum Tls {
    No,
    Yes,
    Mutual,
}

impl Rig {
    async fn start(tls: Tls) -> Self {
        Self::with(tls, settings(), AccessRules::open()).await
    }

    async fn with(tls: Tls, settings: Settings, rules: AccessRules) -> Self {
        let of_clients = Authority::new("clients");
        let of_nodes = Authority::new("nodes");
        let folder = tempfile::tempdir().unwrap();
        let budgets = Budgets::new(16 << 20, 16 << 20);
        let stores: [_; 3] = std::array::from_fn(|_| memory_stores());
        let [for_clients, for_nodes, local_cache] =
            [0, 1, 2].map(|stack: usize| Arc::clone(&stores[stack].1));
        let max = settings.max_blob_bytes;
        let nodes = Services::for_nodes(max, &budgets, Gate::for_nodes(for_nodes), None)
            .with_service(Echo)
            .with_services_under(
                "/near",
                Services::for_nodes_local(max, &budgets, Gate::for_nodes(local_cache)),
            );
        let (refused, refusals) = watch::channel(Vec::new());
        let mut port = Port::new(
            WINDOW_BYTES,
            Services::new(settings, &budgets, Gate::new(rules, for_clients)),
        )
        .with_nodes(nodes, of_nodes.server(&of_nodes.leaf(), NODE))
        .on_refused_node(move |_, error| {
            refused.send_modify(|all| all.push(error.to_string()));
        });
        if tls != Tls::No {
            let [cert, key, client_ca] = of_clients.leaf().write(folder.path(), &of_clients);
            let client_ca = (tls == Tls::Mutual).then_some(client_ca);
            let files = TlsFiles { cert, key, client_ca };
            port = port.with_client_tls(Arc::new(ClientTls::open(files).unwrap()));
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let tasks = TaskGroup::new("services");
        let health = port.health();
        let admission = port.with_max_operations(0).serve(listener, &tasks).admission;
        let [for_clients, for_nodes, local_cache] = stores.map(|(memory_stores, _)| {
            let mut memory_stores = memory_stores.lock().unwrap();
            Arc::clone(memory_stores.entry(InstanceName::default()).or_default())
        });
        Self {
            address,
            health,
            admission,
            tasks,
            folder,
            refusals,
            of_clients,
            of_nodes,
            for_clients,
            for_nodes,
            local_cache,
        }
    }

    async fn plain(&self) -> Channel {
        let endpoint = Endpoint::new(format!("http://{}", self.address)).unwrap();
        endpoint.connect().await.unwrap()
    }

    async fn tcp(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    async fn tls(
        &self,
        trust: &Authority,
        leaf: Option<&Leaf>,
        protocols: &[&[u8]],
    ) -> io::Result<TlsStream<TcpStream>> {
        let connector = TlsConnector::from(trust.client(leaf, protocols));
        let name = ServerName::try_from("localhost").unwrap();
        connector.connect(name, self.tcp().await).await
    }

    /// A client under TLS.
    async fn client(&self, leaf: Option<&Leaf>) -> Result<Channel, Box<dyn std::error::Error>> {
        channel(self.tls(&self.of_clients, leaf, &[b"h2"]).await?).await
    }

    /// Connects as a node, presenting `leaf`.
    async fn node(&self, leaf: Option<&Leaf>) -> Result<Channel, Box<dyn std::error::Error>> {
        channel(self.tls(&self.of_nodes, leaf, &[NODE]).await?).await
    }
}

/// gRPC over this connection alone.
async fn channel<I>(io: I) -> Result<Channel, Box<dyn std::error::Error>>
where
    I: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let mut io = Some(TokioIo::new(io));
    let connect = move |_: Uri| {
        let io = io.take().ok_or(io::Error::from(io::ErrorKind::NotConnected));
        async move { io }
    };
    Ok(Endpoint::from_static("http://node").connect_with_connector(service_fn(connect)).await?)
}

/// A service for nodes. It fails every call with `ALREADY_EXISTS` and the caller's address, which
/// proves that the call has arrived.
#[derive(Clone)]
struct Echo;

impl NamedService for Echo {
    const NAME: &'static str = "test.Node";
}

impl tower::Service<Request<tonic::body::Body>> for Echo {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = std::future::Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(
        &mut self,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Result<(), Infallible>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<tonic::body::Body>) -> Self::Future {
        let client = bbb_port::client::of(request.headers(), request.extensions());
        let from = client.address.unwrap().to_string();
        let status = Status::already_exists(from);
        std::future::ready(Ok(status.into_http::<Body>().into_response()))
    }
}

/// Calls `path` and returns the status.
async fn called<S>(service: S, path: &'static str) -> Status
where
    S: tonic::client::GrpcService<tonic::body::Body>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>> + std::fmt::Debug,
    S::ResponseBody: http_body::Body<Data = bytes::Bytes> + Send + 'static,
    <S::ResponseBody as http_body::Body>::Error:
        Into<Box<dyn std::error::Error + Send + Sync>> + Send,
{
    let mut client = tonic::client::Grpc::new(service);
    client.ready().await.unwrap();
    let codec =
        tonic_prost::ProstCodec::<GetCapabilitiesRequest, GetCapabilitiesRequest>::default();
    let request = tonic::Request::new(GetCapabilitiesRequest::default());
    let answer = client.unary(request, http::uri::PathAndQuery::from_static(path), codec).await;
    answer.map_or_else(|status| status, |_| Status::ok(""))
}

async fn has(channel: Channel, origin: &'static str, digest: Digest) -> bool {
    let origin = Uri::from_static(origin);
    let mut client = ContentAddressableStorageClient::with_origin(channel, origin);
    let blob_digests = vec![digest.to_proto()];
    let request = FindMissingBlobsRequest { blob_digests, ..Default::default() };
    client.find_missing_blobs(request).await.unwrap().into_inner().missing_blob_digests.is_empty()
}

/// Sends an HTTP/1 GET and returns the response.
async fn page<I>(mut io: I, path: &str) -> String
where
    I: AsyncRead + AsyncWrite + Unpin,
{
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    io.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    let _ = timeout(Duration::from_secs(20), io.read_to_end(&mut answer)).await.expect("an end");
    String::from_utf8_lossy(&answer).into_owned()
}

async fn capabilities(channel: Channel) -> Result<(), Status> {
    let mut client = CapabilitiesClient::new(channel);
    client.get_capabilities(GetCapabilitiesRequest::default()).await.map(|_| ())
}

#[tokio::test]
async fn clients_and_nodes_get_separate_services() {
    for tls in [Tls::No, Tls::Yes, Tls::Mutual] {
        let rig = Rig::start(tls).await;
        let of_client = rig.of_clients.leaf();
        let client = match tls {
            Tls::No => rig.plain().await,
            Tls::Yes => rig.client(None).await.unwrap(),
            Tls::Mutual => rig.client(Some(&of_client)).await.unwrap(),
        };
        let node = rig.node(Some(&rig.of_nodes.leaf())).await.unwrap();
        let client_blob = rig.for_clients.add("long");
        let node_blob = rig.for_nodes.add("short");
        let local_blob = rig.local_cache.add("near");
        for (channel, origin, found) in [
            (&client, "http://node", client_blob),
            (&node, "http://node", node_blob),
            (&node, "http://node/near", local_blob),
        ] {
            for digest in [client_blob, node_blob, local_blob] {
                assert_eq!(has(channel.clone(), origin, digest).await, digest == found, "{origin}");
            }
        }
        // Neither side can reach the other's services.
        for path in [
            "/test.Node/Any",
            "/near/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs",
        ] {
            assert_eq!(called(client.clone(), path).await.code(), Code::Unimplemented, "{path}");
        }
        for path in [
            "/build.bazel.remote.execution.v2.Capabilities/GetCapabilities",
            "/grpc.health.v1.Health/Check",
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
            "/build.bazel.remote.asset.v1.Fetch/FetchBlob",
            "/near/build.bazel.remote.execution.v2.ActionCache/GetActionResult",
            "/near/test.Node/Any",
        ] {
            assert_eq!(called(node.clone(), path).await.code(), Code::Unimplemented, "{path}");
        }
        capabilities(client).await.unwrap();
        let response = called(node.clone(), "/test.Node/Any").await;
        assert_eq!(response.code(), Code::AlreadyExists);
        assert_eq!(response.message(), "127.0.0.1");
        let action_digest = Some(local_blob.to_proto());
        let request = GetActionResultRequest { action_digest, ..Default::default() };
        let result = ActionCacheClient::new(node).get_action_result(request).await;
        assert_eq!(result.unwrap_err().code(), Code::NotFound);
        assert_eq!(rig.tasks.shut_down(Duration::from_secs(10)).await, 0);
    }
}

#[tokio::test]
async fn nodes_need_no_required_header() {
    let access = requiring("x-key=secret");
    let rig = Rig::with(Tls::No, Settings { client_results: false, ..settings() }, access).await;
    assert_eq!(capabilities(rig.plain().await).await.unwrap_err().code(), Code::Unauthenticated);
    let node = rig.node(Some(&rig.of_nodes.leaf())).await.unwrap();
    assert!(!has(node, "http://node/near", Digest::of(FUNCTION, b"x")).await);
}

#[tokio::test]
async fn node_connections_require_a_cluster_certificate() {
    for tls in [Tls::No, Tls::Mutual] {
        let mut rig = Rig::start(tls).await;
        let foreign = Authority::new("foreign").leaf();
        // A different CA with the same name is refused too.
        let forged = Authority::new("nodes").leaf();
        let of_client = rig.of_clients.leaf();
        for leaf in [None, Some(&foreign), Some(&forged), Some(&of_client)] {
            let refused = match rig.node(leaf).await {
                Ok(channel) => {
                    called(channel, "/test.Node/Any").await.code() != Code::AlreadyExists
                }
                Err(_) => true,
            };
            assert!(refused);
        }
        let errors = rig.refusals.wait_for(|errors| errors.len() == 4).await.unwrap().clone();
        let sorted: BTreeSet<_> = errors.iter().map(String::as_str).collect();
        // `foreign` and `of_client` cause the same error: an unknown issuer.
        assert_eq!(sorted.len(), 3, "{errors:?}");
        assert!(sorted.contains("peer sent no certificates"), "{errors:?}");
        assert!(rig.node(Some(&rig.of_nodes.leaf())).await.is_ok());
    }
}

#[tokio::test]
async fn mutual_tls_rejects_clients_without_a_certificate() {
    let rig = Rig::start(Tls::Mutual).await;
    let foreign = Authority::new("foreign").leaf();
    let of_node = rig.of_nodes.leaf();
    for leaf in [None, Some(&foreign), Some(&of_node)] {
        let refused = match rig.client(leaf).await {
            Ok(channel) => capabilities(channel).await.is_err(),
            Err(_) => true,
        };
        assert!(refused);
    }
    capabilities(rig.client(Some(&rig.of_clients.leaf())).await.unwrap()).await.unwrap();
}

#[tokio::test]
async fn browsers_share_the_port_under_tls() {
    let rig = Rig::start(Tls::Yes).await;
    for protocols in [&[b"http/1.1".as_slice()][..], &[]] {
        let io = rig.tls(&rig.of_clients, None, protocols).await.unwrap();
        assert!(page(io, "/healthz").await.starts_with("HTTP/1.1 200"));
    }
    let both = rig.tls(&rig.of_clients, None, &[b"http/1.1", b"h2"]).await.unwrap();
    assert_eq!(both.get_ref().1.alpn_protocol(), Some(b"h2".as_slice()));
    assert!(rig.tls(&rig.of_clients, None, &[b"spdy/3"]).await.is_err());
    assert!(rig.folder.path().exists());
}

#[tokio::test]
async fn plaintext_gets_an_error_that_says_to_use_tls() {
    let rig = Rig::start(Tls::Yes).await;
    let response = page(rig.tcp().await, "/healthz").await;
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("use grpcs://"),
        "{response}"
    );
    let refused = capabilities(rig.plain().await).await.unwrap_err();
    assert!(refused.message().contains("use grpcs://"), "{refused}");
}

#[tokio::test]
async fn tls_is_refused_when_not_configured() {
    let rig = Rig::start(Tls::No).await;
    let refused = rig.tls(&rig.of_clients, None, &[b"h2"]).await.unwrap_err().to_string();
    assert!(refused.contains("HandshakeFailure"), "{refused}");
    capabilities(rig.plain().await).await.unwrap();
}

#[tokio::test]
async fn closes_connections_that_send_garbage() {
    for tls in [Tls::No, Tls::Yes] {
        let rig = Rig::start(tls).await;
        // 0x16 starts a TLS handshake record; its version and length follow.
        let hello = [b"\x16\x03\x01\x40\x00".as_slice(), &noise(16_384)].concat();
        for bytes in [
            b"\0\0\0\0\r\n\r\n".as_slice(),
            b"\x16\x03\x01\x00\x00",
            &hello,
            b"\x16\xff\xff\xff\xff",
        ] {
            let mut stream = rig.tcp().await;
            stream.write_all(bytes).await.unwrap();
            let mut answer = Vec::new();
            let end = timeout(Duration::from_secs(20), stream.read_to_end(&mut answer));
            let _ = end.await.expect("an end");
            assert!(answer.len() < 200, "{answer:?}");
        }
        assert!(rig.node(Some(&rig.of_nodes.leaf())).await.is_ok());
    }
}

#[tokio::test]
async fn silent_connections_take_no_slot_and_are_closed() {
    // Room for 16 connections.
    let rig = Rig::start(Tls::Yes).await;
    let mut slow = Vec::new();
    for bytes in
        [b"".as_slice(), b"P", b"PRI * HTTP/2.0\r\n", b"\x16", b"\x16\x03\x01\x02\x00\x01\x00"]
    {
        for _ in 0..20 {
            let mut stream = rig.tcp().await;
            stream.write_all(bytes).await.unwrap();
            slow.push(stream);
        }
    }
    // These complete the TLS handshake and then stay silent.
    for _ in 0..20 {
        let tls = rig.tls(&rig.of_clients, None, &[b"h2"]).await.unwrap();
        slow.push(tls.into_inner().0);
    }
    let served = async {
        capabilities(rig.client(None).await.unwrap()).await.unwrap();
        rig.node(Some(&rig.of_nodes.leaf())).await.unwrap();
    };
    // If those had slots, the port would refuse these before it closes any of them.
    timeout(Duration::from_secs(30), served).await.expect("nobody waits for them");
    let ends = slow.into_iter().map(|mut stream| async move {
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest).await;
    });
    let ends = futures::future::join_all(ends);
    timeout(Duration::from_secs(30), ends).await.expect("they are hung up on");
}

#[tokio::test]
async fn refuses_clients_past_the_limit_of_busy_connections_but_admits_nodes() {
    let rig = Rig::start(Tls::No).await;
    let mut clients = Vec::new();
    for _ in 0..18 {
        let mut client = HealthClient::new(rig.plain().await);
        clients.push((client.watch(HealthCheckRequest::default()).await.unwrap(), client));
    }
    let refused = capabilities(rig.plain().await).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(refused.message().contains("18 busy connections: raise its --memory"), "{refused}");
    assert!(rig.admission.busy_connections.used() >= 18);
    assert_eq!(http_status(&rig, "/healthz").await, "200");
    HealthClient::new(rig.plain().await).check(HealthCheckRequest::default()).await.unwrap();
    let node = rig.node(Some(&rig.of_nodes.leaf())).await.unwrap();
    assert_eq!(called(node, "/test.Node/Any").await.code(), Code::AlreadyExists);
}

async fn http_status(rig: &Rig, path: &str) -> String {
    let mut stream = rig.tcp().await;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response.split(' ').nth(1).unwrap().to_owned()
}

#[tokio::test]
async fn refuses_operations_past_their_limit_but_serves_other_calls() {
    let rig = Rig::start(Tls::No).await;
    let refused =
        called(rig.plain().await, "/build.bazel.remote.execution.v2.Execution/Execute").await;
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(refused.message().contains("limit of 0 waiting actions"), "{refused}");
    capabilities(rig.plain().await).await.unwrap();
}

#[tokio::test]
async fn an_unfit_node_sends_clients_away_but_serves_nodes_and_health_checks() {
    let rig = Rig::start(Tls::No).await;
    let mut open = HealthClient::new(rig.plain().await)
        .watch(HealthCheckRequest::default())
        .await
        .unwrap()
        .into_inner();
    rig.health.set(HealthState::Unfit);
    assert_eq!(http_status(&rig, "/healthz").await, "503");
    let interrupted = loop {
        match open.message().await {
            Ok(state) => assert!(state.is_some()),
            Err(status) => break status,
        }
    };
    for status in [interrupted, capabilities(rig.plain().await).await.unwrap_err()] {
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().contains("stepped aside"), "{status}");
    }
    // This rig has neither page, so a request that is served gets 404.
    assert_eq!(http_status(&rig, "/cas/any").await, "503");
    assert_eq!(http_status(&rig, "/metrics").await, "404");
    let node = rig.node(Some(&rig.of_nodes.leaf())).await.unwrap();
    assert_eq!(called(node, "/test.Node/Any").await.code(), Code::AlreadyExists);

    rig.health.set(HealthState::Ok);
    capabilities(rig.plain().await).await.unwrap();
}
