//! [`ClusterView`]: the members that one node has admitted, and which of them is the leader. It is
//! an immutable value, replaced as a whole when it changes. Other crates read membership only here.

use std::sync::Arc;

use crate::{Departure, Member, MemberId, departure};

/// The members that this node has admitted, including itself, sorted by name and generation.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterView {
    /// This node.
    me: MemberId,
    members: Arc<[Member]>,
    /// The index and the rendezvous hashing seed of each member that may own keys. Precomputed
    /// because every owner lookup needs them.
    pub(crate) owner_candidates: Arc<[(usize, u64)]>,
    departures: Arc<[Departure]>,
    unreachable: Arc<[(MemberId, String)]>,
    refused: Arc<[(MemberId, String)]>,
}

impl ClusterView {
    /// A view of `others` and of this node.
    pub fn new(me: Member, others: impl IntoIterator<Item = Member>) -> Self {
        let id = me.id.clone();
        let zone = me.properties.zone.clone();
        let mut members: Vec<Member> = others.into_iter().chain([me]).collect();
        members.sort_by(|a, b| a.sort_key().cmp(&b.sort_key()));
        // Each zone has its own owners, so that reads stay within it. Preemptible members may
        // vanish with their caches, so they own keys only if the zone has no others.
        let eligible = || {
            members
                .iter()
                .enumerate()
                .filter(|(_, it)| !it.properties.is_leaving && it.properties.zone == zone)
        };
        let has_non_preemptible = eligible().any(|(_, member)| !member.properties.is_preemptible);
        let owner_candidates = eligible()
            .filter(|(_, member)| !(has_non_preemptible && member.properties.is_preemptible))
            .map(|(index, member)| (index, seed(&member.id.name)))
            .collect();
        Self {
            me: id,
            members: members.into(),
            owner_candidates,
            departures: Arc::default(),
            unreachable: Arc::default(),
            refused: Arc::default(),
        }
    }

    /// Makes this the view that follows `previous`: it remembers the members that are gone.
    pub(crate) fn with_departures_since(self, previous: &Self) -> Self {
        let departures = departure::record(&previous.departures, previous.others(), &self.members);
        Self { departures, ..self }
    }

    /// Sets [`Self::unreachable`].
    #[must_use]
    pub fn with_unreachable(self, nodes: impl IntoIterator<Item = (MemberId, String)>) -> Self {
        Self { unreachable: nodes.into_iter().collect(), ..self }
    }

    /// The nodes that gossip but are no members, because introductions to them keep failing. Each
    /// comes with the last error.
    pub fn unreachable(&self) -> &[(MemberId, String)] {
        &self.unreachable
    }

    /// Sets [`Self::refused`].
    pub(crate) fn with_refused(self, nodes: impl IntoIterator<Item = (MemberId, String)>) -> Self {
        Self { refused: nodes.into_iter().collect(), ..self }
    }

    /// The nodes that gossip but are no members, because they or this node have refused the
    /// introduction. Each comes with the reason.
    pub fn refused(&self) -> &[(MemberId, String)] {
        &self.refused
    }

    /// The latest nodes that stopped being members, newest first.
    pub fn departures(&self) -> &[Departure] {
        &self.departures
    }

    /// This node.
    pub const fn me(&self) -> &MemberId {
        &self.me
    }

    /// This node, with its properties.
    pub fn own(&self) -> &Member {
        // `new` always adds this node, so the fallback is never used.
        self.member(&self.me).unwrap_or(&self.members[0])
    }

    /// All members including this node, sorted by name and generation.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Whether a node is a member.
    pub fn contains(&self, id: &MemberId) -> bool {
        self.member(id).is_some()
    }

    /// Whether a node is a member with another zone than this node's.
    pub fn is_in_other_zone(&self, id: &MemberId) -> bool {
        self.member(id).is_some_and(|member| member.properties.zone != self.own().properties.zone)
    }

    fn member(&self, id: &MemberId) -> Option<&Member> {
        let found =
            self.members.binary_search_by(|it| it.sort_key().cmp(&(&id.name, id.generation)));
        self.members.get(found.ok()?)
    }

    /// Everyone but this node.
    pub fn others(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.id != self.me)
    }

    /// The leader, which schedules for the cluster: the oldest member, preferring members that are
    /// not leaving, and then those that are not preemptible.
    ///
    /// Joining nodes have later generations, so the leader changes only when it leaves, is lost, or
    /// is preemptible. A generation is a start time, so this assumes that clocks differ by less
    /// than the leader's uptime. Gossip refuses packets from clocks that are minutes off. A lost
    /// node rejoins with a new generation.
    pub fn leader(&self) -> &Member {
        let seniority = |Member { id, properties }: &&Member| {
            (properties.is_leaving, properties.is_preemptible, id.generation)
        };
        // `members` is never empty. Ties go to the first name.
        self.members.iter().min_by_key(seniority).unwrap_or(&self.members[0])
    }

    /// Whether this node is the only member.
    pub fn is_alone(&self) -> bool {
        self.members.len() == 1
    }
}

/// A member's scoring seed: FNV-1a of its name. The generation is left out, so a restarted node
/// owns the keys that its disk still holds.
fn seed(name: &str) -> u64 {
    name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemberProperties;

    fn member(name: &str, generation: u64, is_leaving: bool) -> Member {
        let address = ([127, 0, 0, 1], 1).into();
        let id = MemberId { name: name.into(), generation, gossip: address, port: address };
        Member { id, properties: MemberProperties { is_leaving, ..MemberProperties::default() } }
    }

    #[test]
    fn remembers_who_left_and_who_died() {
        let view = |others: Vec<Member>| ClusterView::new(member("me", 1, false), others);
        let all = view(vec![member("a", 1, true), member("b", 1, false), member("c", 1, false)]);
        let fewer =
            view(vec![member("b", 1, false), member("c", 1, false)]).with_departures_since(&all);
        let restarted =
            view(vec![member("b", 2, false), member("c", 1, false)]).with_departures_since(&fewer);
        let departures = restarted.departures().iter().map(|it| (&*it.id.name, it.was_announced));
        assert_eq!(departures.collect::<Vec<_>>(), [("b", false), ("a", true)]);
    }

    #[test]
    fn the_scheduler_stays_when_nodes_join_and_moves_when_it_leaves() {
        let named = |view: &ClusterView| view.leader().id.name.to_string();
        let me = member("b", 5, false);
        let old = member("c", 3, false);
        let young = member("a", 9, false);
        let both = ClusterView::new(me.clone(), [old.clone()]);
        assert_eq!(named(&both), "c");
        assert_eq!(named(&ClusterView::new(me.clone(), [old, young.clone()])), "c");
        assert_eq!(named(&ClusterView::new(me.clone(), [member("c", 3, true), young])), "b");
        assert_eq!(named(&ClusterView::new(member("b", 5, true), [member("c", 3, true)])), "c");
        assert_eq!(named(&ClusterView::new(me, [member("a", 5, false)])), "a");
    }

    #[test]
    fn a_preemptible_node_schedules_only_while_no_other_stays() {
        let mut old = member("old", 1, false);
        old.properties.is_preemptible = true;
        for (is_leaving, expected) in [(false, "young"), (true, "old")] {
            let view = ClusterView::new(old.clone(), [member("young", 2, is_leaving)]);
            assert_eq!(&*view.leader().id.name, expected);
        }
    }
}
