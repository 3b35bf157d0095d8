//! Behaviour common to all services: capabilities, health, headers, pages and malformed bodies.
//!
//! In gRPC's health protocol, the status 1 is `SERVING` and 2 is `NOT_SERVING`.

use std::time::Duration;

use bbb_grpc::Settings;
use bbb_reapi::{
    ToProto as _,
    proto::reapi::{
        FindMissingBlobsRequest, GetCapabilitiesRequest, capabilities_client::CapabilitiesClient,
        content_addressable_storage_client::ContentAddressableStorageClient,
    },
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tonic::{Code, Request};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use crate::support::{FUNCTION, MemoryLimits, Server, all_succeed_eventually, requiring, settings};

#[tokio::test]
async fn capabilities_reflect_the_settings() {
    let server = Server::with(Settings { client_results: false, ..settings() }).await;
    let mut client = CapabilitiesClient::new(server.channel.clone());
    let request = GetCapabilitiesRequest { instance_name: "any/name".into() };
    let all = client.get_capabilities(request).await.unwrap().into_inner();
    let low = all.low_api_version.unwrap();
    assert_eq!((low.major, low.minor), (2, 0));
    let cache = all.cache_capabilities.unwrap();
    assert_eq!(cache.digest_functions.len(), 7);
    assert!(!cache.action_cache_update_capabilities.unwrap().update_enabled);
    assert_eq!(cache.max_cas_blob_size_bytes, 1 << 30);
    assert!(all.execution_capabilities.unwrap().exec_enabled);
    let bad = GetCapabilitiesRequest { instance_name: "a/../b".into() };
    assert_eq!(client.get_capabilities(bad).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn reports_health_per_service() {
    let server = Server::start().await;
    let mut client = HealthClient::new(server.channel.clone());
    for service in ["", bbb_grpc::cas::NAME, bbb_grpc::bytestream::NAME] {
        let request = HealthCheckRequest { service: service.into() };
        let status = client.check(request).await.unwrap().into_inner().status;
        assert_eq!(status, 1, "{service}");
    }
    let unknown = HealthCheckRequest { service: "unknown".into() };
    assert_eq!(client.check(unknown).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn reflection_lists_the_services_without_the_required_header() {
    let access = requiring("x-key=secret");
    let server = Server::with_rules(settings(), access).await;
    let mut client = ServerReflectionClient::new(server.channel.clone());
    let list = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let answers = client.server_reflection_info(futures::stream::iter([list])).await.unwrap();
    let answer = answers.into_inner().message().await.unwrap().unwrap();
    let Some(MessageResponse::ListServicesResponse(list)) = answer.message_response else {
        panic!("no list: {answer:?}");
    };
    assert!(list.service.iter().any(|service| service.name == bbb_grpc::cas::NAME));
}

/// What the server answers to some bytes, up to its end or a second's silence.
async fn raw(server: &Server, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(request).await.unwrap();
    let mut answer = Vec::new();
    let _ = timeout(Duration::from_secs(10), stream.read_to_end(&mut answer)).await;
    String::from_utf8_lossy(&answer).into_owned()
}

async fn page(server: &Server, path: &str, headers: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{headers}\r\n");
    raw(server, request.as_bytes()).await
}

#[tokio::test]
async fn browsers_share_the_port() {
    let server = Server::start().await;
    assert!(page(&server, "/healthz", "").await.starts_with("HTTP/1.1 200"));
    assert!(page(&server, "/nowhere", "").await.starts_with("HTTP/1.1 404"));
    let method = format!("/{}/FindMissingBlobs", bbb_grpc::cas::NAME);
    assert!(page(&server, &method, "").await.starts_with("HTTP/1.1 405"));
}

#[tokio::test]
async fn the_required_header_is_required_except_for_health() {
    let access = requiring("x-key=secret");
    let server = Server::with_rules(settings(), access).await;
    let mut client = CapabilitiesClient::new(server.channel.clone());
    let refused = client.get_capabilities(GetCapabilitiesRequest::default()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    assert!(refused.message().contains("--remote_header=x-key="), "{refused}");
    assert!(!refused.message().contains("secret"));
    for (value, passes) in [("secret", true), ("secre", false), ("Secret", false)] {
        let mut request = Request::new(GetCapabilitiesRequest::default());
        request.metadata_mut().insert("x-key", value.parse().unwrap());
        assert_eq!(client.get_capabilities(request).await.is_ok(), passes, "{value}");
    }
    assert!(page(&server, "/healthz", "").await.starts_with("HTTP/1.1 200"));
    let mut health = HealthClient::new(server.channel.clone());
    assert_eq!(health.check(HealthCheckRequest::default()).await.unwrap().into_inner().status, 1);
    for path in ["/other", "/healthz/other"] {
        assert!(page(&server, path, "").await.starts_with("HTTP/1.1 401"));
        assert!(page(&server, path, "x-key: secret\r\n").await.starts_with("HTTP/1.1 404"));
    }
}

#[tokio::test]
async fn unknown_methods_are_unimplemented() {
    let server = Server::start().await;
    let mut client = tonic::client::Grpc::new(server.channel.clone());
    for path in ["/no.such.Service/Method", "/google.bytestream.ByteStream/Append"] {
        client.ready().await.unwrap();
        let codec =
            tonic_prost::ProstCodec::<GetCapabilitiesRequest, GetCapabilitiesRequest>::default();
        let request = Request::new(GetCapabilitiesRequest::default());
        let path = http::uri::PathAndQuery::from_static(path);
        let refused = client.unary(request, path, codec).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unimplemented);
    }
}

#[tokio::test]
async fn memory_is_shared_and_released() {
    // Less memory than one request needs: the calls run one after another.
    let server = Server::without_spools(
        MemoryLimits { requests: 100 << 10, ..MemoryLimits::default() },
        settings(),
    )
    .await;
    let digests: Vec<_> = (0..3000u32)
        .map(|i| bbb_digest::Digest::of(FUNCTION, &i.to_be_bytes()).to_proto())
        .collect();
    let call = || async {
        let mut client = ContentAddressableStorageClient::new(server.channel.clone());
        let request =
            FindMissingBlobsRequest { blob_digests: digests.clone(), ..Default::default() };
        let answer = client.find_missing_blobs(request).await?.into_inner();
        assert_eq!(answer.missing_blob_digests.len(), 3000);
        Ok(())
    };
    all_succeed_eventually(std::iter::repeat_n(call, 16)).await;
}

/// The window of its connection that the server announces to a client, in bytes.
async fn announced_window(stream: &mut TcpStream) -> u64 {
    const SETTINGS: u8 = 4;
    const WINDOW_UPDATE: u8 = 8;
    const DEFAULT_WINDOW_BYTES: u64 = 65_535;
    let settings = [0, 0, 0, SETTINGS, 0, 0, 0, 0, 0];
    let hello = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), &settings].concat();
    stream.write_all(&hello).await.unwrap();
    // The smallest window needs no update. After three round trips of SETTINGS, none will come.
    let mut acknowledged = 0;
    while acknowledged < 3 {
        // An HTTP/2 frame header: length (3 bytes), type, flags (1 is ACK), stream (4 bytes; 0 is
        // the connection).
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        stream.read_exact(&mut payload).await.unwrap();
        if head[3] == WINDOW_UPDATE && head[5..] == [0; 4] {
            let more = u32::from_be_bytes(payload.try_into().unwrap());
            return DEFAULT_WINDOW_BYTES + u64::from(more);
        }
        if head[3..5] == [SETTINGS, 1] {
            acknowledged += 1;
            stream.write_all(&settings).await.unwrap();
        }
    }
    DEFAULT_WINDOW_BYTES
}

#[tokio::test]
async fn flow_control_windows_are_bounded_across_connections() {
    const WINDOW_BYTES: u64 = 2 << 20;
    let server = Server::without_spools(
        MemoryLimits { windows: WINDOW_BYTES, ..MemoryLimits::default() },
        settings(),
    )
    .await;
    let mut open = Vec::new();
    let mut sum = 0;
    let mut health = HealthClient::new(server.channel.clone());
    let _busy = health.watch(HealthCheckRequest::default()).await.unwrap();
    let mut waiting = loop {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        // The port has 24 slots for connections, and the server's own channel occupies one.
        if open.len() == 23 {
            break stream;
        }
        let window = announced_window(&mut stream).await;
        sum += window;
        open.push(stream);
    };
    assert!(sum <= WINDOW_BYTES, "{sum}");
    assert!(sum > WINDOW_BYTES / 2, "{sum}: what there is gets used");
    // A connection past the limit takes the slot of an idle one.
    timeout(Duration::from_secs(30), announced_window(&mut waiting)).await.unwrap();
    let ends =
        open.iter_mut().map(|idle| Box::pin(async { idle.read_to_end(&mut Vec::new()).await }));
    let closed = timeout(Duration::from_secs(30), futures::future::select_all(ends)).await;
    assert!(closed.is_ok(), "an idle connection is closed");
}

#[tokio::test]
async fn health_watch_reports_the_stop_and_ends_with_unavailable() {
    let server = Server::start().await;
    let mut client = HealthClient::new(server.channel.clone());
    let mut states = client.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(states.message().await.unwrap().unwrap().status, 1);
    assert_eq!(server.tasks.shut_down(Duration::from_secs(30)).await, 0);
    assert_eq!(states.message().await.unwrap().unwrap().status, 2);
    assert_eq!(states.message().await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn closes_the_port_at_shutdown() {
    let server = Server::start().await;
    let mut client = CapabilitiesClient::new(server.channel.clone());
    client.get_capabilities(GetCapabilitiesRequest::default()).await.unwrap();
    assert_eq!(server.tasks.shut_down(Duration::from_secs(10)).await, 0);
    assert!(TcpStream::connect(server.address).await.is_err());
}
