//! The functions of go-sockaddr templates that filter, sort and slice lists of interface addresses.
//!
//! All functions are pure, and sorting is stable. The crate documentation lists the differences
//! from go-sockaddr's implementation.

use std::cmp::Ordering;

use regex::bytes::{Regex, RegexBuilder};

use crate::address::SockAddr;
use crate::interfaces::{InterfaceAddress, Interfaces};
use crate::{rfc, scope};

/// Memory in bytes that a compiled regular expression may take.
const MAX_REGEX_BYTES: usize = 256 << 10;

/// Nested groups that a regular expression may have.
const MAX_REGEX_DEPTH: u32 = 32;

type Addresses = Vec<InterfaceAddress>;

/// Private addresses are the special-purpose ones of RFC 6890; all others are public.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressClass {
    Private,
    Public,
}

/// `GetDefaultInterfaces`: the addresses of the interface that has the default route.
pub(crate) fn default_interfaces(host: &Interfaces) -> Addresses {
    let of_default =
        |entry: &&InterfaceAddress| Some(entry.interface.name.as_str()) == host.default_interface();
    host.addresses().iter().filter(of_default).cloned().collect()
}

/// `GetPrivateInterfaces` and `GetPublicInterfaces`: forwardable addresses of interfaces that are
/// up, those on the default route first, IPv4 before IPv6, larger networks first.
pub(crate) fn forwardable_interfaces(host: &Interfaces, class: AddressClass) -> Addresses {
    let private = class == AddressClass::Private;
    let orders = [SortOrder::ascending(SortKey::Default), BY_TYPE, BY_SIZE];
    sorted_ips(host, &orders, |InterfaceAddress { address, interface }| {
        interface.flags.up && is_forwardable(address) && is_special_purpose(address) == private
    })
}

/// `GetPrivateIPs` and `GetPublicIPs`: whether or not the interface is up. Public addresses need
/// not be forwardable.
pub(crate) fn all_ips(host: &Interfaces, class: AddressClass) -> Addresses {
    let private = class == AddressClass::Private;
    sorted_ips(host, &[BY_TYPE, BY_SIZE], |InterfaceAddress { address, .. }| {
        is_special_purpose(address) == private && (!private || is_forwardable(address))
    })
}

/// `GetInterfaceIP` and `GetInterfaceIPs`: addresses of the interfaces whose name matches. With
/// `forwardable`, only those that routers forward.
pub(crate) fn of_interface(
    host: &Interfaces,
    name: &str,
    forwardable: bool,
) -> Result<Addresses, String> {
    let regex = compile("name", name)?;
    Ok(sorted_ips(host, &[BY_TYPE, BY_SIZE], |InterfaceAddress { address, interface }| {
        regex.is_match(interface.name.as_bytes()) && (!forwardable || is_forwardable(address))
    }))
}

/// The host's IP addresses that are `wanted`, sorted by `orders`.
fn sorted_ips(
    host: &Interfaces,
    orders: &[SortOrder],
    wanted: impl Fn(&InterfaceAddress) -> bool,
) -> Addresses {
    let mut found: Addresses =
        host.addresses().iter().filter(|entry| wanted(entry)).cloned().collect();
    sort_by(&mut found, orders, host);
    found
}

/// The `include` function or its complement, `exclude`. An address matches if any `|`-separated
/// value does. For networks and RFCs, `include` lists the matches of the first value first.
pub(crate) fn filter(
    include: bool,
    selector: &str,
    value: &str,
    entries: &[InterfaceAddress],
) -> Result<Addresses, String> {
    let predicates = parse_predicates(selector, value)?;
    if !include {
        let left = entries
            .iter()
            .filter(|entry| !predicates.iter().any(|predicate| predicate.matches(entry)));
        return Ok(left.cloned().collect());
    }
    let mut taken = Vec::new();
    for (index, predicate) in predicates.iter().enumerate() {
        let earlier = &predicates[..index];
        let new = entries.iter().filter(|entry| {
            predicate.matches(entry) && !earlier.iter().any(|earlier| earlier.matches(entry))
        });
        taken.extend(new.cloned());
    }
    Ok(taken)
}

