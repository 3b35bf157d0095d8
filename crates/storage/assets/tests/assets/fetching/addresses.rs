//! Tests of the addresses that a download connects to. Each address has a socket of the test.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bbb_assets::{FetchStatus, Resolver, Timeouts};
use tokio::net::{TcpSocket, TcpStream};

use crate::{
    LOOPBACK,
    rig::{Rig, Server, fetch_request, ok, redirect, tls::Authority},
};

/// A resolver that maps every name to 127.0.0.N for each N of `hosts`.
fn resolving_to(hosts: &'static [u8]) -> Resolver {
    Arc::new(move |_, port| {
        let addresses = hosts.iter().map(|host| SocketAddr::from(([127, 0, 0, *host], port)));
        let addresses = addresses.collect();
        Box::pin(async { Ok(addresses) })
    })
}

/// A socket at 127.0.0.`host` that does not listen, and so refuses connections.
fn bound(host: u8, port: u16) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::new(127, 0, 0, host), port).into()).unwrap();
    socket
}

#[tokio::test]
async fn refusing_and_silent_addresses_are_skipped() {
    let authority = Authority::new("known");
    let port = authority.serve("good.example", ok(b"hello")).await.port;
    let _refusing = bound(2, port);
    // Linux drops the SYN packets for a listener whose queue is full.
    let silent = bound(3, port).listen(0).unwrap();
    let _queued = TcpStream::connect(silent.local_addr().unwrap()).await.unwrap();
    let timeouts = Timeouts { connect: Duration::from_secs(1), ..Timeouts::default() };
    let resolver = resolving_to(&[2, 3, 1]);
    let rig = Rig::trusting(&["good.example"], resolver, authority.roots(), |origins| {
        origins.with_timeouts(timeouts)
    });
    let mut fetch = fetch_request(&[&format!("https://good.example:{port}/")], &[]);
    // The silent address must use up the timeout for connecting, not that of the handshake.
    fetch.timeout = Some(timeouts.handshake / 2);
    let found = rig.find_or_fetch(fetch).await.unwrap();
    assert_eq!(rig.bytes(&found).await, "hello");
}

#[tokio::test]
async fn redirect_reaches_only_permitted_addresses() {
    let target = Server::always(ok(b"hello")).await;
    let port = target.address.port();
    let forbidden = std::net::TcpListener::bind((Ipv4Addr::new(127, 0, 0, 2), port)).unwrap();
    forbidden.set_nonblocking(true).unwrap();
    let rig = Rig::with_resolver(LOOPBACK, resolving_to(&[2, 1]));
    let by_name = Server::always(redirect(&format!("http://both.example:{port}/"))).await;
    let found = rig.fetch(&[&by_name.url("/")], &[]).await.unwrap();
    assert_eq!(rig.bytes(&found).await, "hello");
    let by_number = Server::always(redirect(&format!("http://127.0.0.2:{port}/"))).await;
    let (failed, message) = rig.failure(&[&by_number.url("/")], &[]).await;
    assert_eq!(failed, FetchStatus::Denied, "{message}");
    assert!(forbidden.accept().is_err(), "the forbidden address has a connection");
}
