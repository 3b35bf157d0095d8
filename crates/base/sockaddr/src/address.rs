//! Socket addresses in go-sockaddr's model: an IP address with a prefix and an optional port, or a
//! Unix socket path.
//!
//! No operation panics. Arithmetic wraps where go-sockaddr specifies it.

use std::cmp::Ordering;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// An address that an interface may carry, or that a filter names.
///
/// A prefix is at most 32 (IPv4) or 128 (IPv6) bits; [`SockAddr::v4`] and [`SockAddr::v6`] clamp
/// it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SockAddr {
    /// An IPv4 address in its network.
    V4 {
        /// The host's address, not masked by the prefix.
        ip: Ipv4Addr,
        /// Length of the network's prefix in bits, 0 to 32.
        prefix: u8,
        /// Port, 0 for none.
        port: u16,
    },
    /// An IPv6 address in its network.
    V6 {
        /// The host's address, not masked by the prefix.
        ip: Ipv6Addr,
        /// Length of the network's prefix in bits, 0 to 128.
        prefix: u8,
        /// Port, 0 for none.
        port: u16,
    },
    /// A Unix socket.
    Unix {
        /// The socket's path in the file system.
        path: String,
    },
}

impl SockAddr {
    /// An IPv4 address without a port. `prefix` is clamped to 32.
    pub fn v4(ip: Ipv4Addr, prefix: u8) -> Self {
        Self::V4 { ip, prefix: prefix.min(32), port: 0 }
    }

    /// An IPv6 address without a port. `prefix` is clamped to 128.
    pub fn v6(ip: Ipv6Addr, prefix: u8) -> Self {
        Self::V6 { ip, prefix: prefix.min(128), port: 0 }
    }

    /// An address as an operating system reports it. IPv4-mapped IPv6 addresses become IPv4.
    pub fn of_ip(ip: IpAddr, prefix: u8) -> Self {
        match ip {
            IpAddr::V4(ip) => Self::v4(ip, prefix),
            IpAddr::V6(ip) => match ip.to_ipv4_mapped() {
                // The IPv4 address is the last 32 of the 128 bits.
                Some(v4) => Self::v4(v4, prefix.saturating_sub(96)),
                None => Self::v6(ip, prefix),
            },
        }
    }

