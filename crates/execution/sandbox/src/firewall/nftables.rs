//! A minimal nftables client, whose tables each have one chain for all IPv4 and IPv6 packets that
//! leave: those of the namespace's own processes, and those that it forwards for containers.
//! The numbers of attributes are those of `linux/netfilter/nf_tables.h`.

use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;

use libc::{NFT_CMP_EQ, NFT_CMP_GTE, NFT_CMP_LTE, NFT_CMP_NEQ};
use rustix::net::{RecvFlags, SendFlags};

use crate::bridge_addresses::INTERFACE;

/// A batch must fit the socket's buffer, and a rule has about 300 bytes.
const RULES_PER_BATCH: usize = 64;

const NLMSGHDR_BYTES: usize = 16;
const DNS_PORT: u16 = 53;

/// The ICMPv6 types of a neighbor solicitation and a neighbor advertisement (RFC 4861).
const NEIGHBOR_DISCOVERY: [u8; 2] = [135, 136];

/// The first rule that matches a packet decides. Without one, the packet is accepted.
pub(super) enum Rule {
    /// Packets that do not cross the bridge.
    AcceptInternal,
    /// IPv6 finds its gateway by these packets, which only the kernel can send.
    AcceptNeighborDiscovery,
    /// Packets to port 53 of this address, with this IP protocol.
    AcceptDns(IpAddr, u8),
    /// Packets to these addresses. The sender gets an error, and need not wait for a timeout.
    Reject(RangeInclusive<IpAddr>),
}

impl Rule {
    pub(super) fn accept_dns(server: IpAddr) -> [Self; 2] {
        [libc::IPPROTO_UDP, libc::IPPROTO_TCP]
            .map(|protocol| Self::AcceptDns(server, protocol as u8))
    }

    fn expressions(&self) -> Vec<u8> {
        let transport =
            |offset, length| payload(libc::NFT_PAYLOAD_TRANSPORT_HEADER, offset, length);
        let protocol = |number| meta_equals(libc::NFT_META_L4PROTO, &[number]);
        match self {
            Self::AcceptInternal => {
                let name = [INTERFACE.as_bytes(), b"\0"].concat();
                [meta(libc::NFT_META_OIFNAME), compare(NFT_CMP_NEQ, &name), accept()].concat()
            }
            Self::AcceptNeighborDiscovery => [
                meta_equals(libc::NFT_META_NFPROTO, &[libc::NFPROTO_IPV6 as u8]),
                protocol(libc::IPPROTO_ICMPV6 as u8),
                transport(0, 1),
                compare(NFT_CMP_GTE, &NEIGHBOR_DISCOVERY[..1]),
                compare(NFT_CMP_LTE, &NEIGHBOR_DISCOVERY[1..]),
                accept(),
            ]
            .concat(),
            Self::AcceptDns(server, number) => [
                destination_in(&(*server..=*server)),
                protocol(*number),
                transport(2, 2),
                compare(NFT_CMP_EQ, &DNS_PORT.to_be_bytes()),
                accept(),
            ]
            .concat(),
            Self::Reject(range) => [destination_in(range), reject()].concat(),
        }
    }
}

/// Creates a table and its empty chain, which has the same name. A chain for each hook leads there.
pub(super) fn create_chain(socket: &OwnedFd, name: &[u8]) -> io::Result<()> {
    let table = attribute(1, name);
    let chain = [table.clone(), attribute(3, name)].concat();
    let mut requests =
        vec![(libc::NFT_MSG_NEWTABLE, table.clone()), (libc::NFT_MSG_NEWCHAIN, chain)];
    for (base, hook) in
        [(&b"output\0"[..], libc::NF_INET_LOCAL_OUT), (b"forward\0", libc::NF_INET_FORWARD)]
    {
        // The hook's number and priority.
        let hook = nested(4, &[number(1, hook), number(2, 0)]);
        // The chain's table, name, hook and type.
        let chain = [table.clone(), attribute(3, base), hook, attribute(7, b"filter\0")];
        requests.push((libc::NFT_MSG_NEWCHAIN, chain.concat()));
        requests.push(new_rule(
            name,
            base,
            verdict(&[number(1, libc::NFT_JUMP), attribute(2, name)]),
        ));
    }
    commit(socket, &requests)
}

fn new_rule(table: &[u8], chain: &[u8], expressions: Vec<u8>) -> (i32, Vec<u8>) {
    let body = [attribute(1, table), attribute(2, chain), nested(4, &[expressions])];
    (libc::NFT_MSG_NEWRULE, body.concat())
}

pub(super) fn delete_table(socket: &OwnedFd, name: &[u8]) -> io::Result<()> {
    commit(socket, &[(libc::NFT_MSG_DELTABLE, attribute(1, name))])
}

