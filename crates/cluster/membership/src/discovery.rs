//! Discovery: how a node finds the gossip addresses of other nodes.
//!
//! A discovery method only offers candidate addresses to gossip. A node there must still prove that
//! it has the cluster key, so a wrong, stale or forged address costs only a few packets.
//!
//! Each method works alone or together with the others. Each keeps running, more slowly, once the
//! node has peers, so that partitions heal. Methods retry after failures, throttle their warnings,
//! do not block each other, and bound their memory and traffic.

mod bucket;
mod contact;
mod host;
mod join;
mod method;
mod resolve;
mod udp;

#[cfg(any(test, feature = "hostile"))]
pub use bucket::check_entry_name;
pub use bucket::{BucketDiscovery, ListedNodes};
#[cfg(any(test, feature = "hostile"))]
pub use contact::check_contact;
pub use host::{HostPort, JoinError};
pub use join::JoinList;
pub use method::{Discovery, DiscoveryContext};
pub use resolve::{Resolve, SystemResolver};
pub use udp::{UdpAnnouncer, UdpTarget, UdpTargetError};

#[cfg(test)]
mod tests;