    /// `IPv4`, `IPv6` or `UNIX`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::V4 { .. } => "IPv4",
            Self::V6 { .. } => "IPv6",
            Self::Unix { .. } => "UNIX",
        }
    }

    /// The IP address, none for a Unix socket.
    pub fn ip(&self) -> Option<IpAddr> {
        match self {
            Self::V4 { ip, .. } => Some((*ip).into()),
            Self::V6 { ip, .. } => Some((*ip).into()),
            Self::Unix { .. } => None,
        }
    }

    /// The port, 0 for none.
    pub fn port(&self) -> u16 {
        match self {
            Self::V4 { port, .. } | Self::V6 { port, .. } => *port,
            Self::Unix { .. } => 0,
        }
    }

    /// Length of the network's prefix in bits, none for a Unix socket.
    pub fn prefix(&self) -> Option<u8> {
        match self {
            Self::V4 { prefix, .. } | Self::V6 { prefix, .. } => Some(*prefix),
            Self::Unix { .. } => None,
        }
    }

    /// The address as a number, and the mask of its bits past the prefix; none for a Unix socket.
    fn bits(&self) -> Option<(u128, u128)> {
        match self {
            Self::V4 { ip, prefix, .. } => Some((ip.to_bits().into(), host_mask(32, *prefix))),
            Self::V6 { ip, prefix, .. } => Some((ip.to_bits(), host_mask(128, *prefix))),
            Self::Unix { .. } => None,
        }
    }

    /// An address of the same type without a port; none for a Unix socket. IPv4 takes `bits` modulo
    /// 2^32.
    fn with_bits(&self, bits: u128, prefix: u8) -> Option<Self> {
        match self {
            Self::V4 { .. } => Some(Self::v4(Ipv4Addr::from_bits(bits as u32), prefix)),
            Self::V6 { .. } => Some(Self::v6(Ipv6Addr::from_bits(bits), prefix)),
            Self::Unix { .. } => None,
        }
    }

    /// First and last address of the network, as numbers; none for a Unix socket.
    fn range(&self) -> Option<(u128, u128)> {
        self.bits().map(|(bits, host)| (bits & !host, bits | host))
    }

    /// First and last host address. IPv4 networks larger than /31 reserve both of their ends.
    fn usable_range(&self) -> Option<(u128, u128)> {
        let reserved = u128::from(matches!(self, Self::V4 { prefix: 0..31, .. }));
        self.range().map(|(first, last)| (first + reserved, last - reserved))
    }

    /// Whether the whole network of `other` lies in the network of `self`.
    pub fn contains(&self, other: &Self) -> bool {
        match (self.range(), other.range()) {
            (Some((first, last)), Some((other_first, other_last))) => {
                self.kind() == other.kind() && first <= other_first && last >= other_last
            }
            _ => false,
        }
    }

    /// The network address, with the same prefix. A Unix socket is returned unchanged.
    pub fn network(&self) -> Self {
        let network = self.range().zip(self.prefix());
        network
            .and_then(|((first, _), prefix)| self.with_bits(first, prefix))
            .unwrap_or_else(|| self.clone())
    }

    /// The address alone, without its network, with its port.
    pub fn host(&self) -> Self {
        let mut host = self.clone();
        match &mut host {
            Self::V4 { prefix, .. } => *prefix = 32,
            Self::V6 { prefix, .. } => *prefix = 128,
            Self::Unix { .. } => {}
        }
        host
    }

    /// The network's mask written as an address, none for a Unix socket.
    pub fn netmask(&self) -> Option<IpAddr> {
        let (_, host) = self.bits()?;
        self.with_bits(!host, 0)?.ip()
    }

    /// The broadcast address of an IPv4 network.
    pub fn broadcast(&self) -> Option<Ipv4Addr> {
        let (_, last) = self.range()?;
        matches!(self, Self::V4 { .. }).then(|| Ipv4Addr::from_bits(last as u32))
    }

    /// The first host address. Skips the network address in IPv4 networks larger than /31.
    pub fn first_usable(&self) -> Option<IpAddr> {
        let (first, _) = self.usable_range()?;
        self.with_bits(first, 0)?.ip()
    }

    /// The last host address. Skips the broadcast address in IPv4 networks larger than /31.
    pub fn last_usable(&self) -> Option<IpAddr> {
        let (_, last) = self.usable_range()?;
        self.with_bits(last, 0)?.ip()
    }

    /// The bytes of the address, most significant first; empty for a Unix socket.
    pub fn octets(&self) -> Vec<u8> {
        match self {
            Self::V4 { ip, .. } => ip.octets().to_vec(),
            Self::V6 { ip, .. } => ip.octets().to_vec(),
            Self::Unix { .. } => Vec::new(),
        }
    }

    /// Looks up an attribute for `attr` and `join` by its lowercase name. `None` if this address
    /// type lacks it.
    pub fn attribute(&self, name: &str) -> Option<String> {
        let text = |ip: Option<IpAddr>| ip.map(ip_text);
        match (name, self) {
            ("string", _) => Some(self.to_string()),
            ("type", _) => Some(self.kind().to_owned()),
            ("path", Self::Unix { path }) => Some(path.clone()),
            (_, Self::Unix { .. }) => None,
            ("address", _) => text(self.ip()),
            ("host", _) => Some(self.host().to_string()),
            ("port", _) => Some(self.port().to_string()),
            ("network", _) => text(self.network().ip()),
            ("netmask", _) => text(self.netmask()),
            ("first_usable", _) => text(self.first_usable()),
            ("last_usable", _) => text(self.last_usable()),
            ("mask_bits", _) => self.prefix().map(|bits| bits.to_string()),
            ("octets", _) => {
                Some(self.octets().iter().map(u8::to_string).collect::<Vec<_>>().join(" "))
            }
            ("binary", _) => Some(self.octets().iter().map(|byte| format!("{byte:08b}")).collect()),
            ("hex", _) => Some(self.octets().iter().map(|byte| format!("{byte:02x}")).collect()),
            ("broadcast", Self::V4 { .. }) => self.broadcast().map(|ip| ip.to_string()),
            ("uint32", Self::V4 { ip, .. }) => Some(ip.to_bits().to_string()),
            ("uint128", Self::V6 { ip, .. }) => Some(ip.to_bits().to_string()),
            ("size", _) => self.bits().map(|(_, host)| network_size(host)),
            _ => None,
        }
    }

    /// The `math` function. `address` adds to the address, wrapping around the address space.
    /// `network` counts from the network's start (or end, if negative), wrapping within it. `mask`
    /// keeps the leading bits.
    ///
    /// # Errors
    /// If the operation is unknown, the value is invalid, or this is a Unix socket.
    pub fn math(&self, operation: &str, value: &str) -> Result<Self, String> {
        let operation = operation.to_lowercase();
        if !matches!(operation.as_str(), "address" | "network" | "mask") {
            return Err(format!("unknown operation {operation:?}: use address, network or mask"));
        }
        let signed = value.starts_with(['+', '-']);
        if operation != "mask" && !signed {
            return Err(format!(
                "operation {operation:?} needs a sign before its value (+1, -1), got {value:?}"
            ));
        }
        let number = if operation == "mask" && signed { None } else { value.parse::<i64>().ok() };
        number.and_then(|number| self.calculate(&operation, number)).ok_or_else(|| {
            let kind = self.kind();
            format!("invalid value {value:?} for operation {operation:?} on {kind} addresses")
        })
    }

    /// Returns `None` if `number` is out of range: a mask is at most as long as the address, and an
    /// offset for IPv4 has 32 bits plus a sign, as in go-sockaddr.
    fn calculate(&self, operation: &str, number: i64) -> Option<Self> {
        let (bits, host) = self.bits()?;
        let prefix = self.prefix()?;
        let width: u8 = if matches!(self, Self::V4 { .. }) { 32 } else { 128 };
        // In two's complement, so that a negative offset counts backwards.
        let offset = i128::from(number).cast_unsigned();
        match operation {
            "mask" => {
                let kept = u8::try_from(number).ok().filter(|kept| *kept <= width)?;
                self.with_bits(bits & !host_mask(width, kept), kept.min(prefix))
            }
            _ if width == 32 && !(-(1i64 << 32)..1i64 << 32).contains(&number) => None,
            "address" => self.with_bits(bits.wrapping_add(offset), prefix),
            // `network`: 0 is the first address of the network, and -1 the last.
            _ => self.with_bits((bits & !host) | (offset & host), prefix),
        }
    }

    /// Order by address. Addresses of different types are not ordered (equal), as in go-sockaddr.
    pub fn cmp_address(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::V4 { ip: a, .. }, Self::V4 { ip: b, .. }) => a.cmp(b),
            (Self::V6 { ip: a, .. }, Self::V6 { ip: b, .. }) => a.cmp(b),
            (Self::Unix { path: a }, Self::Unix { path: b }) => a.cmp(b),
            _ => Ordering::Equal,
        }
    }

    /// Order by port; a Unix socket is equal to everything.
    pub fn cmp_port(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Unix { .. }, _) | (_, Self::Unix { .. }) => Ordering::Equal,
            _ => self.port().cmp(&other.port()),
        }
    }

    /// Order by network size, the larger network first; different types are equal.
    pub fn cmp_network_size(&self, other: &Self) -> Ordering {
        if self.kind() == other.kind() {
            self.prefix().cmp(&other.prefix())
        } else {
            Ordering::Equal
        }
    }

    /// Order by type: Unix, IPv4, IPv6.
    pub fn cmp_kind(&self, other: &Self) -> Ordering {
        let rank = |address: &Self| match address {
            Self::Unix { .. } => 0,
            Self::V4 { .. } => 1,
            Self::V6 { .. } => 2,
        };
        rank(self).cmp(&rank(other))
    }
}

