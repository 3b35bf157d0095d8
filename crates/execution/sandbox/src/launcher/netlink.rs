//! A minimal rtnetlink(7) client that adds addresses and routes to a sandbox's network namespace.
//! Used by `network` and `bridge`.

use std::net::{IpAddr, Ipv6Addr};

use rustix::io::Result;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType};

/// Adds an address to the interface with `index`, without waiting for duplicate address detection.
/// An IPv4 address gets host scope.
pub(super) fn add_address(index: u32, address: IpAddr, prefix_bits: u8) -> Result<()> {
    let (family, octets) = match address {
        IpAddr::V4(address) => (libc::AF_INET, address.octets().to_vec()),
        IpAddr::V6(address) => (libc::AF_INET6, address.octets().to_vec()),
    };
    let start = [family as u8, prefix_bits, libc::IFA_F_NODAD as u8, libc::RT_SCOPE_HOST];
    let ifaddrmsg = [start, index.to_ne_bytes()].concat();
    create(libc::RTM_NEWADDR, &ifaddrmsg, libc::IFA_LOCAL, &octets)
}

pub(super) fn add_default_route(gateway: Ipv6Addr) -> Result<()> {
    // The zeros are the lengths of both prefixes, the type of service, and the flags.
    let kind =
        [libc::RT_TABLE_MAIN, libc::RTPROT_STATIC, libc::RT_SCOPE_UNIVERSE, libc::RTN_UNICAST];
    let rtmsg = [[libc::AF_INET6 as u8, 0, 0, 0], kind, [0; 4]].concat();
    create(libc::RTM_NEWROUTE, &rtmsg, libc::RTA_GATEWAY, &gateway.octets())
}

/// Sends a request with one attribute. The kernel handles it within the call; its answer is not
/// read.
fn create(request: u16, header: &[u8], attribute: u16, value: &[u8]) -> Result<()> {
    const NLMSGHDR_BYTES: usize = 16;
    const RTATTR_BYTES: usize = 4;
    let attribute_bytes = RTATTR_BYTES + value.len();
    let parts: [&[u8]; 8] = [
        // nlmsghdr: length, type, flags, sequence number and port.
        &((NLMSGHDR_BYTES + header.len() + attribute_bytes) as u32).to_ne_bytes(),
        &request.to_ne_bytes(),
        &((libc::NLM_F_REQUEST | libc::NLM_F_CREATE) as u16).to_ne_bytes(),
        &[0; 8],
        header,
        // rtattr: length, type and value.
        &(attribute_bytes as u16).to_ne_bytes(),
        &attribute.to_ne_bytes(),
        value,
    ];
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    )?;
    rustix::net::send(socket, &parts.concat(), SendFlags::empty()).map(drop)
}
