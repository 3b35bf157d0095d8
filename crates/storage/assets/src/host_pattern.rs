//! Parses and matches the host and network patterns of `--fetch_allow` and `--fetch_only`.

use std::{fmt, net::IpAddr, str::FromStr};

/// A host with an optional port, or a network: `files.corp`, `files.corp:8080`, `10.1.2.3`,
/// `10.0.0.0/8`, `[fd00::1]:80`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPattern {
    host: Host,
    port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Host {
    /// In lower case.
    Name(Box<str>),
    Network {
        address: IpAddr,
        prefix: u8,
    },
}

/// The text is not a valid [`HostPattern`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("use a host, host:port, address or network such as 10.0.0.0/8")]
pub struct HostPatternError;

impl FromStr for HostPattern {
    type Err = HostPatternError;

    fn from_str(text: &str) -> Result<Self, HostPatternError> {
        if let Some((address, prefix)) = text.split_once('/') {
            let address = strip_brackets(address).parse::<IpAddr>();
            let address = address.map_err(|_| HostPatternError)?.to_canonical();
            let longest = if address.is_ipv4() { 32 } else { 128 };
            let prefix = prefix.parse().ok().filter(|prefix| *prefix <= longest);
            return Ok(Self {
                host: Host::Network { address, prefix: prefix.ok_or(HostPatternError)? },
                port: None,
            });
        }
        if let Ok(address) = strip_brackets(text).parse::<IpAddr>() {
            return Ok(Self { host: Host::of(address), port: None });
        }
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => (host, Some(port.parse().map_err(|_| HostPatternError)?)),
            None => (text, None),
        };
        if let Ok(address) = strip_brackets(host).parse::<IpAddr>() {
            return Ok(Self { host: Host::of(address), port });
        }
        let is_name = !host.is_empty()
            && host.bytes().all(|c| c.is_ascii_alphanumeric() || b"-._".contains(&c));
        if is_name {
            Ok(Self { host: Host::Name(normalized_name(host).into()), port })
        } else {
            Err(HostPatternError)
        }
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Name(name) => f.write_str(name)?,
            Host::Network { address, prefix } => write!(f, "{address}/{prefix}")?,
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

impl Host {
    fn of(address: IpAddr) -> Self {
        let address = address.to_canonical();
        Self::Network { address, prefix: if address.is_ipv4() { 32 } else { 128 } }
    }
}

impl HostPattern {
    /// Whether a connection matches this pattern's port and its name or network. `address` is what
    /// `host` resolved to, or `None` if a proxy resolves it.
    pub(crate) fn matches(&self, host: &str, port: u16, address: Option<IpAddr>) -> bool {
        if self.port.is_some_and(|own| own != port) {
            return false;
        }
        match &self.host {
            Host::Name(name) => **name == *normalized_name(host),
            Host::Network { address: network, prefix } => {
                let address = address.or_else(|| strip_brackets(host).parse().ok());
                address.is_some_and(|address| is_within(address.to_canonical(), *network, *prefix))
            }
        }
    }
}

/// Strips the brackets from an IPv6 literal.
pub(crate) fn strip_brackets(text: &str) -> &str {
    text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text)
}

/// Normalises a host name for comparison.
pub(crate) fn normalized_name(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

/// Whether `address` is in `network/prefix`.
fn is_within(address: IpAddr, network: IpAddr, prefix: u8) -> bool {
    let shift = |all: u32| all - u32::from(prefix);
    match (address, network) {
        (IpAddr::V4(address), IpAddr::V4(network)) => {
            let differs = address.to_bits() ^ network.to_bits();
            differs.checked_shr(shift(32)).unwrap_or(0) == 0
        }
        (IpAddr::V6(address), IpAddr::V6(network)) => {
            let differs = address.to_bits() ^ network.to_bits();
            differs.checked_shr(shift(128)).unwrap_or(0) == 0
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_patterns() {
        for (text, shown) in [
            ("A.com", "a.com"),
            ("a.com:80", "a.com:80"),
            ("10.0.0.1", "10.0.0.1/32"),
            ("10.0.0.0/8", "10.0.0.0/8"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("10.0.0.1:80", "10.0.0.1/32:80"),
            ("::1", "::1/128"),
            ("[::1]:80", "::1/128:80"),
            ("fd00::/8", "fd00::/8"),
        ] {
            assert_eq!(text.parse::<HostPattern>().unwrap().to_string(), shown);
        }
        for text in [
            "",
            ":80",
            "a b",
            "10.0.0.0/33",
            "10.0.0.0/x",
            "a.com:x",
            "a.com/8",
            "http://a.com",
            "a:99999",
        ] {
            assert_eq!(text.parse::<HostPattern>(), Err(HostPatternError), "{text}");
        }
    }
}