/// One filter condition.
enum Predicate {
    Address(Regex),
    Name(Regex),
    Port(Regex),
    Flags(Vec<String>),
    Network(SockAddr),
    Rfc(u64),
    Size(u8),
    Types(Vec<String>),
}

fn parse_predicates(selector: &str, value: &str) -> Result<Vec<Predicate>, String> {
    let lower = || value.to_lowercase().split('|').map(str::to_owned).collect::<Vec<_>>();
    let predicates = match selector.to_lowercase().as_str() {
        "address" => vec![Predicate::Address(compile("address", value)?)],
        "name" => vec![Predicate::Name(compile("name", value)?)],
        "port" => vec![Predicate::Port(compile("port", value)?)],
        "flag" | "flags" => {
            let flags = lower();
            match flags.iter().find(|flag| !FLAGS.contains(&flag.as_str())) {
                Some(flag) => {
                    return Err(format!("unknown flag {flag:?}: use one of {}", FLAGS.join(", ")));
                }
                None => vec![Predicate::Flags(flags)],
            }
        }
        "network" => value
            .split('|')
            .map(|network| network.parse().map(Predicate::Network))
            .collect::<Result<_, _>>()?,
        "rfc" | "rfcs" => value.split('|').map(rfc_predicate).collect::<Result<_, _>>()?,
        "size" => vec![size_predicate(value)?],
        "type" => {
            let types = lower();
            match types.iter().find(|kind| !["ip", "ipv4", "ipv6", "unix"].contains(&kind.as_str()))
            {
                Some(kind) => {
                    return Err(format!("unknown type {kind:?}: use IP, IPv4, IPv6 or UNIX"));
                }
                None => vec![Predicate::Types(types)],
            }
        }
        _ => {
            return Err(format!(
                "unknown selector {selector:?}: use address, flag, name, network, port, rfc, size or type"
            ));
        }
    };
    Ok(predicates)
}

fn rfc_predicate(number: &str) -> Result<Predicate, String> {
    match number.parse::<u64>().ok().filter(|number| rfc::is_known(*number)) {
        Some(number) => Ok(Predicate::Rfc(number)),
        None => {
            let known: Vec<_> = rfc::known().map(|number| number.to_string()).collect();
            Err(format!("unknown RFC {number:?}: use one of {}", known.join(", ")))
        }
    }
}

fn size_predicate(bits: &str) -> Result<Predicate, String> {
    match bits.parse::<u8>() {
        Ok(bits) if bits <= 128 => Ok(Predicate::Size(bits)),
        _ => Err(format!("{bits:?} is not a network mask length: use 0 to 128 bits")),
    }
}

/// As in Go, expressions are unanchored and match in linear time.
fn compile(selector: &str, expression: &str) -> Result<Regex, String> {
    RegexBuilder::new(expression)
        .unicode(false)
        .size_limit(MAX_REGEX_BYTES)
        .dfa_size_limit(MAX_REGEX_BYTES)
        .nest_limit(MAX_REGEX_DEPTH)
        .build()
        .map_err(|error| {
            // The error spans several lines; the last one names the cause.
            let text = error.to_string();
            let last = text.lines().last().unwrap_or_default().trim();
            let why = last.strip_prefix("error: ").unwrap_or(last);
            format!("{expression:?} is not a valid regular expression for {selector:?}: {why}")
        })
}

