//! Health checks of one node.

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
const ASKED_EVERY: Duration = Duration::from_millis(300);
/// How long a watched node may take to answer: one that is merely busy is not dead.
const BUSY_FOR_AT_MOST: Duration = Duration::from_secs(1);
/// The health check, and how the response of a ready node begins.
const QUESTION: &[u8] = b"GET /healthz HTTP/1.1\r\nHost: front\r\nConnection: close\r\n\r\n";
const READY: &[u8; 12] = b"HTTP/1.1 200";

/// The result of a health check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Health {
    Ready,
    /// The node answers but wants no new connections.
    NotReady,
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

    fn from_str(word: &str) -> anyhow::Result<Self> {
        let (name, address) = word.split_once('=').context("a node is NAME=ADDRESS:PORT")?;
        Ok(Self { name: name.into(), address: address.parse()? })
    }
}

/// A node and its health.
pub(super) struct Node {
    backend: Backend,
    up: watch::Sender<bool>,
}

impl Node {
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
    pub(super) async fn lost(&self) {
        let mut up = self.up.subscribe();
        // `self` owns the sender, so the channel stays open.
        let _known = time::timeout(2 * BUSY_FOR_AT_MOST, up.wait_for(|up| *up)).await.is_ok();
        let _down = up.wait_for(|up| !*up).await.is_ok();
    }

    pub(super) async fn connect(&self, within: Duration) -> Option<TcpStream> {
        time::timeout(within, TcpStream::connect(self.backend.address)).await.ok()?.ok()
    }

    /// Checks the node's health, waiting at most `within`.
    pub(super) async fn check(&self, within: Duration) -> Health {
        let asked = async {
            let mut stream = TcpStream::connect(self.backend.address).await?;
            stream.write_all(QUESTION).await?;
            let mut begin = [0; READY.len()];
            stream.read_exact(&mut begin).await?;
            Ok::<_, std::io::Error>(begin)
        };
        match time::timeout(within, asked).await {
            Ok(Ok(begin)) if begin == *READY => Health::Ready,
            Ok(Ok(begin)) if begin.starts_with(b"HTTP/") => Health::NotReady,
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
        let mut heard = Instant::now();
        loop {
            let asked = Instant::now();
            let answers = tokio::select! {
                health = self.check(BUSY_FOR_AT_MOST.min(dead_after)) => health != Health::Silent,
                () = stop.requested() => return,
            };
            if answers {
                heard = Instant::now();
            }
            let silent = heard.elapsed();
            if answers && !self.up.send_replace(true) {
                on_event(Event::Up { node: self.name() });
            } else if silent >= dead_after && self.up.send_replace(false) {
                on_event(Event::Down { node: self.name(), silent });
            }
            tokio::select! {
                () = time::sleep_until(asked + ASKED_EVERY) => {}
                () = stop.requested() => return,
            }
        }
    }
}
