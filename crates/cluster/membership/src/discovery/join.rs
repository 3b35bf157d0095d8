//! `--join`: discovery through a list of hosts that may be members. The list is resolved
//! periodically, and each address that is not a member's is offered to gossip, which tries to
//! contact it.

use std::{collections::BTreeSet, fmt, net::SocketAddr, sync::Arc, time::Duration};

use bbb_dyn_async::dyn_async;
use bbb_sync::Throttle;
use futures::{StreamExt as _, stream};
use rand::seq::IteratorRandom as _;
use tokio::time::Instant;

use super::{
    host::{HostPort, JoinError, MAX_HOSTS},
    method::{Discovery, DiscoveryContext},
    resolve::{Resolve, SystemResolver, canonical},
};

/// Interval between passes over the list while the node is alone.
const INTERVAL_ALONE: Duration = Duration::from_secs(2);
/// Interval while the node has peers. It keeps trying so that partitions heal.
const INTERVAL_WITH_PEERS: Duration = Duration::from_secs(15);
/// How long a node with other hosts on its list may be alone before it logs a warning.
const WARN_ALONE_AFTER: Duration = Duration::from_secs(10);
/// Addresses tried per name and round. A name with more is sampled at random.
const MAX_ADDRESSES: usize = 64;
/// How many names are resolved at a time.
const MAX_RESOLVING: usize = 8;

/// Hosts that may be members, by name or address. Names are resolved each time, to all their
/// addresses.
pub struct JoinList {
    hosts: Vec<HostPort>,
    bound: SocketAddr,
    resolver: Arc<dyn Resolve>,
}

impl JoinList {
    /// Creates the list. It may include this node: the advertised address and `bound`, where its
    /// gossip listens, are skipped.
    ///
    /// # Errors
    /// If it is too long.
    pub fn new(hosts: Vec<HostPort>, bound: SocketAddr) -> Result<Self, JoinError> {
        Self::check(&hosts)?;
        let resolver = Arc::new(SystemResolver::default());
        Ok(Self { hosts, bound, resolver })
    }

    /// Checks the length of a host list.
    ///
    /// # Errors
    /// If the list is too long.
    pub const fn check(hosts: &[HostPort]) -> Result<(), JoinError> {
        if hosts.len() > MAX_HOSTS { Err(JoinError::TooMany(hosts.len())) } else { Ok(()) }
    }

    /// Replaces the system resolver.
    #[cfg(test)]
    fn with_resolver(self, resolver: Arc<dyn Resolve>) -> Self {
        Self { resolver, ..self }
    }

    /// Whether the list is empty: then there is nothing to run.
    pub const fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    /// Offers the listed addresses that belong to neither a member nor this node. Returns whether
    /// there were any. `throttles` has one element per host.
    async fn offer_all(&self, context: &DiscoveryContext, throttles: &[Throttle]) -> bool {
        let lookups: Vec<_> = self
            .hosts
            .iter()
            .zip(throttles)
            .map(|(host, throttle)| self.look_up(host, throttle))
            .collect();
        let mut lookups = stream::iter(lookups).buffer_unordered(MAX_RESOLVING);
        let mut offered = BTreeSet::new();
        while let Some(addresses) = lookups.next().await {
            let tried =
                addresses.into_iter().map(canonical).sample(&mut rand::rng(), MAX_ADDRESSES);
            for address in tried {
                if self.is_candidate(address, context) && offered.insert(address) {
                    context.offer(address).await;
                }
            }
        }
        !offered.is_empty()
    }

    /// Resolves `host`. On failure, logs a throttled warning and returns no addresses.
    async fn look_up(&self, host: &HostPort, throttle: &Throttle) -> Vec<SocketAddr> {
        match self.resolver.resolve(host).await {
            Ok(addresses) => {
                if throttle.clear() {
                    tracing::info!(%host, count = addresses.len(), "A --join host resolves again");
                }
                addresses
            }
            Err(error) => {
                if throttle.admit().is_some() {
                    tracing::warn!(
                        id = "join_host_unresolved", %host, %error,
                        "Cannot resolve a --join host; will retry. Check the name, unless it is a headless service that has no pod yet"
                    );
                }
                Vec::new()
            }
        }
    }

    /// Whether `address` could belong to a node that is not yet a member.
    fn is_candidate(&self, address: SocketAddr, context: &DiscoveryContext) -> bool {
        let view = context.view();
        let is_member = view.members().iter().any(|member| canonical(member.id.gossip) == address);
        !is_member && address != canonical(self.bound) && address.port() != 0
    }
}

#[dyn_async]
impl Discovery for JoinList {
    async fn run(&self, mut context: DiscoveryContext) {
        let throttles: Vec<Throttle> = self.hosts.iter().map(|_| Throttle::default()).collect();
        let mut warning = AloneWarning::default();
        let stop = context.stop.clone();
        loop {
            let has_candidates = tokio::select! {
                has_candidates = self.offer_all(&context, &throttles) => has_candidates,
                () = stop.requested() => return,
            };
            if warning.is_due(has_candidates && context.view().is_alone()) {
                let me = context.me().gossip;
                tracing::warn!(
                    id = "node_alone",
                    "This node is alone: no host of the {self} has admitted it. Check that they \
                     run, that UDP reaches them and {me} (--advertise_host), and that all have \
                     the same --cluster_name and --secret_key. Their logs report key mismatches"
                );
            }
            if context.wait(INTERVAL_ALONE, INTERVAL_WITH_PEERS).await.is_break() {
                return;
            }
        }
    }
}

/// Decides when to warn that the node has not joined anyone.
#[derive(Debug, Default)]
struct AloneWarning {
    since: Option<Instant>,
    warned: Throttle,
}

impl AloneWarning {
    fn is_due(&mut self, is_alone: bool) -> bool {
        if !is_alone {
            *self = Self::default();
            return false;
        }
        let since = *self.since.get_or_insert_with(Instant::now);
        since.elapsed() >= WARN_ALONE_AFTER && self.warned.admit().is_some()
    }
}

impl fmt::Display for JoinList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("join list ")?;
        for (i, host) in self.hosts.iter().enumerate() {
            write!(f, "{}{host}", if i == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
