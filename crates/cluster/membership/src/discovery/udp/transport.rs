//! Maintains the sockets of UDP discovery for all targets (broadcast addresses and multicast
//! groups) as the host's interfaces change.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    io,
    net::{IpAddr, SocketAddr},
    task::{Context, Poll, ready},
    time::Duration,
};

use bbb_sync::Throttle;
use tokio::{io::ReadBuf, net::UdpSocket, time};

use super::{
    networks::{Networks, Reach},
    socket::{Listener, Sender, groups},
    target::UdpTarget,
};

/// If listing the interfaces takes longer, the previous list stays in use.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// A target and its logging state.
#[derive(Debug)]
struct TargetState {
    target: UdpTarget,
    /// Which hosts the target reached at the last refresh; `None` before the first.
    reach: Option<Reach>,
    listen_warning: Throttle,
    send_warning: Throttle,
}

/// The sockets of all targets. A socket that fails to bind is retried at each refresh.
#[derive(Debug)]
pub(super) struct Transport {
    targets: Vec<TargetState>,
    networks: Networks,
    listeners: BTreeMap<ListenerKey, Listener>,
    senders: BTreeMap<IsIpv6, Sender>,
    /// Rotates the socket that is polled first, so that none starves.
    poll_offset: usize,
}

/// The address family of a socket.
type IsIpv6 = bool;
/// The address family and port. Targets that agree in both share a listener.
type ListenerKey = (IsIpv6, u16);

impl Transport {
    /// Binds nothing until the first [`refresh`](Self::refresh).
    pub(super) fn new(targets: &[UdpTarget]) -> Self {
        let targets = targets.iter().map(|target| TargetState {
            target: *target,
            reach: None,
            listen_warning: Throttle::default(),
            send_warning: Throttle::default(),
        });
        Self {
            targets: targets.collect(),
            networks: Networks::default(),
            listeners: BTreeMap::new(),
            senders: BTreeMap::new(),
            poll_offset: 0,
        }
    }

    /// Lists the interfaces, binds missing sockets and updates group memberships.
    pub(super) async fn refresh(&mut self) {
        match time::timeout(LIST_TIMEOUT, bbb_sync::spawn_blocking(Networks::of_host)).await {
            Ok(Ok(Ok(networks))) => self.networks = networks,
            Ok(Ok(Err(error))) => tracing::debug!(%error, "cannot list network interfaces"),
            Err(_) => tracing::debug!("listing network interfaces timed out"),
            // The runtime is shutting down.
            Ok(Err(_)) => return,
        }
        let mut groups_by_listener: BTreeMap<ListenerKey, BTreeSet<(IpAddr, u32)>> =
            BTreeMap::new();
        for state in &mut self.targets {
            let target = state.target;
            let listeners = &mut self.listeners;
            state.log_reach(&self.networks);
            let socket = (target.address().is_ipv6(), target.address().port());
            if let Err(error) =
                ensure(listeners, socket, || Listener::bind(&target)).and_then(|()| {
                    ensure(&mut self.senders, target.address().is_ipv6(), || Sender::bind(&target))
                })
            {
                state.warn_cannot_listen(&error);
            }
            groups_by_listener.entry(socket).or_default().extend(groups(&target, &self.networks));
        }
        for (socket, groups) in groups_by_listener {
            let Some(listener) = self.listeners.get_mut(&socket) else { continue };
            let (joined, last_error) = listener.set_groups(&groups);
            for state in self.targets.iter_mut().filter(|state| state.target.is_multicast()) {
                let uses_socket =
                    (state.target.address().is_ipv6(), state.target.address().port()) == socket;
                match &last_error {
                    _ if !uses_socket => {}
                    None if joined > 0 => _ = state.listen_warning.clear(),
                    None => {
                        state.warn_cannot_listen(&io::Error::other("no multicast interface is up"));
                    }
                    // Warn only if joining failed on every interface.
                    Some(error) if joined == 0 => state.warn_cannot_listen(error),
                    Some(error) => tracing::debug!(%error, "cannot join a group on an interface"),
                }
            }
        }
    }

