//! The sockets of UDP discovery (`--autojoin_udp`). A [`Listener`] shares its port with other nodes
//! on the host. A [`Sender`] has its own port, on which it also receives replies.
//!
//! A listener binds the wildcard address, because a socket bound to an interface address gets no
//! broadcasts and interfaces can change. It receives only the groups it has joined. With
//! SO_REUSEADDR every listener on the host gets each announcement, but only one gets a unicast
//! packet. Replies therefore go to the sender socket.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6},
};

use socket2::{Domain, InterfaceIndexOrAddress, Protocol, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use super::{networks::Networks, target::UdpTarget};

/// Receive buffer size, enough for a few hundred announcements.
const RECEIVE_BYTES: usize = 256 << 10;
/// Multicast hop limit, enough for one site. Link-local groups use 1.
const SITE_HOPS: u32 = 8;

/// Receives announcements on one port.
#[derive(Debug)]
pub(super) struct Listener {
    pub(super) socket: UdpSocket,
    /// The joined groups, each with an interface index.
    joined: BTreeSet<(IpAddr, u32)>,
}

impl Listener {
    /// Listens on the target's port in the target's family.
    pub(super) fn bind(target: &UdpTarget) -> io::Result<Self> {
        let socket = new_socket(target.address())?;
        // Not SO_REUSEPORT: it would share packets out instead of giving them to all.
        socket.set_reuse_address(true)?;
        socket.set_recv_buffer_size(RECEIVE_BYTES)?;
        if target.address().is_ipv4() {
            socket.set_multicast_all_v4(false)?;
        } else {
            socket.set_multicast_all_v6(false)?;
        }
        Ok(Self {
            socket: bound(&socket, wildcard(target.address(), target.address().port()))?,
            joined: BTreeSet::new(),
        })
    }

    /// Joins exactly `groups` (address, interface index), leaving any others. Returns the number of
    /// memberships and the last error.
    pub(super) fn set_groups(
        &mut self,
        groups: &BTreeSet<(IpAddr, u32)>,
    ) -> (usize, Option<io::Error>) {
        let socket = SockRef::from(&self.socket);
        for (group, index) in self.joined.difference(groups) {
            // Fails if the interface is gone, in which case so is the membership.
            let _ = match group {
                IpAddr::V4(v4) => {
                    socket.leave_multicast_v4_n(v4, &InterfaceIndexOrAddress::Index(*index))
                }
                IpAddr::V6(v6) => socket.leave_multicast_v6(v6, *index),
            };
        }
        self.joined.retain(|known| groups.contains(known));
        let mut last_error = None;
        for (group, index) in groups {
            let joined = match group {
                IpAddr::V4(v4) => {
                    socket.join_multicast_v4_n(v4, &InterfaceIndexOrAddress::Index(*index))
                }
                IpAddr::V6(v6) => socket.join_multicast_v6(v6, *index),
            };
            match joined {
                // `AddrInUse` means that the socket has joined the group already.
                Err(error) if error.kind() != io::ErrorKind::AddrInUse => last_error = Some(error),
                Ok(()) | Err(_) => _ = self.joined.insert((*group, *index)),
            }
        }
        (self.joined.len(), last_error)
    }
}

/// Sends announcements and replies for one address family.
#[derive(Debug)]
pub(super) struct Sender {
    pub(super) socket: UdpSocket,
}

impl Sender {
    /// Binds an ephemeral port in the address family of `target`.
    pub(super) fn bind(target: &UdpTarget) -> io::Result<Self> {
        let socket = new_socket(target.address())?;
        if target.address().is_ipv4() {
            socket.set_broadcast(true)?;
            socket.set_multicast_loop_v4(true)?;
        } else {
            socket.set_multicast_loop_v6(true)?;
        }
        Ok(Self { socket: bound(&socket, wildcard(target.address(), 0))? })
    }

    /// Sends `packet` to `target` on each suitable interface. Returns the number of packets sent
    /// and the last error.
    pub(super) async fn announce(
        &self,
        target: &UdpTarget,
        networks: &Networks,
        packet: &[u8],
    ) -> (usize, Option<io::Error>) {
        let mut sent = 0;
        let mut last_error = None;
        for (interface, address) in destinations(target, networks) {
            let result = match self.set_interface(&interface, target) {
                Ok(()) => self.socket.send_to(packet, address).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(_) => sent += 1,
                Err(error) => last_error = Some(error),
            }
        }
        (sent, last_error)
    }

    /// Sets the outgoing interface and hop limit for the next multicast packet.
    fn set_interface(&self, interface: &OutgoingInterface, target: &UdpTarget) -> io::Result<()> {
        let socket = SockRef::from(&self.socket);
        match interface {
            OutgoingInterface::Routed => Ok(()),
            OutgoingInterface::V4(address) => {
                socket.set_multicast_if_v4(address)?;
                socket.set_multicast_ttl_v4(hops(target.address().ip()))
            }
            OutgoingInterface::V6(index) => {
                socket.set_multicast_if_v6(*index)?;
                socket.set_multicast_hops_v6(hops(target.address().ip()))
            }
        }
    }
}

/// The outgoing interface of a packet.
enum OutgoingInterface {
    /// Chosen by the routing table.
    Routed,
    /// Chosen by address.
    V4(Ipv4Addr),
    /// Chosen by index.
    V6(u32),
}

/// Expands `target` into the interface and destination of each packet to send.
fn destinations(target: &UdpTarget, networks: &Networks) -> Vec<(OutgoingInterface, SocketAddr)> {
    let address = target.address();
    match address {
        SocketAddr::V4(v4) if target.is_multicast() => networks
            .multicast_interfaces_v4()
            .map(|(_, own)| (OutgoingInterface::V4(own), v4.into()))
            .collect(),
        SocketAddr::V6(v6) => {
            // A link-local group is distinct on each interface; the scope id selects one.
            let on = |index| SocketAddrV6::new(*v6.ip(), v6.port(), 0, index);
            let interfaces = networks.multicast_interfaces_v6(v6.scope_id());
            interfaces.map(|index| (OutgoingInterface::V6(index), on(index).into())).collect()
        }
        SocketAddr::V4(v4) if target.is_limited_broadcast() => {
            let own = networks.broadcasts();
            own.map(|ip| (OutgoingInterface::Routed, (ip, v4.port()).into())).collect()
        }
        SocketAddr::V4(_) => vec![(OutgoingInterface::Routed, address)],
    }
}

/// The (group, interface index) pairs to join for `target`. Empty for a broadcast target.
pub(super) fn groups(target: &UdpTarget, networks: &Networks) -> Vec<(IpAddr, u32)> {
    let ip = target.address().ip();
    match target.address() {
        _ if !target.is_multicast() => Vec::new(),
        SocketAddr::V4(_) => {
            networks.multicast_interfaces_v4().map(|(index, _)| (ip, index)).collect()
        }
        SocketAddr::V6(v6) => {
            networks.multicast_interfaces_v6(v6.scope_id()).map(|index| (ip, index)).collect()
        }
    }
}

/// The hop limit for a group. IPv6 groups are also limited by their scope.
const fn hops(group: IpAddr) -> u32 {
    match group {
        IpAddr::V4(v4) if matches!(v4.octets(), [224, 0, 0, _]) => 1,
        // These four bits are the scope: 1 is interface-local and 2 is link-local.
        IpAddr::V6(v6) if v6.octets()[1] & 0x0f <= 2 => 1,
        _ => SITE_HOPS,
    }
}

/// The wildcard address in the family of `like`.
fn wildcard(like: SocketAddr, port: u16) -> SocketAddr {
    match like {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, port).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, port).into(),
    }
}

fn new_socket(like: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(like), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_nonblocking(true)?;
    if like.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    Ok(socket)
}

fn bound(socket: &Socket, address: SocketAddr) -> io::Result<UdpSocket> {
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.try_clone()?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_groups_stay_local() {
        for (group, allowed) in [
            ("224.0.0.251", 1),
            ("239.1.2.3", SITE_HOPS),
            ("ff02::b3b", 1),
            ("ff12::b3b", 1),
            ("ff05::b3b", SITE_HOPS),
        ] {
            assert_eq!(hops(group.parse().unwrap()), allowed, "{group}");
        }
    }
}
