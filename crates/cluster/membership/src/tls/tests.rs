//! Tests of mutual TLS between nodes, by real handshakes over in-memory pipes with a settable
//! clock.

use std::{
    error::Error,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rustls::{
    client::ResolvesClientCert,
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime},
    sign::{CertifiedKey, SingleCertAndKey},
};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::{leaf::BACKDATED, *};
use crate::SecretKey;

const A: &str = "Zm9vYmFyIGlzIG5vdCBhIGtleSwgYnV0IHRoaXM/Xx8=";
const B: &str = "8c2f0e51b7d94a6638f1c5027be9ad34";
const NOW_SECS: u64 = 1_800_000_000;

/// A settable clock.
#[derive(Debug, Clone)]
struct Clock(Arc<AtomicU64>);

impl Clock {
    fn new() -> Self {
        Self(Arc::new(AtomicU64::new(NOW_SECS)))
    }

    fn set(&self, after: Duration) {
        self.0.store(NOW_SECS + after.as_secs(), Ordering::SeqCst);
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0.load(Ordering::SeqCst))))
    }
}

fn ring(keys: &[&str]) -> KeyRing {
    named("x", keys)
}

fn named(name: &str, keys: &[&str]) -> KeyRing {
    let keys: Vec<SecretKey> = keys.iter().map(|key| key.parse().unwrap()).collect();
    KeyRing::new(name, &keys).unwrap()
}

fn tls(ring: &KeyRing) -> NodeTls {
    NodeTls::with_clock(ring, Arc::new(Clock::new())).unwrap()
}

/// The result of a handshake on both sides.
#[derive(Debug)]
struct Handshake {
    client: Result<client::TlsStream<DuplexStream>, io::Error>,
    server: Result<server::TlsStream<DuplexStream>, io::Error>,
}

impl Handshake {
    /// The certificate that the client and the server showed.
    fn certificates(&self) -> [CertificateDer<'static>; 2] {
        let first = |certificates: Option<&[CertificateDer<'_>]>| {
            certificates.unwrap().first().unwrap().clone().into_owned()
        };
        let of_client = self.server.as_ref().unwrap().get_ref().1.peer_certificates();
        let of_server = self.client.as_ref().unwrap().get_ref().1.peer_certificates();
        [first(of_client), first(of_server)]
    }

    fn is_connected(&self) -> bool {
        self.client.is_ok() && self.server.is_ok()
    }

    fn client_error(&self) -> &io::Error {
        self.client.as_ref().unwrap_err()
    }

    fn server_error(&self) -> &io::Error {
        self.server.as_ref().unwrap_err()
    }
}

