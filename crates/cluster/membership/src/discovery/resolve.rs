//! Resolves the host names of `--join`, with a timeout and a bounded number of blocking threads.

use std::{
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    sync::Arc,
    time::Duration,
};

use bbb_dyn_async::dyn_async;
use tokio::{sync::Semaphore, time};

use super::host::HostPort;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit on lookups that occupy a blocking thread. A timed-out lookup keeps its thread and its
/// permit until the system call returns.
const MAX_LOOKUPS: usize = 8;

/// Finds the addresses of a host.
#[dyn_async]
pub trait Resolve: Send + Sync {
    /// Returns all IPv4 and IPv6 addresses of `target`.
    ///
    /// # Errors
    /// If the name has no address or the lookup fails.
    async fn resolve(&self, target: &HostPort) -> io::Result<Vec<SocketAddr>>;
}

/// The operating system's resolver.
#[derive(Clone, Debug)]
pub struct SystemResolver {
    lookups: Arc<Semaphore>,
}

impl Default for SystemResolver {
    fn default() -> Self {
        Self { lookups: Arc::new(Semaphore::new(MAX_LOOKUPS)) }
    }
}

#[dyn_async]
impl Resolve for SystemResolver {
    async fn resolve(&self, target: &HostPort) -> io::Result<Vec<SocketAddr>> {
        // Parse the bracketed form, which can carry a link-local scope: `[fe80::1%3]:7946`.
        if let Ok(address) = target.to_string().parse() {
            return Ok(vec![address]);
        }
        let HostPort { host, port } = target.clone();
        let lookups = Arc::clone(&self.lookups);
        let lookup = async move {
            let permit = lookups.acquire_owned().await.map_err(io::Error::other)?;
            bbb_sync::spawn_blocking(move || {
                let addresses = (host, port).to_socket_addrs().map(Iterator::collect);
                drop(permit);
                addresses
            })
            .await?
        };
        match time::timeout(LOOKUP_TIMEOUT, lookup).await {
            Ok(addresses) => addresses,
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("the resolver did not answer within {LOOKUP_TIMEOUT:?}"),
            )),
        }
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(v4) => SocketAddr::new(v4.into(), address.port()),
        IpAddr::V6(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_names_and_addresses() {
        for text in
            ["node-1.example:7946", "10.0.0.1:1", "[fd00::1]:7946", "[fe80::1%3]:7946", "a_b:9"]
        {
            assert_eq!(text.parse::<HostPort>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "host",
            "host:",
            "host:0",
            "host:65536",
            ":7946",
            "fd00::1:7946",
            "[fd00::1]",
            "[]:1",
        ]
        .into_iter()
        .chain(["a b:1", "[host]:1", "a/b:1", "http://a:1", "[fd00::1:1"])
        {
            let error = text.parse::<HostPort>().unwrap_err();
            assert!(error.to_string().contains("host:port"), "{text}: {error}");
        }
    }

    #[tokio::test]
    async fn literal_addresses_need_no_lookup() {
        let resolver = SystemResolver { lookups: Arc::new(Semaphore::new(0)) };
        for text in ["10.0.0.1:7946", "[fd00::1]:7946", "[fe80::1%3]:7946"] {
            let addresses = resolver.resolve(&text.parse().unwrap()).await.unwrap();
            assert_eq!(addresses, [text.parse().unwrap()]);
        }
    }

    #[tokio::test]
    async fn asks_the_system_for_names() {
        let addresses =
            SystemResolver::default().resolve(&"localhost:7946".parse().unwrap()).await.unwrap();
        assert!(
            addresses.iter().all(|a| a.ip().is_loopback() && a.port() == 7946),
            "{addresses:?}"
        );
        assert!(!addresses.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn gives_up_when_all_look_ups_hang() {
        let resolver = SystemResolver { lookups: Arc::new(Semaphore::new(0)) };
        let error = resolver.resolve(&"localhost:7946".parse().unwrap()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