/// Endpoints as `ip:port`, hosts as `ip`, all else as `ip/prefix`.
impl fmt::Display for SockAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V4 { ip, port, .. } if *port != 0 => write!(f, "{ip}:{port}"),
            Self::V6 { ip, port, .. } if *port != 0 => {
                write!(f, "[{}]:{port}", ip_text((*ip).into()))
            }
            Self::V4 { ip, prefix: 32, .. } => write!(f, "{ip}"),
            Self::V6 { ip, prefix: 128, .. } => f.write_str(&ip_text((*ip).into())),
            Self::V4 { ip, prefix, .. } => write!(f, "{ip}/{prefix}"),
            Self::V6 { ip, prefix, .. } => write!(f, "{}/{prefix}", ip_text((*ip).into())),
            Self::Unix { path } => write!(f, "{path:?}"),
        }
    }
}

/// Parses `1.2.3.4`, `1.2.3.4/8`, `1.2.3.4:80`, `::1`, `[::1]`, `::1/64` and `[::1]:80`.
impl FromStr for SockAddr {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let refused = || {
            format!("{text:?} is not an IP address, network (10.0.0.0/8) or endpoint (10.0.0.1:80)")
        };
        if let Some((ip, prefix)) = text.split_once('/') {
            let ip: IpAddr = ip.parse().map_err(|_| refused())?;
            let prefix: u8 = parse_decimal(prefix).ok_or_else(refused)?;
            if prefix > if ip.is_ipv4() { 32 } else { 128 } {
                return Err(refused());
            }
            return Ok(Self::of_ip(ip, prefix));
        }
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        if let Some(ip) = bare {
            let ip: Ipv6Addr = ip.parse().map_err(|_| refused())?;
            return Ok(Self::of_ip(ip.into(), 128));
        }
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(Self::of_ip(ip, 128));
        }
        let (ip, port) = text.rsplit_once(':').ok_or_else(refused)?;
        let port: u16 = parse_decimal(port).ok_or_else(refused)?;
        let ip = match ip.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(v6) => v6.parse::<Ipv6Addr>().ok().map(IpAddr::from),
            None => ip.parse::<Ipv4Addr>().ok().map(IpAddr::from),
        };
        let mut address = Self::of_ip(ip.ok_or_else(refused)?, 128);
        if let Self::V4 { port: own_port, .. } | Self::V6 { port: own_port, .. } = &mut address {
            *own_port = port;
        }
        Ok(address)
    }
}

/// An IP address as Go writes it: IPv4-mapped addresses in IPv4's form, no other dotted forms.
pub(crate) fn ip_text(ip: IpAddr) -> String {
    ip.to_canonical().to_string()
}

fn parse_decimal<N: FromStr>(text: &str) -> Option<N> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if digits { text.parse().ok() } else { None }
}

/// The mask of the bits past `prefix` in an address of `width` bits.
fn host_mask(width: u8, prefix: u8) -> u128 {
    let host_bits = width.saturating_sub(prefix);
    u128::MAX.checked_shr(128 - u32::from(host_bits)).unwrap_or(0)
}

/// The number of addresses in a network with the host mask `host`.
fn network_size(host: u128) -> String {
    match host.checked_add(1) {
        Some(size) => size.to_string(),
        // 2^128 does not fit in a `u128`.
        None => "340282366920938463463374607431768211456".to_owned(),
    }
}
