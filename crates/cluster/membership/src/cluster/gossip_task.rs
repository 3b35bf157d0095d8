//! The task that runs gossip for a [`MembershipHandle`](super::MembershipHandle). It connects the
//! pure [`Gossip`] core to a socket, a clock and packet encryption, and publishes the live nodes.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use bbb_lifecycle::Stop;
use tokio::{
    net::UdpSocket,
    sync::{Notify, mpsc, oneshot, watch},
    time::{self, Instant},
};

use super::{LiveNodes, MAX_DATAGRAM_BYTES, PacketCipher, name_conflicts::NameConflicts};
use crate::gossip::Gossip;

/// The most datagrams read before timers are checked. Reading first keeps a busy node from
/// mistaking unread replies for silence; the limit keeps a flood from starving the timers.
const MAX_BURST: usize = 256;

/// The rounds of leave announcements, each to different members, and the pause between them.
const LEAVE_ANNOUNCEMENTS: u32 = 5;
const LEAVE_ANNOUNCEMENT_PAUSE: Duration = Duration::from_millis(40);

/// Avoids a busy loop after a receive error.
const RECEIVE_PAUSE: Duration = Duration::from_millis(100);

/// The state of the gossip task.
pub(super) struct GossipTask<E> {
    pub(super) gossip: Gossip,
    pub(super) socket: UdpSocket,
    pub(super) cipher: E,
    /// Gossip addresses from discovery.
    pub(super) candidates: mpsc::Receiver<SocketAddr>,
    /// Requests to leave the cluster. The task replies once it has announced the departure.
    pub(super) leave: mpsc::Receiver<oneshot::Sender<()>>,
    /// Requests to take a new generation.
    pub(super) rejoin: Arc<Notify>,
    pub(super) live: watch::Sender<Arc<LiveNodes>>,
    pub(super) start: Instant,
}

impl<E: PacketCipher> GossipTask<E> {
    /// Gossips until the node leaves or is stopped.
    pub(super) async fn run(mut self, stop: Stop) {
        let mut conflicts = NameConflicts::default();
        loop {
            let wake = self.start + self.gossip.next_tick();
            tokio::select! {
                () = stop.requested() => {
                    // Stopped without a graceful leave, so announce only once.
                    self.gossip.leave(self.start.elapsed());
                    self.flush();
                    return;
                }
                Some(done) = self.leave.recv() => {
                    self.announce_leave().await;
                    // The caller may have timed out.
                    let _ = done.send(());
                    return;
                }
                () = self.rejoin.notified() => self.gossip.rejoin(self.start.elapsed()),
                Some(address) = self.candidates.recv() => self.gossip.found(address, self.start.elapsed()),
                readable = self.socket.readable() => {
                    if let Err(error) = readable {
                        pause_after(&error).await;
                    }
                }
                () = time::sleep_until(wake) => {}
            }
            if let Err(error) = self.receive_all() {
                pause_after(&error).await;
            }
            let now = self.start.elapsed();
            if self.gossip.next_tick() <= now {
                self.gossip.tick(now);
                conflicts.report(self.gossip.me(), self.gossip.same_name_nodes(), now);
            }
            self.flush();
            self.publish();
        }
    }

    /// Reads up to `MAX_BURST` pending datagrams.
    fn receive_all(&mut self) -> io::Result<()> {
        // The extra byte reveals oversized datagrams.
        let mut buffer = [0; MAX_DATAGRAM_BYTES + 1];
        for _ in 0..MAX_BURST {
            let (bytes, source) = match self.socket.try_recv_from(&mut buffer) {
                Ok(received) => received,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            };
            if bytes > MAX_DATAGRAM_BYTES {
                tracing::debug!(%source, "Dropped an oversized gossip datagram");
            } else if let Some(packet) = self.cipher.open(source, &buffer[..bytes]) {
                self.gossip.receive(source, &packet, self.start.elapsed());
            }
        }
        Ok(())
    }

    /// Sends queued packets without waiting. Gossip tolerates loss, so failed sends are dropped.
    fn flush(&mut self) {
        for (to, packet) in self.gossip.take_outbox() {
            let datagram = self.cipher.seal(&packet);
            if let Err(error) = self.socket.try_send_to(&datagram, to) {
                tracing::debug!(%to, %error, "Failed to send a gossip packet");
            }
        }
    }

    /// Publishes the live members if they have changed.
    ///
    /// While a newer node has this node's name, this node publishes no others and so works alone.
    /// Otherwise the two workers would keep replacing each other at the scheduler, and their
    /// actions would run twice.
    fn publish(&mut self) {
        if !self.gossip.take_changed() {
            return;
        }
        // Ids of the same name are ordered by generation, so the greater one is newer.
        let is_superseded = self.gossip.same_name_nodes().any(|other| other > self.gossip.me());
        let others = if is_superseded {
            Vec::new()
        } else {
            self.gossip.live().into_values().cloned().collect()
        };
        let live = LiveNodes { me: self.gossip.me().clone(), others };
        self.live.send_if_modified(|known| {
            let is_new = **known != live;
            if is_new {
                *known = Arc::new(live);
            }
            is_new
        });
    }

    async fn announce_leave(&mut self) {
        for _ in 0..LEAVE_ANNOUNCEMENTS {
            self.gossip.leave(self.start.elapsed());
            self.flush();
            time::sleep(LEAVE_ANNOUNCEMENT_PAUSE).await;
        }
    }
}

async fn pause_after(error: &io::Error) {
    tracing::warn!(
        id = "gossip_receive_failed", %error,
        "Failed to receive gossip; retrying. If this repeats, check the network interface"
    );
    time::sleep(RECEIVE_PAUSE).await;
}
