//! A fallback timeout for SWIM suspicions. The node that suspects a member normally declares it
//! down, but that update can be lost. So [`Gossip`](super::Gossip) also declares a member down that
//! has stayed suspect for too long.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use foca::{Member, State};

use super::identity::GossipId;

/// How long a member may stay suspect despite being queried in every round. By then the node that
/// raised the suspicion has decided, and its update must have been lost.
const OVERDUE_AFTER: Duration = Duration::from_millis(4_000);

/// The incarnation and start time of each current suspicion. A member refutes one by raising its
/// incarnation number, so a new number restarts the timeout. Bounded by the number of members.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    since: HashMap<SocketAddr, (u16, Duration)>,
}

impl Suspects {
    /// Records the current suspects and returns Down updates for the overdue ones.
    pub(super) fn update<'a>(
        &mut self,
        suspects: impl Iterator<Item = &'a Member<GossipId>>,
        now: Duration,
    ) -> Vec<Member<GossipId>> {
        let before = std::mem::take(&mut self.since);
        let mut overdue = Vec::new();
        for suspect in suspects {
            let address = suspect.id().id().gossip;
            let incarnation = suspect.incarnation();
            let known = before.get(&address).filter(|(known, _)| *known == incarnation);
            let since = known.map_or(now, |(_, since)| *since);
            self.since.insert(address, (incarnation, since));
            if now.saturating_sub(since) >= OVERDUE_AFTER {
                overdue.push(Member::new(suspect.id().clone(), incarnation, State::Down));
            }
        }
        overdue
    }

    /// Restarts all timeouts after this node was stopped or starved of CPU, because it could not
    /// hear refutations meanwhile.
    pub(super) fn reset_timeouts(&mut self) {
        self.since.clear();
    }
}
