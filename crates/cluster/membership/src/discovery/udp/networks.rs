//! The host's network interfaces, with their broadcast and multicast capabilities. UDP discovery
//! uses them to decide where to announce and listen.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr},
};

use getifs::Flags;

/// How many interfaces are announced on and listened to for each group: Linux lets a socket join 20
/// groups.
pub(super) const MAX_INTERFACES: usize = 16;
/// Networks with longer prefixes have no broadcast address (RFC 3021).
const MAX_BROADCAST_PREFIX: u8 = 30;

/// An interface that is up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NetworkInterface {
    pub(super) index: u32,
    pub(super) is_loopback: bool,
    pub(super) is_multicast: bool,
    /// Its IPv4 addresses, each with its prefix length.
    pub(super) v4: Vec<(Ipv4Addr, u8)>,
    pub(super) has_v6: bool,
}

/// The interfaces that are up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Networks(Vec<NetworkInterface>);

/// Which hosts a packet to an IPv4 address reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// Every host in one of this host's networks.
    Network,
    /// Programs on this host.
    Loopback,
    /// Only this host: the address is its own unicast address.
    OneHost,
    /// The address is not the broadcast address of any attached network.
    Unknown,
}

impl Networks {
    /// Lists the current interfaces. Blocks briefly.
    ///
    /// # Errors
    /// If the operating system cannot list them.
    pub(super) fn of_host() -> io::Result<Self> {
        let mut interfaces: BTreeMap<u32, NetworkInterface> = BTreeMap::new();
        for interface in getifs::interfaces()? {
            let flags = interface.flags();
            if flags.contains(Flags::UP) {
                let nic = NetworkInterface {
                    index: interface.index(),
                    is_loopback: flags.contains(Flags::LOOPBACK),
                    is_multicast: flags.contains(Flags::MULTICAST),
                    ..NetworkInterface::default()
                };
                interfaces.insert(nic.index, nic);
            }
        }
        for network in getifs::interface_addrs()? {
            let Some(nic) = interfaces.get_mut(&network.index()) else { continue };
            match network.addr() {
                IpAddr::V4(v4) => nic.v4.push((v4, network.prefix_len())),
                IpAddr::V6(_) => nic.has_v6 = true,
            }
        }
        Ok(Self(interfaces.into_values().collect()))
    }

    /// The broadcast addresses of all networks but loopback, at most [`MAX_INTERFACES`].
    pub(super) fn broadcasts(&self) -> impl Iterator<Item = Ipv4Addr> {
        let external = self.0.iter().filter(|nic| !nic.is_loopback);
        external
            .flat_map(|nic| &nic.v4)
            .filter_map(|network| broadcast(*network))
            .take(MAX_INTERFACES)
    }

    /// The index and one address of each interface with IPv4 where groups can be joined, at most
    /// [`MAX_INTERFACES`].
    pub(super) fn multicast_interfaces_v4(&self) -> impl Iterator<Item = (u32, Ipv4Addr)> {
        let multicast = self.0.iter().filter(|nic| nic.is_multicast);
        multicast.filter_map(|nic| Some((nic.index, nic.v4.first()?.0))).take(MAX_INTERFACES)
    }

    /// Interfaces with IPv6 where groups can be joined, at most [`MAX_INTERFACES`]; only that of
    /// `scope` if it is not 0.
    pub(super) fn multicast_interfaces_v6(&self, scope: u32) -> impl Iterator<Item = u32> {
        let multicast = self.0.iter().filter(|nic| nic.is_multicast && nic.has_v6);
        multicast
            .map(|nic| nic.index)
            .filter(move |index| scope == 0 || *index == scope)
            .take(MAX_INTERFACES)
    }

    pub(super) fn reach(&self, address: Ipv4Addr) -> Reach {
        let networks =
            self.0.iter().flat_map(|nic| nic.v4.iter().map(move |network| (nic, *network)));
        let mut reach = Reach::Unknown;
        for (nic, network) in networks {
            if broadcast(network) == Some(address) {
                return if nic.is_loopback { Reach::Loopback } else { Reach::Network };
            }
            if network.0 == address {
                reach = Reach::OneHost;
            }
        }
        reach
    }
}

/// The broadcast address of a network, if it has one.
fn broadcast((address, prefix): (Ipv4Addr, u8)) -> Option<Ipv4Addr> {
    let hosts = u32::MAX.checked_shr(prefix.into()).filter(|_| prefix <= MAX_BROADCAST_PREFIX)?;
    Some(Ipv4Addr::from_bits(address.to_bits() | hosts))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> Networks {
        let nic = |index, address: &str, prefix| NetworkInterface {
            index,
            is_multicast: true,
            v4: vec![(address.parse().unwrap(), prefix)],
            ..NetworkInterface::default()
        };
        Networks(vec![
            NetworkInterface { is_loopback: true, is_multicast: false, ..nic(1, "127.0.0.1", 8) },
            NetworkInterface { has_v6: true, ..nic(2, "10.1.2.3", 16) },
            NetworkInterface { is_multicast: false, ..nic(3, "192.168.7.9", 32) },
            NetworkInterface {
                index: 4,
                is_multicast: true,
                has_v6: true,
                ..NetworkInterface::default()
            },
            nic(5, "192.168.1.5", 31),
        ])
    }

    #[test]
    fn knows_broadcast_addresses() {
        assert!(host().broadcasts().eq(["10.1.255.255".parse::<Ipv4Addr>().unwrap()]));
        for (address, reach) in [
            ("10.1.255.255", Reach::Network),
            ("127.255.255.255", Reach::Loopback),
            ("192.168.7.9", Reach::OneHost),
            ("192.168.1.5", Reach::OneHost),
            ("10.1.2.3", Reach::OneHost),
            ("10.2.255.255", Reach::Unknown),
        ] {
            assert_eq!(host().reach(address.parse().unwrap()), reach, "{address}");
        }
        assert_eq!(broadcast((Ipv4Addr::new(1, 2, 3, 4), 0)), Some(Ipv4Addr::BROADCAST));
    }

    #[test]
    fn knows_where_groups_can_be_joined() {
        assert!(host().multicast_interfaces_v4().map(|(index, _)| index).eq([2, 5]));
        assert!(host().multicast_interfaces_v6(0).eq([2, 4]));
        assert!(host().multicast_interfaces_v6(4).eq([4]));
        assert!(host().multicast_interfaces_v6(3).next().is_none());
    }

    #[test]
    fn sees_this_host() {
        let networks = Networks::of_host().unwrap();
        assert_eq!(
            networks.reach(Ipv4Addr::new(127, 255, 255, 255)),
            Reach::Loopback,
            "{networks:?}"
        );
    }
}
