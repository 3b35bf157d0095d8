//! The simulated network: latency and cut links between hosts.
//!
//! Like TCP, a connection preserves order and holds messages while its link is cut. It closes at
//! both ends once either direction has been cut for [`BREAKS_AFTER`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bbb_node_rpc::work::StreamEnds;
use tokio::{
    sync::{mpsc, watch},
    time,
};
use tokio_util::sync::CancellationToken;

use crate::{mode::Mode, world::World};

/// The simulated keepalive timeout.
pub(crate) const BREAKS_AFTER: Duration = Duration::from_secs(4);

/// Messages buffered in each direction of a connection.
const BUFFERED_MESSAGES: usize = 256;

/// Limit on messages delivered together.
const BATCH: usize = 64;

/// A machine, by its number.
pub(crate) type Host = usize;

/// The one host on which all clients run.
pub(crate) const CLIENTS: Host = usize::MAX;

/// The network. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Net {
    world: World,
    /// The number of active cuts per directed link.
    cuts: Arc<watch::Sender<BTreeMap<(Host, Host), u32>>>,
    /// The faults of the TCP connections that one host opens to another. Gossip is not affected.
    tcp_faults: Arc<watch::Sender<BTreeMap<(Host, Host), Mode>>>,
}

/// The link is cut or the remote node is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Broken;

impl Net {
    pub(crate) fn new(world: &World) -> Self {
        Self { world: world.clone(), cuts: Arc::default(), tcp_faults: Arc::default() }
    }

    /// Cuts the link from `from` to `to`. Cuts nest.
    pub(crate) fn cut(&self, from: Host, to: Host) {
        self.cuts.send_modify(|cuts| *cuts.entry((from, to)).or_default() += 1);
    }

    /// Undoes one [`cut`](Self::cut).
    pub(crate) fn restore(&self, from: Host, to: Host) {
        self.cuts.send_modify(|cuts| {
            if let Some(count) = cuts.get_mut(&(from, to)) {
                *count -= 1;
                if *count == 0 {
                    cuts.remove(&(from, to));
                }
            }
        });
    }

    /// Whether nothing gets from one host to another.
    pub(crate) fn is_cut(&self, from: Host, to: Host) -> bool {
        self.cuts.borrow().contains_key(&(from, to))
    }

    /// Breaks the connections that `from` opens to `to`, or heals them.
    pub(crate) fn set_mode(&self, from: Host, to: Host, mode: Option<Mode>) {
        self.tcp_faults.send_modify(|faults| {
            faults.remove(&(from, to));
            faults.extend(mode.map(|mode| ((from, to), mode)));
        });
    }

    fn mode(&self, from: Host, to: Host) -> Option<Mode> {
        self.tcp_faults.borrow().get(&(from, to)).copied()
    }

    /// Whether `from` can open a connection to `to`.
    pub(crate) fn can_dial(&self, from: Host, to: Host) -> bool {
        !self.is_cut(from, to) && !self.is_cut(to, from) && !blocks(self.mode(from, to))
    }

    /// Carries the first message of a call between nodes.
    pub(crate) async fn dial(&self, from: Host, to: Host) -> Result<(), Broken> {
        self.travel(from, to).await?;
        if self.mode(from, to) == Some(Mode::Hangs) {
            time::sleep(BREAKS_AFTER).await;
        }
        if blocks(self.mode(from, to)) { Err(Broken) } else { Ok(()) }
    }

    /// Waits as long as one message takes. Fails if the link stays cut.
    pub(crate) async fn travel(&self, from: Host, to: Host) -> Result<(), Broken> {
        time::sleep(self.latency(from, to)).await;
        let open = self.until(move |cuts| !cuts.contains_key(&(from, to)));
        time::timeout(BREAKS_AFTER, open).await.map_err(|_| Broken)
    }

    /// Connects host `from` to the channel ends `remote` on host `to`. Returns the local ends.
    pub(crate) fn join<Out, In>(
        &self,
        from: Host,
        to: Host,
        remote: StreamEnds<Out, In>,
    ) -> StreamEnds<Out, In>
    where
        Out: Send + 'static,
        In: Send + 'static,
    {
        let (local, middle) = StreamEnds::pair(BUFFERED_MESSAGES, BUFFERED_MESSAGES);
        let broken = CancellationToken::new();
        self.world.spawn("keepalive", self.clone().keep_alive(from, to, broken.clone()));
        let there = self.clone().carry(from, to, middle.from, remote.to, broken.clone());
        let back = self.clone().carry(to, from, remote.from, middle.to, broken.clone());
        self.world.spawn("connection", async move {
            tokio::join!(there, back);
            broken.cancel();
        });
        local
    }

    /// Delivers the messages of one direction, until either end closes or the connection breaks.
    async fn carry<T>(
        self,
        from: Host,
        to: Host,
        mut sent: mpsc::Receiver<T>,
        arrive: mpsc::Sender<T>,
        broken: CancellationToken,
    ) {
        let all = async {
            let mut messages = Vec::new();
            loop {
                // 0 means that an end has closed. That news travels like a message.
                let count = tokio::select! {
                    biased;
                    () = arrive.closed() => 0,
                    count = sent.recv_many(&mut messages, BATCH) => count,
                };
                time::sleep(self.latency(from, to)).await;
                self.until(|cuts| !cuts.contains_key(&(from, to))).await;
                for message in messages.drain(..) {
                    if arrive.send(message).await.is_err() {
                        return;
                    }
                }
                if count == 0 {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = broken.cancelled() => {}
            () = all => {}
        }
    }

    async fn keep_alive(self, one: Host, other: Host, broken: CancellationToken) {
        let is_cut = move |cuts: &BTreeMap<_, _>| {
            cuts.contains_key(&(one, other)) || cuts.contains_key(&(other, one))
        };
        let silence = async {
            loop {
                self.until(is_cut).await;
                if time::timeout(BREAKS_AFTER, self.until(|cuts| !is_cut(cuts))).await.is_err() {
                    return;
                }
            }
        };
        let mut faults = self.tcp_faults.subscribe();
        let blocked = faults.wait_for(|faults| blocks(faults.get(&(one, other)).copied()));
        tokio::select! {
            biased;
            () = broken.cancelled() => {}
            () = silence => broken.cancel(),
            _ = blocked => broken.cancel(),
        }
    }

    async fn until(&self, condition: impl Fn(&BTreeMap<(Host, Host), u32>) -> bool) {
        // Cannot fail: `self` holds the sender.
        let _ = self.cuts.subscribe().wait_for(|cuts| condition(cuts)).await;
    }

    /// Data centre latency with occasional spikes.
    fn latency(&self, from: Host, to: Host) -> Duration {
        if self.mode(from, to) == Some(Mode::Slow) {
            return self.world.millis(200, 600);
        }
        match self.world.below(20) {
            0 => self.world.millis(5, 80),
            _ => self.world.millis(1, 4),
        }
    }
}

const fn blocks(mode: Option<Mode>) -> bool {
    matches!(mode, Some(Mode::Fails | Mode::Hangs))
}