    /// Sends an announcement to all targets.
    pub(super) async fn announce(&mut self, packet: &[u8]) {
        for state in &mut self.targets {
            let Some(sender) = self.senders.get(&state.target.address().is_ipv6()) else {
                continue;
            };
            // The number of packets sent, and the last error. One sent packet is a success.
            match sender.announce(&state.target, &self.networks, packet).await {
                (0, Some(error)) => state.warn_cannot_send(&error),
                (0, None) => state
                    .warn_cannot_send(&io::Error::other("no active interface reaches the target")),
                _ => _ = state.send_warning.clear(),
            }
        }
    }

    /// Replies to one node's announcement.
    pub(super) async fn reply(&self, to: SocketAddr, packet: &[u8]) {
        if let Some(sender) = self.senders.get(&to.is_ipv6())
            && let Err(error) = sender.socket.send_to(packet, to).await
        {
            tracing::debug!(%to, %error, "cannot answer an announcement");
        }
    }

    /// Receives from any socket and returns the length and source. Never completes if there are no
    /// sockets.
    pub(super) async fn receive(&mut self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.poll_offset = self.poll_offset.wrapping_add(1);
        let sockets: Vec<&UdpSocket> = self
            .listeners
            .values()
            .map(|listener| &listener.socket)
            .chain(self.senders.values().map(|sender| &sender.socket))
            .collect();
        let first = self.poll_offset.checked_rem(sockets.len()).unwrap_or(0);
        let (before, after) = sockets.split_at(first);
        std::future::poll_fn(|cx| {
            let mut polls = after.iter().chain(before).map(|socket| poll(socket, cx, buffer));
            polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await
    }
}

impl TargetState {
    /// Logs which hosts the target reaches, whenever that changes.
    fn log_reach(&mut self, networks: &Networks) {
        let reach = match self.target.address().ip() {
            IpAddr::V4(ip)
                if !self.target.is_multicast() && !self.target.is_limited_broadcast() =>
            {
                networks.reach(ip)
            }
            _ => Reach::Network,
        };
        if self.reach.replace(reach) == Some(reach) {
            return;
        }
        let target = &self.target;
        match reach {
            Reach::Network => tracing::info!(%target, "Announcing this node to its networks"),
            Reach::Loopback => {
                tracing::info!(%target, "Announcing this node to others on this host only");
            }
            Reach::OneHost => tracing::warn!(
                id = "announcement_local",
                %target,
                "Announcements reach this host only: give a broadcast address or a multicast group, or use --join"
            ),
            Reach::Unknown => tracing::warn!(
                id = "announcement_target_foreign",
                %target,
                "The target is not a broadcast address of this host's networks; announcements \
                 may reach no node. Correct --autojoin_udp, or set it to false and use --join or --autojoin_s3"
            ),
        }
    }

    fn warn_cannot_listen(&mut self, error: &io::Error) {
        if self.listen_warning.admit().is_some() {
            tracing::warn!(
                id = "announcement_listen_failed", target = %self.target, %error,
                "Cannot listen for announcements; will retry. Check that the interface is up, and that no other program has the port of --autojoin_udp"
            );
        }
    }

    fn warn_cannot_send(&mut self, error: &io::Error) {
        if self.send_warning.admit().is_some() {
            tracing::warn!(
                id = "announcement_failed", target = %self.target, %error,
                "Cannot announce this node; will retry. Check the routes and the firewall, or use --join or --autojoin_s3"
            );
        }
    }
}

/// Inserts the result of `make` if `key` is absent.
fn ensure<K: Ord, V>(
    map: &mut BTreeMap<K, V>,
    key: K,
    make: impl FnOnce() -> io::Result<V>,
) -> io::Result<()> {
    if let Entry::Vacant(vacant) = map.entry(key) {
        vacant.insert(make()?);
    }
    Ok(())
}

fn poll(
    socket: &UdpSocket,
    cx: &mut Context<'_>,
    buffer: &mut [u8],
) -> Poll<io::Result<(usize, SocketAddr)>> {
    let mut buffer = ReadBuf::new(buffer);
    let from = ready!(socket.poll_recv_from(cx, &mut buffer));
    Poll::Ready(from.map(|from| (buffer.filled().len(), from)))
}
