//! Node-to-node communication: connections, introductions, the shared cache and shared execution.
//!
//! - [`Connections`] holds a connection and circuit breakers for each peer.
//! - [`Introductions`] exchanges identities with a new member and checks that both nodes share a
//!   bucket.
//! - [`PeerTier`] sits between disk and bucket. Each digest has an owner node, which is asked
//!   first. A *hint* tells the owner a *location*, a node that caches the blob.
//! - [`WriteBackNodes`] finds the writes that nodes with `--write_back` have not uploaded yet, and
//!   replicates each of them to a second such node.
//! - [`SharedImages`] has one node pull a container image for all.
//! - [`Fitness`] takes a node out of service while it is *unfit*: it alone cannot work.
//! - [`work`] connects all nodes' clients and workers to one scheduler.
//!
//! Every wait for a peer has a named timeout. A slow or dead peer is skipped in favour of the
//! bucket, and a peer's failure is never reported as a cache miss. Acknowledged writes are in the
//! bucket, or pending on two nodes. Every table, queue and batch is bounded.
//!
//! This crate implements neither gossip, discovery nor the public gRPC services; it assumes that
//! peers serve those.

mod announcements;
pub mod assets;
mod bounds;
mod call;
mod connections;
mod departures;
mod dial;
mod fitness;
mod hint_sender;
mod hints;
mod images;
mod introduce;
mod logs;
mod pending;
mod proto;
mod relay;
mod service;
mod shared_objects;
mod stats;
mod tier;
mod traffic;
mod wire;
pub mod work;

pub use bounds::PeerTimeouts;
pub use call::CallError;
pub use connections::{Connections, Peer};
pub use dial::{Dialer, PeerChannel};
pub use fitness::{Fitness, FitnessSources, LocalNode};
pub use images::{ImagesService, SharedImages, read_image, write_image};
pub use introduce::{Introductions, PROTOCOL};
pub use logs::SharedLogs;
pub use pending::WriteBackNodes;
pub use proto::{
    images_server::ImagesServer, node_server::NodeServer,
    shared_objects_server::SharedObjectsServer,
};
pub use service::NodeService;
pub use shared_objects::{ReadingPeers, SharedObjectsService};
pub use stats::PeerStats;
pub use tier::{PeerTier, PeerTierSettings};
pub use traffic::ZoneBytes;
