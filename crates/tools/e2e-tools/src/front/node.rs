//! How the test load balancer (`front`) checks the health of one node, by `/healthz`.

use std::{net::SocketAddr, str::FromStr, sync::Arc, time::Duration};

use anyhow::Context as _;
use bbb_lifecycle::Stop;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::watch,
    time::{self, Instant},
};

use super::{Event, OnEvent};

/// The interval of health checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// How long a watched node may take to answer: one that is merely busy is not dead.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The health check, and how the response of a ready node begins.
const HEALTH_REQUEST: &[u8] = b"GET /healthz HTTP/1.1\r\nHost: front\r\nConnection: close\r\n\r\n";
const READY: &[u8; 12] = b"HTTP/1.1 200";

/// The result of a health check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Health {
    Ready,
    /// The node answers but wants no new connections.
    NotReady,
    /// The connection failed, or no HTTP response came in time.
    Silent,
}

/// A node, given as `NAME=ADDRESS:PORT`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backend {
    /// The node's name in events.
    pub name: Arc<str>,
    /// The address that accepts client connections.
    pub address: SocketAddr,
}

impl FromStr for Backend {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (name, address) = text.split_once('=').context("a node is NAME=ADDRESS:PORT")?;
        Ok(Self { name: name.into(), address: address.parse()? })
    }
}

/// A node and its health.
pub(super) struct MonitoredNode {
    backend: Backend,
    up: watch::Sender<bool>,
}

impl MonitoredNode {
    pub(super) fn new(backend: Backend) -> Self {
        Self { backend, up: watch::Sender::new(false) }
    }

    pub(super) fn name(&self) -> Arc<str> {
        Arc::clone(&self.backend.name)
    }

    pub(super) fn is_up(&self) -> bool {
        *self.up.borrow()
    }

    /// Returns once the node is down. A node that just recovered gets time to be marked up first.
    pub(super) async fn wait_until_down(&self) {
        let mut up = self.up.subscribe();
        // `self` owns the sender, so the channel stays open.
        let _known = time::timeout(2 * CHECK_TIMEOUT, up.wait_for(|up| *up)).await.is_ok();
        let _down = up.wait_for(|up| !*up).await.is_ok();
    }

    pub(super) async fn connect(&self, timeout: Duration) -> Option<TcpStream> {
        time::timeout(timeout, TcpStream::connect(self.backend.address)).await.ok()?.ok()
    }

    /// Checks the node's health, waiting at most `timeout`.
    pub(super) async fn check(&self, timeout: Duration) -> Health {
        let request = async {
            let mut stream = TcpStream::connect(self.backend.address).await?;
            stream.write_all(HEALTH_REQUEST).await?;
            let mut status_line = [0; READY.len()];
            stream.read_exact(&mut status_line).await?;
            Ok::<_, std::io::Error>(status_line)
        };
        match time::timeout(timeout, request).await {
            Ok(Ok(status_line)) if status_line == *READY => Health::Ready,
            Ok(Ok(status_line)) if status_line.starts_with(b"HTTP/") => Health::NotReady,
            _ => Health::Silent,
        }
    }

    /// Checks the node's health periodically, and marks it down after `dead_after` without an
    /// answer.
    pub(super) async fn watch(
        self: Arc<Self>,
        dead_after: Duration,
        on_event: OnEvent,
        stop: Stop,
    ) {
        let mut last_answer = Instant::now();
        loop {
            let check_started = Instant::now();
            let answers = tokio::select! {
                health = self.check(CHECK_TIMEOUT.min(dead_after)) => health != Health::Silent,
                () = stop.requested() => return,
            };
            if answers {
                last_answer = Instant::now();
            }
            let silent = last_answer.elapsed();
            // `send_replace` returns the previous state, so only changes are reported.
            if answers && !self.up.send_replace(true) {
                on_event(Event::Up { node: self.name() });
            } else if silent >= dead_after && self.up.send_replace(false) {
                on_event(Event::Down { node: self.name(), silent });
            }
            tokio::select! {
                () = time::sleep_until(check_started + CHECK_INTERVAL) => {}
                () = stop.requested() => return,
            }
        }
    }
}
