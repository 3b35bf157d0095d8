//! What the connection and the headers of a request say about its sender.
//!
//! The gRPC port fills in a [`Client`]; logs, metrics, traces and `bbb-tracker` read it.

use std::{fmt, net::IpAddr, sync::Arc};

/// The header that sets [`Client::has_secrets`].
pub const HAS_SECRETS_HEADER: &str = "x-bbb-has-secrets";

/// The sender of a request. It is not stored in rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Client {
    /// The remote address. Behind a load balancer, it may be the balancer's.
    pub address: Option<IpAddr>,
    /// Whether the port has found that a program of this machine has made the connection.
    pub is_own_machine: bool,
    /// The common name of the client's certificate.
    pub certificate_name: Option<Arc<str>>,
    /// The SHA-256 hash of that certificate.
    pub certificate_fingerprint: Option<[u8; 32]>,
    /// The span that the request continues.
    pub trace_parent: Option<TraceParent>,
    /// The connection of a client that may be the build tool Please, whose requests have no
    /// invocation id and are grouped into builds by their connections.
    pub connection: Option<Connection>,
    /// Whether it is a command of `run` that has secrets. Any of its actions may contain one, so
    /// they are private.
    pub has_secrets: bool,
}

/// Exists for as long as a client's connection is open.
#[derive(Debug, Default)]
pub struct OpenConnection(Arc<()>);

impl OpenConnection {
    /// Names the connection without keeping it open.
    pub fn handle(&self) -> Connection {
        Connection(Arc::downgrade(&self.0))
    }
}

/// A client's connection, open or closed.
#[derive(Clone, Debug)]
pub struct Connection(std::sync::Weak<()>);

impl Connection {
    /// Whether the client is still connected.
    pub fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }
}

impl PartialEq for Connection {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

impl Eq for Connection {}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = &self.certificate_name {
            write!(f, "{}@", name.escape_debug())?;
        }
        match self.address {
            Some(address) => address.to_canonical().fmt(f),
            None => f.write_str("unknown"),
        }
    }
}

/// The flag of a `traceparent` header which says that the caller records the trace.
const SAMPLED: u128 = 1;

/// The ids in a `traceparent` header (W3C Trace Context, section 3.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    pub(crate) trace: u128,
    pub(crate) span: u64,
}

impl TraceParent {
    /// Parses the value of the header. The standard has receivers ignore a malformed one. One
    /// without the sampled flag is ignored too, because nobody records the other spans of its
    /// trace.
    pub fn parse(header: &str) -> Option<Self> {
        let mut fields = header.split('-');
        let mut hex = |digits: usize| {
            let field = fields.next().filter(|field| field.len() == digits)?;
            u128::from_str_radix(field, 16).ok().filter(|_| !field.starts_with('+'))
        };
        let [version, trace, span, flags] = [hex(2)?, hex(32)?, hex(16)?, hex(2)?];
        let is_valid = version != 0xff && trace != 0 && span != 0;
        (is_valid && flags & SAMPLED != 0).then_some(Self { trace, span: span as u64 })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn reads_the_ids_of_any_valid_header(trace in 1_u128.., span in 1_u64..) {
            let header = format!("00-{trace:032x}-{span:016x}-01");
            prop_assert_eq!(TraceParent::parse(&header), Some(TraceParent { trace, span }));
        }

        #[test]
        fn ignores_truncated_headers(len in 0_usize..55) {
            let header = format!("00-{:032x}-{:016x}-01", 1, 1);
            prop_assert_eq!(TraceParent::parse(&header[..len]), None);
        }
    }

    #[test]
    fn continues_only_sampled_traces() {
        let parse = |flags| TraceParent::parse(&format!("00-{:032x}-{:016x}-{flags}", 1, 1));
        assert_eq!(
            ["00", "01", "02", "03"].map(|it| parse(it).is_some()),
            [false, true, false, true]
        );
    }

    #[test]
    fn ignores_ids_of_zeros() {
        assert_eq!(TraceParent::parse(&format!("00-{:032x}-{:016x}-01", 0, 1)), None);
    }
}
