//! Parses the `host:port` entries of `--join`.

use std::{fmt, net::SocketAddr, str::FromStr};

/// How many hosts a list may have.
pub(super) const MAX_HOSTS: usize = 256;

/// The longest name, in bytes (RFC 1035).
const MAX_NAME_BYTES: usize = 255;

/// Why the value of `--join` is invalid.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum JoinError {
    /// An entry cannot be parsed.
    #[error("'{0}' is not host:port (IPv6 as [address]:port)")]
    NotHostPort(String),
    /// The list is too long.
    #[error("{0} hosts to join, but the limit is {MAX_HOSTS}; one running member is enough")]
    TooMany(usize),
}

/// A host, by name or address, and a port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    pub(super) host: String,
    pub(super) port: u16,
}

impl HostPort {
    /// Another port of the same host.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        Self { host: self.host.clone(), port }
    }
}

impl FromStr for HostPort {
    type Err = JoinError;

    fn from_str(text: &str) -> Result<Self, JoinError> {
        let invalid = || JoinError::NotHostPort(text.to_owned());
        let (host, port) = text.rsplit_once(':').ok_or_else(invalid)?;
        let port = port.parse().ok().filter(|port| *port != 0).ok_or_else(invalid)?;
        let unbracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let is_valid = match unbracketed {
            Some(v6) => text.parse::<SocketAddr>().is_ok() && !v6.is_empty(),
            None => {
                !host.is_empty()
                    && host.len() <= MAX_NAME_BYTES
                    && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
            }
        };
        if !is_valid {
            return Err(invalid());
        }
        Ok(Self { host: unbracketed.unwrap_or(host).to_owned(), port })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}
