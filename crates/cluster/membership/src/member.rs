//! The identity of a cluster member, which gossip carries, and its properties, which nodes exchange
//! in introductions (the handshake between nodes).

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::MemberAlerts;

/// A node's identity and addresses, as carried by gossip. [`MemberProperties`] are fetched from the
/// node directly.
///
/// A restarted node has a higher generation, which supersedes its old identity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberId {
    /// `--node_name`. Of several live nodes with one name, only the newest is a member.
    pub name: Arc<str>,
    /// When the node started or rejoined, in Unix milliseconds.
    pub generation: u64,
    /// The UDP gossip address.
    pub gossip: SocketAddr,
    /// The TCP address for clients and other nodes.
    pub port: SocketAddr,
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.gossip)
    }
}

/// The properties that a node reports in introductions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemberProperties {
    /// The version of the node's binary.
    pub version: String,
    /// How many actions the node runs at a time.
    pub slots: u32,
    /// The platform properties of the node's workers.
    pub platform: BTreeMap<String, String>,
    /// Whether the node is draining or has stepped aside. It then owns no digests and takes no
    /// work.
    pub is_leaving: bool,
    /// Why the node has stepped aside. Unlike a draining node, it returns when the cause is gone.
    pub unfit: Option<String>,
    /// The zone of the node's machine; empty if it has none. Each zone has its own owners.
    pub zone: String,
    /// Whether the node's machine may be taken away at any time. It then owns digests only if no
    /// other member of its zone does.
    pub is_preemptible: bool,
    /// The public addresses of its machine's interfaces.
    pub public_addresses: Vec<IpAddr>,
    /// Usage and health figures, which may be a few seconds old.
    pub load: MemberLoad,
    /// Its roster's number, its findings about machines, and the messages to the webhook.
    pub alerts: Arc<MemberAlerts>,
}

impl MemberProperties {
    /// Whether the node is draining, and will exit.
    pub const fn is_stopping(&self) -> bool {
        self.is_leaving && self.unfit.is_none()
    }
}

/// A node's load and health figures.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MemberLoad {
    /// Actions that run.
    pub running: u32,
    /// Actions that wait for a slot.
    pub queued: u32,
    /// The one-minute load average divided by the number of processors.
    pub per_processor: f32,
    /// Bytes that the node's local store holds.
    pub stored_bytes: u64,
    /// The limit of the local store.
    pub store_limit_bytes: u64,
    /// Whether the disk has no space left.
    pub disk_full: bool,
    /// Whether the disk returns errors.
    pub disk_failing: bool,
    /// Bucket requests that failed or were throttled in the last minute.
    pub bucket_faults: u64,
    /// Rows that could not be recorded in the last hour.
    pub dropped_rows: u64,
    /// One bit for each kind of health finding that the node reports.
    pub findings: u64,
    /// The fingerprint of the node's policy file; 0 without one, and `None` until the node has
    /// sampled its load.
    pub policy: Option<u64>,
}

/// A node of the cluster, this one or another.
#[derive(Clone, Debug, PartialEq)]
pub struct Member {
    /// The name, generation and addresses that gossip carries.
    pub id: MemberId,
    /// The properties that the node last reported.
    pub properties: MemberProperties,
}

impl Member {
    /// The key by which a view sorts its members.
    pub(crate) fn sort_key(&self) -> (&str, u64) {
        (&self.id.name, self.id.generation)
    }
}