impl Predicate {
    fn matches(&self, entry: &InterfaceAddress) -> bool {
        let address = &entry.address;
        let interface = &entry.interface;
        match self {
            Self::Address(regex) => regex.is_match(address.to_string().as_bytes()),
            Self::Name(regex) => regex.is_match(interface.name.as_bytes()),
            Self::Port(regex) => regex.is_match(address.port().to_string().as_bytes()),
            Self::Flags(flags) => has_flags(entry, flags),
            Self::Network(network) => network.contains(address),
            Self::Rfc(number) => rfc::contains(*number, address).unwrap_or(false),
            Self::Size(bits) => address.prefix() == *bits,
            Self::Types(types) => {
                types.iter().any(|kind| kind == "ip" || address.kind().eq_ignore_ascii_case(kind))
            }
        }
    }
}

const FLAGS: [&str; 12] = [
    "broadcast",
    "down",
    "forwardable",
    "global unicast",
    "interface-local multicast",
    "link-local multicast",
    "link-local unicast",
    "loopback",
    "multicast",
    "point-to-point",
    "unspecified",
    "up",
];

/// go-sockaddr's rule: the interface has all requested interface flags, or the address has any
/// requested address flag.
fn has_flags(entry: &InterfaceAddress, flags: &[String]) -> bool {
    let has = entry.interface.flags;
    let mut of_interface = flags.iter().filter_map(|flag| match flag.as_str() {
        "broadcast" => Some(has.broadcast),
        "down" => Some(!has.up),
        "loopback" => Some(has.loopback),
        "multicast" => Some(has.multicast),
        "point-to-point" => Some(has.point_to_point),
        "up" => Some(has.up),
        _ => None,
    });
    // `all` alone would be true if no interface flag was requested.
    if let Some(first) = of_interface.next()
        && first
        && of_interface.all(|set| set)
    {
        return true;
    }
    let ip = entry.address.ip();
    flags.iter().any(|flag| match flag.as_str() {
        "forwardable" => is_forwardable(&entry.address),
        "global unicast" => scope::is_global_unicast(ip),
        "interface-local multicast" => scope::is_interface_local_multicast(ip),
        "link-local multicast" => scope::is_link_local_multicast(ip),
        "link-local unicast" => scope::is_link_local_unicast(ip),
        "loopback" => ip.is_loopback(),
        "multicast" => ip.is_multicast(),
        "unspecified" => ip.is_unspecified(),
        _ => false,
    })
}

fn is_forwardable(address: &SockAddr) -> bool {
    !rfc::contains(rfc::NOT_FORWARDABLE, address).unwrap_or(false)
}

fn is_special_purpose(address: &SockAddr) -> bool {
    rfc::contains(rfc::SPECIAL_PURPOSE, address).unwrap_or(false)
}

/// What a list is sorted by.
#[derive(Clone, Copy)]
enum SortKey {
    Address,
    Default,
    Name,
    Port,
    Private,
    Size,
    Type,
}

struct SortOrder {
    key: SortKey,
    descending: bool,
}

const BY_TYPE: SortOrder = SortOrder::ascending(SortKey::Type);
const BY_SIZE: SortOrder = SortOrder::ascending(SortKey::Size);

impl SortOrder {
    const fn ascending(key: SortKey) -> Self {
        Self { key, descending: false }
    }

    fn parse(clause: &str) -> Result<Self, String> {
        let name = clause.trim().to_lowercase();
        let (descending, name) = match name.strip_prefix('-') {
            Some(name) => (true, name),
            None => (false, name.strip_prefix('+').unwrap_or(&name)),
        };
        let key = match name {
            "address" => SortKey::Address,
            "default" => SortKey::Default,
            "name" => SortKey::Name,
            "port" => SortKey::Port,
            "private" => SortKey::Private,
            "size" => SortKey::Size,
            "type" => SortKey::Type,
            _ => {
                return Err(format!(
                    "cannot sort by {clause:?}: use address, default, name, port, private, size or type, \
                     with a leading - for descending"
                ));
            }
        };
        Ok(Self { key, descending })
    }