/// Performs a handshake and exchanges a message, because a TLS 1.3 client sees a rejection only
/// when it reads.
async fn handshake(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> Handshake {
    let (client_pipe, server_pipe) = tokio::io::duplex(1 << 16);
    let connect = async {
        let connector = TlsConnector::from(client);
        let mut stream = connector.connect(NodeTls::server_name(), client_pipe).await?;
        stream.write_all(b"hello").await?;
        let mut message = [0; 5];
        stream.read_exact(&mut message).await?;
        Ok(stream)
    };
    let accept = async {
        let mut stream = TlsAcceptor::from(server).accept(server_pipe).await?;
        let mut message = [0; 5];
        stream.read_exact(&mut message).await?;
        stream.write_all(b"hello").await?;
        stream.flush().await?;
        Ok(stream)
    };
    let (client, server) = tokio::join!(connect, accept);
    Handshake { client, server }
}

async fn connect_nodes(client: &NodeTls, server: &NodeTls) -> Handshake {
    handshake(client.client(), server.server()).await
}

#[tokio::test]
async fn nodes_with_the_same_key_connect() {
    for keys in [&[A][..], &[A, B]] {
        let one = tls(&ring(keys));
        let other = tls(&ring(keys));
        let outcome = connect_nodes(&one, &other).await;
        assert!(outcome.is_connected(), "{outcome:?}");
        let [of_client, of_server] = outcome.certificates();
        assert_ne!(of_client, of_server, "each has its own");
        let session = outcome.client.as_ref().unwrap().get_ref().1;
        assert_eq!(session.alpn_protocol(), Some(NODE_ALPN));
        assert_eq!(session.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
    }
}

#[tokio::test]
async fn other_keys_and_cluster_names_are_refused_with_advice() {
    for (client, server) in [(ring(&[A]), ring(&[B])), (named("x", &[A]), named("y", &[A]))] {
        let client = tls(&client);
        let server = tls(&server);
        let outcome = connect_nodes(&client, &server).await;
        let own_advice = client.explain(outcome.client_error());
        assert!(
            own_advice.contains("--secret_key") && own_advice.contains("give both"),
            "{own_advice}"
        );
        let peer_advice = server.explain(outcome.server_error());
        assert!(
            peer_advice.contains("--secret_key") && peer_advice.contains("give both"),
            "{peer_advice}"
        );
    }
}

/// A node certificate for `ring`, issued `after` the test's start time.
fn leaf(ring: &KeyRing, after: Duration) -> Arc<CertifiedKey> {
    let clock = Clock::new();
    clock.set(after);
    let provider = Arc::new(bbb_outbound::crypto::provider());
    let authority = Authority::derive(&ring.roots()[0]).unwrap();
    let leaf_resolver = LeafResolver::new(authority, Arc::new(clock), provider).unwrap();
    ResolvesClientCert::resolve(&leaf_resolver, &[], &[]).unwrap()
}

fn self_signed() -> Arc<CertifiedKey> {
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed([NODE_NAME.to_owned()]).unwrap();
    let secret = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(signing_key.serialize_der()));
    let provider = bbb_outbound::crypto::provider();
    Arc::new(CertifiedKey::from_der(vec![cert.der().clone()], secret, &provider).unwrap())
}

/// Shows no certificate.
#[derive(Debug)]
struct NoCertificate;

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

/// The client trusts the server, so the rejection is the server's.
#[tokio::test]
async fn server_rejects_clients_without_a_node_certificate() {
    let ring_a = ring(&[A]);
    let honest = tls(&ring_a);
    let server = tls(&ring_a);
    let presenting = |key: Arc<CertifiedKey>| Arc::new(SingleCertAndKey::from(key)) as Arc<_>;
    let none: Arc<dyn ResolvesClientCert> = Arc::new(NoCertificate);
    for (presented, for_server, for_client) in [
        (
            none,
            "presents no certificate: it is not a node",
            "aborted the handshake (CertificateRequired)",
        ),
        (presenting(self_signed()), "another --secret_key", "another --secret_key"),
        (
            presenting(leaf(&ring(&[B]), Duration::ZERO)),
            "another --secret_key",
            "another --secret_key",
        ),
    ] {
        let mut config = (*honest.client()).clone();
        config.client_auth_cert_resolver = presented;
        let outcome = handshake(Arc::new(config), server.server()).await;
        let own_advice = server.explain(outcome.server_error());
        let peer_advice = honest.explain(outcome.client_error());
        assert!(own_advice.contains(for_server), "{own_advice}");
        assert!(peer_advice.contains(for_client), "{peer_advice}");
    }
}

#[tokio::test]
async fn client_rejects_servers_without_a_node_certificate() {
    let ring_a = ring(&[A]);
    let client = tls(&ring_a);
    let honest = tls(&ring_a);
    for presented in [self_signed(), leaf(&ring(&[B]), Duration::ZERO)] {
        let mut config = (*honest.server()).clone();
        config.cert_resolver = Arc::new(SingleCertAndKey::from(presented));
        let outcome = handshake(client.client(), Arc::new(config)).await;
        let own_advice = client.explain(outcome.client_error());
        assert!(own_advice.contains("another --secret_key"), "{own_advice}");
    }
}

/// Each side refuses the other's certificate once it has expired, and as long as it is not valid
/// yet.
#[tokio::test]
async fn stale_certificates_are_refused() {
    let ring = ring(&[A]);
    let client = tls(&ring);
    let server = tls(&ring);
    let day = Duration::from_hours(24);
    let minute = Duration::from_mins(1);
    for (made, own_advice, peer_advice) in [
        (Duration::ZERO, None, ""),
        (BACKDATED - minute, None, ""),
        (BACKDATED + minute, Some("valid in 60 s: set the clocks"), "not yet valid"),
    ] {
        let outcome = with_leaf(&client, &server, leaf(&ring, made)).await;
        let Some(own_advice) = own_advice else {
            assert!(outcome.iter().all(Handshake::is_connected), "{outcome:?}");
            continue;
        };
        assert_refused(&client, &outcome, own_advice, peer_advice);
    }
    let clock = Clock::new();
    clock.set(day + minute);
    let later = NodeTls::with_clock(&ring, Arc::new(clock)).unwrap();
    let outcome = with_leaf(&later, &later, leaf(&ring, Duration::ZERO)).await;
    assert_refused(&client, &outcome, "expired 60 s ago: set the clocks", "as expired");
}

/// Connects twice, with `leaf` first as the client's certificate and then as the server's.
async fn with_leaf(client: &NodeTls, server: &NodeTls, leaf: Arc<CertifiedKey>) -> [Handshake; 2] {
    let mut as_client = (*client.client()).clone();
    as_client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(Arc::clone(&leaf)));
    let mut as_server = (*server.server()).clone();
    as_server.cert_resolver = Arc::new(SingleCertAndKey::from(leaf));
    [
        handshake(Arc::new(as_client), server.server()).await,
        handshake(client.client(), Arc::new(as_server)).await,
    ]
}

fn assert_refused(tls: &NodeTls, outcome: &[Handshake; 2], own_advice: &str, peer_advice: &str) {
    let [as_client, as_server] = outcome;
    for (error, expected) in [
        (as_client.server_error(), own_advice),
        (as_client.client_error(), peer_advice),
        (as_server.client_error(), own_advice),
        (as_server.server_error(), peer_advice),
    ] {
        let text = tls.explain(error);
        assert!(text.contains(expected), "{text}");
    }
}

