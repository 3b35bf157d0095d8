//! [`Discovery`], the trait of the methods that find other nodes' gossip addresses, and the context
//! in which they run. The node runs one task for each method that its flags enable.

use std::{
    fmt,
    net::SocketAddr,
    ops::{ControlFlow, RangeInclusive},
    sync::Arc,
    time::Duration,
};

use bbb_dyn_async::dyn_async;
use bbb_lifecycle::Stop;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use crate::{ClusterView, MemberId};

/// Each interval is scaled by a random percentage from this range, so that nodes started together
/// do not stay in step.
const JITTER_PERCENT: RangeInclusive<u32> = 80..=120;

/// A discovery method: `--join`, `--autojoin_udp` or `--autojoin_s3`.
#[dyn_async]
pub trait Discovery: fmt::Display + Send + Sync {
    /// Looks for other nodes and advertises this one until asked to stop. Then removes any external
    /// state, which takes a few seconds at most.
    async fn run(&self, context: DiscoveryContext);
}

/// The context of a discovery method: the cluster view, a channel for discovered addresses and the
/// stop signal.
#[derive(Clone, Debug)]
pub struct DiscoveryContext {
    view: watch::Receiver<Arc<ClusterView>>,
    found: mpsc::Sender<SocketAddr>,
    pub(super) stop: Stop,
}

impl DiscoveryContext {
    /// Creates a context that sends discovered addresses to `found`.
    pub const fn new(
        view: watch::Receiver<Arc<ClusterView>>,
        found: mpsc::Sender<SocketAddr>,
        stop: Stop,
    ) -> Self {
        Self { view, found, stop }
    }

    pub(super) fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.borrow())
    }

    pub(super) fn me(&self) -> MemberId {
        self.view.borrow().me().clone()
    }

    /// Sends an address to gossip, waiting for channel capacity or shutdown.
    pub(super) async fn offer(&self, address: SocketAddr) {
        self.stop.until_requested(self.found.send(address)).await;
    }

    /// Sends an address to gossip, or drops it if the channel is full. It will be discovered again.
    pub(super) fn try_offer(&self, address: SocketAddr) {
        let _ = self.found.try_send(address);
    }

    /// Sleeps for `alone` or `with_peers`, with jitter, switching if the view changes meanwhile.
    /// Returns `Break` on shutdown.
    pub(super) async fn wait(&mut self, alone: Duration, with_peers: Duration) -> ControlFlow<()> {
        let from = Instant::now();
        let factor = jitter();
        loop {
            let pause = if self.view.borrow_and_update().is_alone() { alone } else { with_peers };
            tokio::select! {
                biased;
                () = self.stop.requested() => return ControlFlow::Break(()),
                () = tokio::time::sleep_until(from + pause.mul_f64(factor)) => return ControlFlow::Continue(()),
                changed = self.view.changed() => if changed.is_err() {
                    return ControlFlow::Break(());
                },
            }
        }
    }
}

/// A random factor within [`JITTER_PERCENT`].
pub(super) fn jitter() -> f64 {
    f64::from(rand::random_range(JITTER_PERCENT)) / 100.0
}
