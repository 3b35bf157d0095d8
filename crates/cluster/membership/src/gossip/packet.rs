//! Gossip packets: one byte for the kind, then the body.
//!
//! Most packets are those of foca, the SWIM library. Two more kinds probe an address and query a
//! suspect directly. The caller seals and unseals packets. Parsing never panics, whatever a node
//! with the cluster key sends.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::identity::GossipId;

/// Size limit before sealing. With seal and headers a packet fits the minimum IPv6 MTU of 1,280
/// bytes, which avoids fragmentation.
pub(crate) const MAX_PACKET_BYTES: usize = 1_120;

const SWIM: u8 = 0;
const HELLO: u8 = 1;
const SUSPICION: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Packet<'a> {
    /// A foca message.
    Swim(&'a [u8]),
    Hello(Hello),
    Suspicion(Suspicion),
}

/// A probe, or the reply to one. It carries the sender's identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) from: GossipId,
    /// What the sender knows of the node at the destination address; `None` if it has seen none
    /// there. From this the receiver learns that it must rejoin.
    pub(crate) known: Option<KnownGeneration>,
    /// Whether the receiver should reply with a hello.
    pub(crate) wants_reply: bool,
}

/// The newest generation that a node has seen at an address. A node takes a higher generation when
/// it restarts or rejoins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownGeneration {
    pub(crate) gossip: SocketAddr,
    pub(crate) generation: u64,
    /// Whether that generation was declared down, so that only a newer one can join.
    pub(crate) is_down: bool,
}

/// Asks a suspect to refute the suspicion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Suspicion {
    pub(crate) from: GossipId,
    /// The suspect.
    pub(crate) suspect_id: GossipId,
    /// The suspected incarnation. A refutation needs a higher one.
    pub(crate) incarnation: u16,
}

impl<'a> Packet<'a> {
    /// Returns `None` for a malformed or oversized packet.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        if bytes.len() > MAX_PACKET_BYTES {
            return None;
        }
        let (&kind, rest) = bytes.split_first()?;
        match kind {
            SWIM => Some(Self::Swim(rest)),
            HELLO => postcard::from_bytes_exact(rest).ok().map(Self::Hello),
            SUSPICION => postcard::from_bytes_exact(rest).ok().map(Self::Suspicion),
            _ => None,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Swim(swim) => [&[SWIM], *swim].concat(),
            Self::Hello(hello) => tagged(HELLO, hello),
            Self::Suspicion(suspicion) => tagged(SUSPICION, suspicion),
        }
    }
}

/// Encodes `value` after the kind byte.
fn tagged(kind: u8, value: &impl Serialize) -> Vec<u8> {
    let mut packet = vec![kind];
    // Serializing plain structs into a `Vec` cannot fail. Receivers would drop the empty fallback.
    postcard::to_extend(value, &mut packet).map(|()| packet).unwrap_or_default()
}
