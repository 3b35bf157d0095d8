//! Which addresses are public. Downloads and the runners with the permission `internet` both obey
//! this list.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
    sync::LazyLock,
};

type Range = RangeInclusive<IpAddr>;

/// Non-public IPv4 networks, from IANA's special-purpose address registry (RFC 6890).
const SPECIAL_V4: [(Ipv4Addr, u32); 16] = [
    (Ipv4Addr::new(0, 0, 0, 0), 8),
    (Ipv4Addr::new(10, 0, 0, 0), 8),
    (Ipv4Addr::new(100, 64, 0, 0), 10),
    (Ipv4Addr::new(127, 0, 0, 0), 8),
    // Not in the registry: at this address, a machine at Azure reaches its own host.
    (Ipv4Addr::new(168, 63, 129, 16), 32),
    (Ipv4Addr::new(169, 254, 0, 0), 16),
    (Ipv4Addr::new(172, 16, 0, 0), 12),
    (Ipv4Addr::new(192, 0, 0, 0), 24),
    (Ipv4Addr::new(192, 0, 2, 0), 24),
    (Ipv4Addr::new(192, 88, 99, 0), 24),
    (Ipv4Addr::new(192, 168, 0, 0), 16),
    (Ipv4Addr::new(198, 18, 0, 0), 15),
    (Ipv4Addr::new(198, 51, 100, 0), 24),
    (Ipv4Addr::new(203, 0, 113, 0), 24),
    (Ipv4Addr::new(224, 0, 0, 0), 4),
    (Ipv4Addr::new(240, 0, 0, 0), 4),
];

/// Non-public networks within 2000::/3, the global unicast range.
const SPECIAL_V6: [(Ipv6Addr, u32); 3] = [
    (Ipv6Addr::new(0x2001, 0, 0, 0, 0, 0, 0, 0), 23),
    (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0), 32),
    (Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 0), 20),
];

/// These prefixes precede an IPv4 address: 96 bits for NAT64 (RFC 6052), and 16 for 6to4 (RFC
/// 3056).
const NAT64: u128 = 0x64_ff9b << 96;
const SIX_TO_FOUR: u128 = 0x2002 << 112;

/// Outside of 2000::/3, only an address of NAT64 can be public.
const OUTSIDE_GLOBAL_UNICAST: [(u128, u128); 3] =
    [(0, NAT64 - 1), (NAT64 + (1 << 32), (0x2000 << 112) - 1), (0x4000 << 112, u128::MAX)];

static NOT_PUBLIC: LazyLock<Vec<Range>> = LazyLock::new(|| {
    let v4 = SPECIAL_V4.into_iter().flat_map(|(network, prefix)| all_forms(network, prefix));
    let v6 = SPECIAL_V6.map(|(network, prefix)| v6_network(network.to_bits(), prefix));
    v4.chain(v6).chain(OUTSIDE_GLOBAL_UNICAST.map(|(first, last)| v6_range(first, last))).collect()
});

/// Whether an address is on the public internet.
pub fn is_public(address: IpAddr) -> bool {
    let address = address.to_canonical();
    !NOT_PUBLIC.iter().any(|range| range.contains(&address))
}

/// The addresses that are not public, and each address that leads to one of `machines`. The order
/// of `machines` does not matter.
pub fn closed_ranges(machines: impl IntoIterator<Item = IpAddr>) -> Vec<RangeInclusive<IpAddr>> {
    let machines = BTreeSet::from_iter(machines.into_iter().map(|address| address.to_canonical()));
    let mut ranges = NOT_PUBLIC.clone();
    for address in machines.into_iter().filter(|address| is_public(*address)) {
        match address {
            IpAddr::V4(address) => ranges.extend(all_forms(address, 32)),
            IpAddr::V6(_) => ranges.push(address..=address),
        }
    }
    ranges
}

/// An IPv4 network, and the IPv6 networks that lead to it.
fn all_forms(network: Ipv4Addr, prefix: u32) -> [Range; 3] {
    let last = network | Ipv4Addr::from_bits(u32::MAX.unbounded_shr(prefix));
    let bits = u128::from(network.to_bits());
    [
        network.into()..=last.into(),
        v6_network(NAT64 | bits, 96 + prefix),
        v6_network(SIX_TO_FOUR | bits << 80, 16 + prefix),
    ]
}

fn v6_network(first: u128, prefix: u32) -> Range {
    v6_range(first, first | u128::MAX.unbounded_shr(prefix))
}

fn v6_range(first: u128, last: u128) -> Range {
    Ipv6Addr::from_bits(first).into()..=Ipv6Addr::from_bits(last).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Those of `addresses` that stay open beside two machines.
    fn open(addresses: &str) -> Vec<&str> {
        let machines = ["::ffff:11.0.0.5", "2a00::5", "10.0.0.5"].map(|it| it.parse().unwrap());
        let closed = closed_ranges(machines);
        let is_closed = |address: IpAddr| closed.iter().any(|range| range.contains(&address));
        addresses.split_whitespace().filter(|it| !is_closed(it.parse().unwrap())).collect()
    }

    #[test]
    fn closes_each_form_of_a_private_address_or_a_machine() {
        let closed = "0.0.0.0 10.0.0.0 10.255.255.255 100.127.255.255 127.0.0.1 168.63.129.16
            169.254.169.254 172.31.255.255 198.19.255.2 224.0.0.1 255.255.255.255
            :: ::1 ::10.0.0.1 ::ffff:10.0.0.1 ::ffff:11.0.0.5 64:ff9b::10.0.0.1 64:ff9b::1:0:0
            64:ff9b::169.254.169.254 64:ff9b:1::1 2002:a00:1::1 2002:aff:ffff:ffff::1 2001::1
            1fff:ffff::1 4000:: fd00::2 fd00:ec2::254 fe80::2 ff02::1
            11.0.0.5 64:ff9b::11.0.0.5 2002:b00:5::1 2002:b00:5:ffff::1 2a00::5";
        assert_eq!(open(closed), [""; 0]);
    }

    #[test]
    fn leaves_their_neighbours_open() {
        let neighbours = "1.0.0.0 9.255.255.255 11.0.0.0 11.0.0.4 11.0.0.6 100.128.0.0 172.32.0.0
            168.63.129.17 223.255.255.255 64:ff9b::11.0.0.6 2002:b00:6::1 2000:: 2001:200::
            2a00::4 2a00::6 3ffe:ffff::1";
        assert_eq!(open(neighbours), Vec::from_iter(neighbours.split_whitespace()));
    }
}
