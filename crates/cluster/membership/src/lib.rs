//! Cluster membership: discovery, failure detection, trust between nodes, and which node owns which
//! data.
//!
//! *Discovery* supplies addresses, and *gossip* (SWIM) detects failures. In an *introduction*, two
//! nodes prove over mTLS that they share the bucket. They are then *members* in each other's
//! [`ClusterView`], which other crates watch. A stopping member *drains*: it takes no new work, but
//! still serves.
//!
//! Packets not sealed with a cluster key have no effect. A dead member leaves the view within
//! seconds; a slow one stays. Every table and packet is bounded.
//!
//! This crate knows nothing of gRPC, digests, storage or execution.

mod alerts;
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

pub use alerts::{MachineFinding, MemberAlerts, WebhookPost};
pub use cluster::{
    INTRODUCTION_TIMEOUT, MAX_SEAL_BYTES, MembershipHandle, OwnProperties, PacketCipher, StartError,
};
pub use departure::Departure;
pub use discovery::{
    BucketDiscovery, Discovery, DiscoveryContext, HostPort, JoinError, JoinList, ListedNodes,
    Resolve, SystemResolver, UdpAnnouncer, UdpTarget, UdpTargetError,
};
pub use introduce::{Introduce, IntroduceError, SMALL_CLUSTER_PAUSE};
pub use keys::{ClusterTag, KeyError, KeyPosition, KeyRing, MAX_KEYS, SecretKey};
pub use member::{Member, MemberId, MemberLoad, MemberProperties};
pub use owners::OWNERS;
pub use refusal_log::RefusalLog;
pub use seal::{SealPurpose, Sealer, UnsealError, UnsealedPacket};
pub use tls::{NODE_ALPN, NODE_NAME, NodeTls, TlsError};
pub use view::ClusterView;
