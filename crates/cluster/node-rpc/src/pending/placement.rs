//! Chooses the members that store a node's replicas. Pure.
//!
//! A regular member is better than a preemptible one, and then a member in another zone is better
//! than one in the node's own. The choice depends only on the members, so a result is replicated to
//! the same node as its blobs.

use bbb_membership::{ClusterView, Member, MemberId};

/// The other members that stay and for which `is_writer` holds, best first.
pub(super) fn ranked(
    view: &ClusterView,
    is_writer: impl Fn(&MemberId) -> bool,
) -> impl Iterator<Item = &MemberId> {
    let mut members = Vec::from_iter(view.members());
    // Nodes with the same candidates become neighbours, and so begin at different ones.
    members.sort_by_key(|member| (member.properties.is_preemptible, &member.properties.zone));
    let position = members.iter().position(|member| member.id == *view.me()).unwrap_or(0);
    members.retain(|member| {
        member.id != *view.me() && !member.properties.is_leaving && is_writer(&member.id)
    });
    let zone = &view.own().properties.zone;
    let risk =
        |member: &Member| (member.properties.is_preemptible, member.properties.zone == *zone);
    members.sort_by_key(|member| risk(member));
    for equals in members.chunk_by_mut(|one, other| risk(one) == risk(other)) {
        equals.rotate_left(position % equals.len());
    }
    members.into_iter().map(|member| &member.id)
}

#[cfg(test)]
mod tests {
    use bbb_membership::MemberProperties;

    use super::*;

    /// A name begins with the member's zone, and ends with `!` if the member is preemptible.
    fn member(name: &str) -> Member {
        let address = ([127, 0, 0, 1], 1).into();
        let id = MemberId { name: name.into(), generation: 1, gossip: address, port: address };
        let zone = name[..1].into();
        let is_preemptible = name.ends_with('!');
        Member { id, properties: MemberProperties { zone, is_preemptible, ..Default::default() } }
    }

    fn targets(me: &str, all: &[&str]) -> Vec<String> {
        let others = all.iter().filter(|name| **name != me).map(|name| member(name));
        let view = ClusterView::new(member(me), others);
        ranked(&view, |_| true).map(|id| id.name.to_string()).collect()
    }

    fn first_choices(all: &[&str]) -> Vec<String> {
        all.iter().map(|me| targets(me, all).remove(0)).collect()
    }

    #[test]
    fn prefers_a_regular_member_and_then_another_zone() {
        let all = ["a1!", "a2!", "a3", "b1!", "b2"];
        assert_eq!(targets("a1!", &all), ["b2", "a3", "b1!", "a2!"]);
    }

    #[test]
    fn spreads_the_replicas_evenly() {
        assert_eq!(first_choices(&["a1", "a2", "a3"]), ["a2", "a3", "a1"]);
        let zones = ["a1", "a2", "b1", "b2", "c1", "c2"];
        assert_eq!(first_choices(&zones), ["b1", "b2", "c1", "c2", "a1", "a2"]);
        let fleet = ["a1", "a2", "a3!", "a4!", "a5!", "a6!"];
        assert_eq!(first_choices(&fleet), ["a2", "a1", "a1", "a2", "a1", "a2"]);
    }
}
