//! Socket addresses in go-sockaddr's model: an IP address with a prefix and an optional port.
//! Its Unix sockets are left out, because no interface carries one.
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
pub struct SockAddr {
    /// The host's address, not masked by the prefix.
    ip: IpAddr,
    prefix: u8,
    port: u16,
}

impl SockAddr {
    /// An IPv4 address without a port. `prefix` is clamped to 32.
    pub fn v4(ip: Ipv4Addr, prefix: u8) -> Self {
        Self { ip: ip.into(), prefix: prefix.min(32), port: 0 }
    }

    /// An IPv6 address without a port. `prefix` is clamped to 128.
    pub fn v6(ip: Ipv6Addr, prefix: u8) -> Self {
        Self { ip: ip.into(), prefix: prefix.min(128), port: 0 }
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

    /// `IPv4` or `IPv6`.
    pub fn kind(&self) -> &'static str {
        if self.ip.is_ipv4() { "IPv4" } else { "IPv6" }
    }

    /// The IP address.
    pub fn ip(&self) -> IpAddr {
        self.ip
    }

    /// The port, 0 for none.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Length of the network's prefix in bits.
    pub fn prefix(&self) -> u8 {
        self.prefix
    }

    /// Length of the address in bits.
    fn width(&self) -> u8 {
        if self.ip.is_ipv4() { 32 } else { 128 }
    }

    /// The address as a number.
    fn bits(&self) -> u128 {
        match self.ip {
            IpAddr::V4(ip) => ip.to_bits().into(),
            IpAddr::V6(ip) => ip.to_bits(),
        }
    }

    /// The mask of the address's bits past the prefix.
    fn host_mask(&self) -> u128 {
        host_mask(self.width(), self.prefix)
    }

    /// An address of the same type without a port. IPv4 takes `bits` modulo 2^32.
    fn with_bits(&self, bits: u128, prefix: u8) -> Self {
        match self.ip {
            IpAddr::V4(_) => Self::v4(Ipv4Addr::from_bits(bits as u32), prefix),
            IpAddr::V6(_) => Self::v6(Ipv6Addr::from_bits(bits), prefix),
        }
    }

    /// First address of the network, as a number.
    fn first(&self) -> u128 {
        self.bits() & !self.host_mask()
    }

    /// Last address of the network, as a number.
    fn last(&self) -> u128 {
        self.bits() | self.host_mask()
    }

    /// IPv4 networks larger than /31 reserve both of their ends.
    fn reserves_ends(&self) -> bool {
        self.ip.is_ipv4() && self.prefix < 31
    }

    /// Whether the whole network of `other` lies in the network of `self`.
    pub fn contains(&self, other: &Self) -> bool {
        self.kind() == other.kind() && self.first() <= other.first() && self.last() >= other.last()
    }

    /// The network address, with the same prefix.
    pub fn network(&self) -> Self {
        self.with_bits(self.first(), self.prefix)
    }

    /// The address alone, without its network, with its port.
    pub fn host(&self) -> Self {
        Self { prefix: self.width(), ..*self }
    }

    /// The network's mask written as an address.
    pub fn netmask(&self) -> IpAddr {
        self.with_bits(!self.host_mask(), 0).ip
    }

    /// The broadcast address of an IPv4 network.
    pub fn broadcast(&self) -> Option<Ipv4Addr> {
        self.ip.is_ipv4().then(|| Ipv4Addr::from_bits(self.last() as u32))
    }

    /// The first host address. Skips the network address in IPv4 networks larger than /31.
    pub fn first_usable(&self) -> IpAddr {
        self.with_bits(self.first() + u128::from(self.reserves_ends()), 0).ip
    }

    /// The last host address. Skips the broadcast address in IPv4 networks larger than /31.
    pub fn last_usable(&self) -> IpAddr {
        self.with_bits(self.last() - u128::from(self.reserves_ends()), 0).ip
    }

    /// The bytes of the address, most significant first.
    pub fn octets(&self) -> Vec<u8> {
        match self.ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        }
    }

    /// Looks up an attribute for `attr` and `join` by its lowercase name. `None` if this address
    /// type lacks it.
    pub fn attribute(&self, name: &str) -> Option<String> {
        Some(match name {
            "string" => self.to_string(),
            "type" => self.kind().to_owned(),
            "address" => ip_text(self.ip),
            "host" => self.host().to_string(),
            "port" => self.port.to_string(),
            "network" => ip_text(self.network().ip),
            "netmask" => ip_text(self.netmask()),
            "first_usable" => ip_text(self.first_usable()),
            "last_usable" => ip_text(self.last_usable()),
            "mask_bits" => self.prefix.to_string(),
            "octets" => self.octets().iter().map(u8::to_string).collect::<Vec<_>>().join(" "),
            "binary" => self.octets().iter().map(|byte| format!("{byte:08b}")).collect(),
            "hex" => self.octets().iter().map(|byte| format!("{byte:02x}")).collect(),
            "broadcast" => self.broadcast()?.to_string(),
            "uint32" if self.ip.is_ipv4() => self.bits().to_string(),
            "uint128" if self.ip.is_ipv6() => self.bits().to_string(),
            "size" => network_size(self.host_mask()),
            _ => return None,
        })
    }

    /// The `math` function. `address` adds to the address, wrapping around the address space.
    /// `network` counts from the network's start (or end, if negative), wrapping within it. `mask`
    /// keeps the leading bits.
    ///
    /// # Errors
    /// If the operation is unknown or the value is invalid.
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
        let width = self.width();
        // In two's complement, so that a negative offset counts backwards.
        let offset = i128::from(number).cast_unsigned();
        match operation {
            "mask" => {
                let kept = u8::try_from(number).ok().filter(|kept| *kept <= width)?;
                Some(self.with_bits(self.bits() & !host_mask(width, kept), kept.min(self.prefix)))
            }
            _ if width == 32 && !(-(1i64 << 32)..1i64 << 32).contains(&number) => None,
            "address" => Some(self.with_bits(self.bits().wrapping_add(offset), self.prefix)),
            // `network`: 0 is the first address of the network, and -1 the last.
            _ => Some(self.with_bits(self.first() | (offset & self.host_mask()), self.prefix)),
        }
    }

    /// Order by address. Addresses of different types are not ordered (equal), as in go-sockaddr.
    pub fn cmp_address(&self, other: &Self) -> Ordering {
        if self.kind() == other.kind() { self.ip.cmp(&other.ip) } else { Ordering::Equal }
    }

    /// Order by port.
    pub fn cmp_port(&self, other: &Self) -> Ordering {
        self.port.cmp(&other.port)
    }

    /// Order by network size, the larger network first; different types are equal.
    pub fn cmp_network_size(&self, other: &Self) -> Ordering {
        if self.kind() == other.kind() { self.prefix.cmp(&other.prefix) } else { Ordering::Equal }
    }

    /// Order by type: IPv4, IPv6.
    pub fn cmp_kind(&self, other: &Self) -> Ordering {
        self.width().cmp(&other.width())
    }
}

/// Endpoints as `ip:port`, hosts as `ip`, all else as `ip/prefix`.
impl fmt::Display for SockAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ip = ip_text(self.ip);
        match self.port {
            0 if self.prefix == self.width() => f.write_str(&ip),
            0 => write!(f, "{ip}/{}", self.prefix),
            port if self.ip.is_ipv4() => write!(f, "{ip}:{port}"),
            port => write!(f, "[{ip}]:{port}"),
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
        Ok(Self { port, ..Self::of_ip(ip.ok_or_else(refused)?, 128) })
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
