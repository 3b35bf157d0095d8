//! Fast failure detection: each node monitors its successors in a ring of all members.
//!
//! foca, the SWIM library, probes one random member per period, so a dead node can go unnoticed for
//! a while: up to 7 s in 200 simulated deaths among ten nodes. Neighbours are therefore probed
//! continuously. One that is silent for [`SUSPECT_AFTER`] becomes a suspect and is queried in every
//! round. It is declared down after [`SUSPICION_TIMEOUT`] more without a reply or a refutation.

use std::time::Duration;

use foca::{Member, State};

use super::identity::GossipId;
use crate::MemberId;

/// How many successors each node monitors.
const MONITORED_SUCCESSORS: usize = 2;

/// Probe interval.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);

/// Silence after which a neighbour is suspected: three lost probes or replies.
const SUSPECT_AFTER: Duration = Duration::from_millis(1_200);

/// How long a suspected neighbour has to respond.
const SUSPICION_TIMEOUT: Duration = Duration::from_millis(2_000);

/// The neighbours that a node watches.
#[derive(Debug)]
pub(super) struct Neighbours {
    watched: Vec<Neighbour>,
    /// Time of the next probe.
    due: Duration,
}

#[derive(Debug)]
struct Neighbour {
    node: GossipId,
    last_hello: Duration,
    /// The suspected incarnation and the start of the suspicion.
    suspected: Option<(u16, Duration)>,
}

impl Neighbours {
    pub(super) const fn new(now: Duration) -> Self {
        Self { watched: Vec::new(), due: now }
    }

    /// If a probe is due, recomputes the neighbours from `members` and returns them.
    pub(super) fn take_due<'a>(
        &mut self,
        me: &GossipId,
        members: impl Iterator<Item = &'a GossipId>,
        now: Duration,
    ) -> Vec<GossipId> {
        if now < self.due {
            return Vec::new();
        }
        self.due = now + PROBE_INTERVAL;
        let own_position = ring_position(me.id());
        // Each member with its distance from this node, going forward round the ring.
        let mut ring: Vec<(u64, &GossipId)> = members
            .map(|node| (ring_position(node.id()).wrapping_sub(own_position), node))
            .collect();
        let count = MONITORED_SUCCESSORS.min(ring.len());
        if count < ring.len() {
            ring.select_nth_unstable_by_key(count, |(distance, node)| {
                (*distance, node.id().gossip)
            });
        }
        let mut before = std::mem::take(&mut self.watched);
        for (_, node) in &ring[..count] {
            let known = before
                .iter()
                .position(|watched| watched.node == **node)
                .map(|at| before.swap_remove(at));
            self.watched.push(known.unwrap_or_else(|| Neighbour {
                node: (*node).clone(),
                last_hello: now,
                suspected: None,
            }));
        }
        self.watched.iter().map(|watched| watched.node.clone()).collect()
    }

    /// Records a hello (a probe or its reply) from `node`, which proves it alive.
    pub(super) fn record_hello(&mut self, node: &GossipId, now: Duration) {
        if let Some(watched) = self.watched.iter_mut().find(|watched| watched.node == *node) {
            watched.last_hello = now;
            watched.suspected = None;
        }
    }

    /// Restarts all timeouts after this node was stopped or starved of CPU, because it could not
    /// hear its neighbours meanwhile.
    pub(super) fn reset_timeouts(&mut self, now: Duration) {
        for watched in &mut self.watched {
            watched.last_hello = now;
            watched.suspected = None;
        }
    }

    /// Returns Suspect or Down updates for silent neighbours. `known` looks up a member's state and
    /// incarnation.
    pub(super) fn detect_failures(
        &mut self,
        known: impl Fn(&GossipId) -> Option<(State, u16)>,
        now: Duration,
    ) -> Vec<Member<GossipId>> {
        let mut updates = Vec::new();
        for watched in &mut self.watched {
            let Some((state, incarnation)) = known(&watched.node) else { continue };
            if state == State::Down || now.saturating_sub(watched.last_hello) < SUSPECT_AFTER {
                continue;
            }
            match watched.suspected {
                Some((suspected, since)) if suspected == incarnation && state == State::Suspect => {
                    if now.saturating_sub(since) >= SUSPICION_TIMEOUT {
                        updates.push(Member::new(watched.node.clone(), incarnation, State::Down));
                    }
                }
                // Not suspected yet, or the neighbour has refuted the suspicion by raising its SWIM
                // incarnation number. The timeout starts anew.
                _ => {
                    watched.suspected = Some((incarnation, now));
                    updates.push(Member::new(watched.node.clone(), incarnation, State::Suspect));
                }
            }
        }
        updates
    }
}

/// A node's ring position: a hash of name and gossip port. Hashing separates nodes with similar
/// names, which often share a rack and fail together.
fn ring_position(id: &MemberId) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in id.name.bytes().chain(id.gossip.port().to_le_bytes()) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    // FNV alone mixes the last bytes poorly into the high bits.
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
