//! A member's identity in the form that foca, the SWIM library, needs. Its generation increases
//! when the node restarts or rejoins.

use std::net::SocketAddr;

use foca::Identity;
use serde::{Deserialize, Serialize};

use crate::MemberId;

/// Keeps identities small enough that several fit in one packet.
pub(crate) const MAX_NAME_BYTES: usize = 128;

/// The largest accepted generation: Unix milliseconds in the year 10889. Incrementing it cannot
/// overflow.
pub(crate) const MAX_GENERATION: u64 = 1 << 48;

/// A validated [`MemberId`]: it has a name and usable addresses.
///
/// foca keys members by gossip address; on a conflict the newer generation wins. Nodes with one
/// name at different addresses are separate members to foca, so both are probed. `Gossip::live`
/// picks one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "MemberId", into = "MemberId")]
pub(crate) struct GossipId(MemberId);

/// Why a [`MemberId`] is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidId {
    #[error("a node name must have between 1 and {MAX_NAME_BYTES} bytes, all of them printable")]
    Name,
    #[error("a node's generation must be between 1 and {MAX_GENERATION}")]
    Generation,
    #[error("cannot advertise {0}: a unicast address and a non-zero port are required")]
    Address(SocketAddr),
}

impl GossipId {
    pub(crate) const fn id(&self) -> &MemberId {
        &self.0
    }

    /// The same node in a newer generation. Above [`MAX_GENERATION`] the result is invalid, so the
    /// caller must validate it.
    pub(crate) fn renewed(&self, generation: u64) -> Self {
        Self(MemberId { generation: generation.min(MAX_GENERATION + 1), ..self.0.clone() })
    }
}

impl TryFrom<MemberId> for GossipId {
    type Error = InvalidId;

    fn try_from(id: MemberId) -> Result<Self, InvalidId> {
        if id.name.is_empty()
            || id.name.len() > MAX_NAME_BYTES
            || id.name.chars().any(char::is_control)
        {
            return Err(InvalidId::Name);
        }
        if id.generation == 0 || id.generation > MAX_GENERATION {
            return Err(InvalidId::Generation);
        }
        for address in [id.gossip, id.port] {
            if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 {
                return Err(InvalidId::Address(address));
            }
        }
        Ok(Self(id))
    }
}

impl From<GossipId> for MemberId {
    fn from(node: GossipId) -> Self {
        node.0
    }
}

impl Identity for GossipId {
    type Addr = SocketAddr;

    /// Disables foca's automatic renewal. `Gossip` renews the identity itself, with a rate limit.
    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> SocketAddr {
        self.0.gossip
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        let rank = |id: &MemberId| (id.generation, id.name.clone(), id.port);
        rank(&self.0) > rank(&adversary.0)
    }
}
