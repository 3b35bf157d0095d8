//! Cluster membership: discovery, failure detection, trust between nodes, and which node owns which data.
//!
//! Other crates watch the [`ClusterView`] and need not know how it is maintained.
//!
//! Packets not sealed with a cluster key have no effect. A dead member leaves the view within
//! seconds; a slow one stays. Every table and packet is bounded.
//!
//! This crate knows nothing of gRPC, digests, storage or execution.

mod cluster;
mod departure;
mod discovery;
mod gossip;
#[cfg(any(test, feature = "hostile"))]
pub mod hostile;
mod introduce;
mod keys;
mod member;
mod owners;
mod refusal_log;
mod seal;
mod tls;
mod view;

pub use cluster::{
    Cluster, Envelope, INTRODUCTION_TIMEOUT, MAX_SEAL_BYTES, OwnProperties, StartError,
};
pub use departure::Departure;
pub use discovery::{
    BucketList, Discovery, DiscoveryContext, HostPort, JoinError, JoinList, Resolve,
    SystemResolver, Udp, UdpTarget, UdpTargetError,
};
pub use introduce::{Introduce, IntroduceError, SMALL_CLUSTER_PAUSE};
pub use keys::{ClusterTag, KeyError, KeyPosition, KeyRing, MAX_KEYS, SecretKey};
pub use member::{Load, Member, MemberId, Properties};
pub use owners::OWNERS;
pub use refusal_log::RefusalLog;
pub use seal::{Opened, Purpose, Refusal, Sealer};
pub use tls::{NODE_ALPN, NODE_NAME, NodeTls, TlsError};
pub use view::ClusterView;