/// Appends rules to the chain.
pub(super) fn append(
    socket: &OwnedFd,
    name: &[u8],
    rules: impl Iterator<Item = Rule>,
) -> io::Result<()> {
    let requests = Vec::from_iter(rules.map(|rule| new_rule(name, name, rule.expressions())));
    requests.chunks(RULES_PER_BATCH).try_for_each(|batch| commit(socket, batch))
}

/// Sends requests, each a type and its attributes, as one transaction. The kernel handles it within
/// the call. Only the last request asks for an acknowledgement, which any error precedes.
fn commit(socket: &OwnedFd, requests: &[(i32, Vec<u8>)]) -> io::Result<()> {
    let mut batch = message(libc::NFNL_MSG_BATCH_BEGIN, 0, &[]);
    for (index, (kind, attributes)) in requests.iter().enumerate() {
        let ack = if index + 1 == requests.len() { libc::NLM_F_ACK } else { 0 };
        // In a deletion, these bits have other meanings.
        let is_new = *kind != libc::NFT_MSG_DELTABLE;
        let flags = ack | if is_new { libc::NLM_F_CREATE | libc::NLM_F_APPEND } else { 0 };
        batch.extend(message(libc::NFNL_SUBSYS_NFTABLES << 8 | kind, flags, attributes));
    }
    batch.extend(message(libc::NFNL_MSG_BATCH_END, 0, &[]));
    rustix::net::send(socket, &batch, SendFlags::empty())?;
    // An `nlmsgerr` begins with a negative error number, or with 0.
    let mut answer = [0xff; NLMSGHDR_BYTES + 4];
    rustix::net::recv(socket, &mut answer, RecvFlags::DONTWAIT)?;
    let [.., a, b, c, d] = answer;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(-code)),
    }
}

fn message(kind: i32, flags: i32, attributes: &[u8]) -> Vec<u8> {
    // The family, the version, and the subsystem of a batch.
    let nfgenmsg = [libc::NFPROTO_INET as u8, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8];
    let parts: [&[u8]; 6] = [
        // nlmsghdr: length, type, flags, sequence number and port.
        &((NLMSGHDR_BYTES + nfgenmsg.len() + attributes.len()) as u32).to_ne_bytes(),
        &(kind as u16).to_ne_bytes(),
        &((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes(),
        &[0; 8],
        &nfgenmsg,
        attributes,
    ];
    parts.concat()
}

fn destination_in(range: &RangeInclusive<IpAddr>) -> Vec<u8> {
    let [first, last] = [range.start(), range.end()].map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let (family, offset) =
        if range.start().is_ipv4() { (libc::NFPROTO_IPV4, 16) } else { (libc::NFPROTO_IPV6, 24) };
    [
        meta_equals(libc::NFT_META_NFPROTO, &[family as u8]),
        payload(libc::NFT_PAYLOAD_NETWORK_HEADER, offset, first.len() as i32),
        compare(NFT_CMP_GTE, &first),
        compare(NFT_CMP_LTE, &last),
    ]
    .concat()
}

fn meta_equals(key: i32, value: &[u8]) -> Vec<u8> {
    [meta(key), compare(NFT_CMP_EQ, value)].concat()
}

/// Loads a property of the packet into the register.
fn meta(key: i32) -> Vec<u8> {
    expression(b"meta\0", &[number(1, libc::NFT_REG_1), number(2, key)])
}

/// Loads bytes of a header into the register.
fn payload(header: i32, offset: i32, length: i32) -> Vec<u8> {
    let register = number(1, libc::NFT_REG_1);
    expression(b"payload\0", &[register, number(2, header), number(3, offset), number(4, length)])
}

/// Ends the rule unless the register compares like this with `value`, byte by byte.
fn compare(operator: i32, value: &[u8]) -> Vec<u8> {
    let value = nested(3, &[attribute(1, value)]);
    expression(b"cmp\0", &[number(1, libc::NFT_REG_1), number(2, operator), value])
}

fn accept() -> Vec<u8> {
    verdict(&[number(1, libc::NF_ACCEPT)])
}

/// `attributes` are the verdict's code, and the chain of a jump.
fn verdict(attributes: &[Vec<u8>]) -> Vec<u8> {
    let verdict = nested(2, attributes);
    expression(b"immediate\0", &[number(1, libc::NFT_REG_VERDICT), nested(2, &[verdict])])
}

fn reject() -> Vec<u8> {
    let code = attribute(2, &[libc::NFT_REJECT_ICMPX_ADMIN_PROHIBITED as u8]);
    expression(b"reject\0", &[number(1, libc::NFT_REJECT_ICMPX_UNREACH), code])
}

fn expression(name: &[u8], attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[attribute(1, name), nested(2, attributes)])
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | libc::NLA_F_NESTED as u16, &attributes.concat())
}

fn number(kind: u16, value: i32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

/// An `nlattr`: the length, the type, the value and its padding.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len();
    let mut bytes = [&(length as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(length.next_multiple_of(4), 0);
    bytes
}