/// Follows the documented key rotation. Nodes at consecutive steps must connect in both directions.
#[tokio::test]
async fn key_rotation_keeps_nodes_connecting() {
    let steps = [&[A][..], &[A, B], &[B, A], &[B]].map(|keys| tls(&ring(keys)));
    for step in steps.windows(2) {
        for (from, to) in [(0, 1), (1, 0), (1, 1)] {
            assert!(connect_nodes(&step[from], &step[to]).await.is_connected());
        }
    }
    assert!(!connect_nodes(&steps[2], &steps[0]).await.is_connected(), "a step was left out");
}

#[tokio::test]
async fn certificates_are_renewed_after_half_their_lifetime() {
    let clock = Clock::new();
    let node = NodeTls::with_clock(&ring(&[A]), Arc::new(clock.clone())).unwrap();
    let mut presented = Vec::new();
    // A certificate is renewed once it is 12 hours old: here at 13 and at 26 hours.
    for hours in [0, 11, 13, 24, 26, 0] {
        clock.set(Duration::from_hours(hours));
        let outcome = connect_nodes(&node, &node).await;
        assert!(outcome.is_connected(), "after {hours} h: {outcome:?}");
        let [of_client, of_server] = outcome.certificates();
        assert_eq!(of_client, of_server, "one for both sides");
        presented.push(of_client);
    }
    let is_unchanged: Vec<bool> = presented.windows(2).map(|pair| pair[0] == pair[1]).collect();
    assert_eq!(is_unchanged, [true, false, true, false, false], "the last: the clock was set back");
}

#[tokio::test]
async fn nothing_older_than_tls_1_3() {
    let node = tls(&ring(&[A]));
    let provider = Arc::new(bbb_outbound::crypto::provider());
    let mut roots = RootCertStore::empty();
    roots.add(Authority::derive(&ring(&[A]).roots()[0]).unwrap().certificate).unwrap();
    let mut old = ClientConfig::builder_with_details(provider, Arc::new(Clock::new()))
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(leaf(
            &ring(&[A]),
            Duration::ZERO,
        ))));
    old.alpn_protocols = vec![NODE_ALPN.to_vec()];
    let outcome = handshake(Arc::new(old), node.server()).await;
    let own_advice = node.explain(outcome.server_error());
    assert!(own_advice.contains("does not support TLS 1.3"), "{own_advice}");
}

#[tokio::test]
async fn other_protocols_are_refused() {
    let node = tls(&ring(&[A]));
    let mut other = (*node.client()).clone();
    other.alpn_protocols = vec![b"h2".to_vec()];
    let outcome = handshake(Arc::new(other), node.server()).await;
    for error in [outcome.server_error(), outcome.client_error()] {
        let text = node.explain(error);
        assert!(text.contains("run the same version"), "{text}");
    }
}

/// Every connection needs a full handshake so that certificates are checked.
#[tokio::test]
async fn sessions_are_not_resumed() {
    let client = tls(&ring(&[A]));
    let server = tls(&ring(&[A]));
    for _ in 0..3 {
        let outcome = connect_nodes(&client, &server).await;
        let kind = outcome.client.unwrap().get_ref().1.handshake_kind();
        assert_eq!(kind, Some(rustls::HandshakeKind::Full));
    }
}

#[test]
fn finds_wrapped_tls_errors() {
    let node = tls(&ring(&[A]));
    let tls = || rustls::Error::NoCertificatesPresented;
    let wrapped = io::Error::other(io::Error::new(io::ErrorKind::InvalidData, tls()));
    let config: TlsError = tls().into();
    for error in [&tls() as &(dyn Error + 'static), &wrapped, &config] {
        assert!(node.explain(error).starts_with("presents no certificate"), "{error:?}");
    }
    let reset = io::Error::from(io::ErrorKind::ConnectionReset);
    assert_eq!(node.explain(&reset), "connection reset");
}

/// Nodes of any version trust each other because these bytes are the same on all.
#[test]
fn the_authority_is_the_same_everywhere() {
    let digest = |ring: &KeyRing| {
        let authority = Authority::derive(&ring.roots()[0]).unwrap();
        let hash = Sha256::digest(&authority.certificate);
        hash.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    assert_eq!(
        digest(&named("prod", &[A])),
        "e7b5508b73b44926ca43c4dddc4c4639d81026b125a60d827728fb557840b435"
    );
}

#[tokio::test]
#[ignore = "a measurement: prints microseconds"]
async fn measure_handshakes() {
    let ring = ring(&[A]);
    let per = |begun: std::time::Instant, count| begun.elapsed() / count;
    let begun = std::time::Instant::now();
    (0..100).for_each(|_| drop(tls(&ring)));
    println!("node TLS {:?}", per(begun, 100));
    let begun = std::time::Instant::now();
    (0..100).for_each(|_| drop(leaf(&ring, Duration::ZERO)));
    println!("authority and certificate {:?}", per(begun, 100));
    let client = tls(&ring);
    let server = tls(&ring);
    let begun = std::time::Instant::now();
    for _ in 0..100 {
        assert!(connect_nodes(&client, &server).await.is_connected());
    }
    println!("handshake, both sides {:?}", per(begun, 100));
}
