//! Which members own a key, such as a digest: rendezvous hashing (Thaler and Ravishankar, 1998).
//!
//! Each member has a score for each key, and the highest scores own the key. When a member joins or
//! leaves, only its own share of the keys moves.
//!
//! Each zone has its own owners, so that reads between nodes stay within it. Preemptible members
//! own keys only if all members of their zone are preemptible.

use crate::{ClusterView, MemberId};

/// Owners per key. The first serves the key. The second owned it before the first joined, and takes
/// over if the first leaves.
pub const OWNERS: usize = 2;

impl ClusterView {
    /// The owners of `key`, best first, among the members of this node's zone that are not leaving.
    /// Trailing elements are `None` if there are too few members.
    ///
    /// `key` must be uniformly distributed, like a digest's hash. Only its first eight bytes are
    /// used.
    pub fn owners(&self, key: &[u8]) -> [Option<&MemberId>; OWNERS] {
        let mut prefix = [0; 8];
        for (to, from) in prefix.iter_mut().zip(key) {
            *to = *from;
        }
        let key = u64::from_le_bytes(prefix);
        let mut best: [Option<(u64, &MemberId)>; OWNERS] = [None; OWNERS];
        for &(index, seed) in &*self.owner_candidates {
            let mut scored = Some((score(seed, key), &self.members()[index].id));
            // Inserts into `best`, which is in descending order. `None` ranks below every score.
            for ranked in &mut best {
                if scored > *ranked {
                    std::mem::swap(ranked, &mut scored);
                }
            }
        }
        best.map(|scored| scored.map(|(_, id)| id))
    }
}

/// The score of a member for a key: the finalizer of SplitMix64 over both.
const fn score(seed: u64, key: u64) -> u64 {
    let mut mixed = seed ^ key;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, net::SocketAddr};

    use proptest::prelude::*;

    use super::*;
    use crate::{Member, MemberProperties};

    /// Enough keys that, with ten members, a share varies by less than 5% by chance.
    const KEYS: u64 = 20_000;

    fn member(name: &str, is_leaving: bool) -> Member {
        let address = SocketAddr::from(([10, 0, 0, 1], 7946));
        let id = MemberId { name: name.into(), generation: 1, gossip: address, port: address };
        Member { id, properties: MemberProperties { is_leaving, ..MemberProperties::default() } }
    }

    fn view<'a>(names: impl IntoIterator<Item = &'a str>) -> ClusterView {
        let mut members = names.into_iter().map(|name| member(name, false));
        let me = members.next().unwrap();
        ClusterView::new(me, members)
    }

    /// Keys as evenly spread as hashes.
    fn keys() -> impl Iterator<Item = [u8; 32]> {
        (0..KEYS).map(|number| {
            let mut key = [7; 32];
            key[..8].copy_from_slice(&score(number, 0x5eed).to_le_bytes());
            key
        })
    }

    fn owners<'a>(view: &'a ClusterView, key: &[u8]) -> Vec<&'a str> {
        view.owners(key).into_iter().flatten().map(|id| &*id.name).collect()
    }

    #[test]
    fn each_member_owns_its_share() {
        for count in [2, 3, 10, 50] {
            let names: Vec<String> = (0..count).map(|number| format!("node-{number}")).collect();
            let view = view(names.iter().map(String::as_str));
            for rank in 0..OWNERS {
                let mut shares: BTreeMap<&str, u64> = BTreeMap::new();
                for key in keys() {
                    *shares.entry(owners(&view, &key)[rank]).or_default() += 1;
                }
                let fair = KEYS / count;
                assert_eq!(shares.len() as u64, count);
                for (name, share) in shares {
                    assert!(
                        share > fair * 8 / 10 && share < fair * 12 / 10,
                        "{name} of {count}: {share}"
                    );
                }
            }
        }
    }

    #[test]
    fn the_second_owners_of_a_member_are_spread_too() {
        // A departing member's load must spread over all others.
        let view = view(["a", "b", "c", "d", "e"]);
        let mut second_owners: BTreeMap<&str, u64> = BTreeMap::new();
        for key in keys() {
            if let [first, second] = owners(&view, &key)[..]
                && first == "a"
            {
                *second_owners.entry(second).or_default() += 1;
            }
        }
        let fair = KEYS / 5 / 4;
        assert_eq!(second_owners.len(), 4);
        assert!(second_owners.values().all(|share| *share > fair * 8 / 10), "{second_owners:?}");
    }

    #[test]
    fn all_see_the_same_owners() {
        let a = view(["a", "b", "c"]);
        let b = view(["c", "b", "a"]);
        assert!(keys().all(|key| owners(&a, &key) == owners(&b, &key)));
    }

    #[test]
    fn a_lone_node_owns_all_and_a_key_may_be_short() {
        assert_eq!(owners(&view(["a"]), b""), ["a"]);
        assert_eq!(view(["a"]).owners(b"key")[1], None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

        #[test]
        fn membership_change_moves_only_that_members_keys(
            names in prop::collection::btree_set("[a-z0-9-]{1,20}", 2..12),
            at in any::<prop::sample::Index>(),
        ) {
            let all = view(names.iter().map(String::as_str));
            let one = names.iter().nth(at.index(names.len())).unwrap();
            let rest = view(names.iter().filter(|name| *name != one).map(String::as_str));
            for key in keys().take(500) {
                let with = owners(&all, &key);
                let without = owners(&rest, &key);
                if with[0] == one {
                    prop_assert_eq!(with[1], without[0], "who comes second takes over");
                } else {
                    prop_assert_eq!(with[0], without[0]);
                }
            }
        }

        #[test]
        fn leaving_member_owns_nothing(
            names in prop::collection::btree_set("[a-z0-9-]{1,20}", 2..12),
            at in any::<prop::sample::Index>(),
        ) {
            let one = at.index(names.len());
            let mut members = names.iter().enumerate().map(|(number, name)| member(name, number == one));
            let leaving = ClusterView::new(members.next().unwrap(), members);
            let rest = view(names.iter().enumerate().filter(|(at, _)| *at != one).map(|(_, name)| name.as_str()));
            for key in keys().take(500) {
                prop_assert_eq!(owners(&leaving, &key), owners(&rest, &key));
            }
        }
    }

    #[test]
    fn owners_are_lasting_members_of_the_own_zone_if_it_has_any() {
        let members =
            [("a1", "a", false), ("a2", "a", true), ("a3", "a", false), ("b1", "b", true)].map(
                |(name, zone, is_preemptible)| {
                    let properties = MemberProperties {
                        zone: zone.into(),
                        is_preemptible,
                        ..Default::default()
                    };
                    let address = ([127, 0, 0, 1], 1).into();
                    Member {
                        id: MemberId {
                            name: name.into(),
                            generation: 1,
                            gossip: address,
                            port: address,
                        },
                        properties,
                    }
                },
            );
        for (me, expected) in [(0, "a1 a3"), (1, "a1 a3"), (3, "b1")] {
            let others = members.iter().filter(|other| other.id != members[me].id).cloned();
            let view = ClusterView::new(members[me].clone(), others);
            let all = (0..=255).flat_map(|key| view.owners(&[key])).flatten().map(|id| &*id.name);
            assert_eq!(
                Vec::from_iter(all.collect::<std::collections::BTreeSet<_>>()).join(" "),
                expected
            );
        }
    }
}