    fn compare(&self, a: &InterfaceAddress, b: &InterfaceAddress, host: &Interfaces) -> Ordering {
        let order = match self.key {
            SortKey::Address => a.address.cmp_address(&b.address),
            SortKey::Default => {
                let is_default = |entry: &InterfaceAddress| {
                    Some(entry.interface.name.as_str()) == host.default_interface()
                };
                is_default(b).cmp(&is_default(a))
            }
            SortKey::Name => a.interface.name.cmp(&b.interface.name),
            SortKey::Port => a.address.cmp_port(&b.address),
            SortKey::Private => cmp_rfc(rfc::SPECIAL_PURPOSE, &a.address, &b.address),
            SortKey::Size => a.address.cmp_network_size(&b.address),
            SortKey::Type => a.address.cmp_kind(&b.address),
        };
        if self.descending { order.reverse() } else { order }
    }
}

/// Orders addresses within the RFC's blocks first. Addresses of different types are equal unless
/// `a` is within them.
pub(crate) fn cmp_rfc(rfc: u64, a: &SockAddr, b: &SockAddr) -> Ordering {
    let within = |address| rfc::contains(rfc, address).unwrap_or(false);
    if a.kind() != b.kind() && !within(a) {
        Ordering::Equal
    } else if a.kind() != b.kind() {
        Ordering::Less
    } else {
        within(b).cmp(&within(a))
    }
}

/// The `sort` function.
pub(crate) fn sort(
    clauses: &str,
    entries: &[InterfaceAddress],
    host: &Interfaces,
) -> Result<Addresses, String> {
    let orders = clauses.split(',').map(SortOrder::parse).collect::<Result<Vec<_>, _>>()?;
    let mut sorted = entries.to_vec();
    sort_by(&mut sorted, &orders, host);
    Ok(sorted)
}

/// Insertion sort. The orders are not total (addresses of different types compare equal), so the
/// standard sort could panic. It also matches go-sockaddr's result for up to a dozen entries.
fn sort_by(entries: &mut [InterfaceAddress], orders: &[SortOrder], host: &Interfaces) {
    let before = |a: &InterfaceAddress, b: &InterfaceAddress| {
        let mut compared = orders.iter().map(|order| order.compare(a, b, host));
        compared.find(|order| order.is_ne()) == Some(Ordering::Less)
    };
    for end in 1..entries.len() {
        let mut position = end;
        while position > 0 && before(&entries[position], &entries[position - 1]) {
            entries.swap(position, position - 1);
            position -= 1;
        }
    }
}

/// The `unique` function: removes consecutive duplicates by `selector`.
pub(crate) fn unique(selector: &str, entries: &[InterfaceAddress]) -> Result<Addresses, String> {
    let key: fn(&InterfaceAddress) -> String = match selector.to_lowercase().as_str() {
        "address" => |entry| entry.address.to_string(),
        "name" => |entry| entry.interface.name.clone(),
        _ => return Err(format!("cannot make unique by {selector:?}: use address or name")),
    };
    let mut result = entries.to_vec();
    result.dedup_by_key(|entry| key(entry));
    Ok(result)
}

/// The `math` function on every address; see [`SockAddr::math`].
pub(crate) fn math(
    operation: &str,
    value: &str,
    entries: &[InterfaceAddress],
) -> Result<Addresses, String> {
    let moved = entries.iter().map(|entry| {
        let address = entry.address.math(operation, value)?;
        Ok(InterfaceAddress { address, interface: entry.interface.clone() })
    });
    moved.collect()
}

/// The `offset` function. A negative offset counts from the end.
pub(crate) fn offset(
    offset: i64,
    entries: &[InterfaceAddress],
) -> Result<&[InterfaceAddress], String> {
    let distance = usize::try_from(offset.unsigned_abs()).unwrap_or(usize::MAX);
    if distance > entries.len() {
        return Err(format!("offset {offset} is past the end of a list of {}", entries.len()));
    }
    Ok(&entries[if offset < 0 { entries.len() - distance } else { distance }..])
}
