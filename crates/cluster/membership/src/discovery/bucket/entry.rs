//! The object names in the bucket's member list, where each node has one entry, and the choice of
//! which listed entries [`BucketDiscovery`](super::BucketDiscovery) reads or deletes.

use std::{
    collections::HashMap,
    fmt::Write as _,
    time::{Duration, SystemTime},
};

use object_store::{ObjectMeta, path::Path};
use sha2::{Digest as _, Sha256};

use crate::{ClusterView, MemberId};

/// An entry older than this is ignored: its node is presumed dead.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(2 * 60);
/// An entry older than this is deleted by any node that lists it.
pub(super) const EXPIRED_AFTER: Duration = Duration::from_secs(10 * 60);
/// The largest object that can be an entry.
pub(super) const MAX_ENTRY_BYTES: u64 = 1024;
/// Length limit of the node name within an entry name. The node name is included only for people
/// browsing the bucket.
const MAX_STEM_CHARS: usize = 48;
/// Hexadecimal digits per number in an entry name.
const NUMBER_DIGITS: usize = 16;

/// An entry name, `STEM.HASH.GENERATION`. The stem is the node name, sanitized and truncated; the
/// hash keeps nodes with equal stems distinct.
/// The generation increases when the node restarts or rejoins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EntryName {
    stem: String,
    /// Hash of the full node name.
    hash: u64,
    generation: u64,
}

impl EntryName {
    pub(super) fn of(name: &str, generation: u64) -> Self {
        let safe = |c: char| if is_plain(c) { c } else { '_' };
        let [a, b, c, d, e, f, g, h, ..]: [u8; 32] = Sha256::digest(name.as_bytes()).into();
        Self {
            stem: name.chars().map(safe).take(MAX_STEM_CHARS).collect(),
            hash: u64::from_be_bytes([a, b, c, d, e, f, g, h]),
            generation,
        }
    }

    fn of_member(id: &MemberId) -> Self {
        Self::of(&id.name, id.generation)
    }

    /// Parses an object key. Returns `None` for objects that are not entries.
    pub(super) fn parse(prefix: &Path, key: &Path) -> Option<Self> {
        let mut parts = key.prefix_match(prefix)?;
        let (name, None) = (parts.next()?, parts.next()) else { return None };
        let mut numbers = name.as_ref().rsplitn(3, '.');
        let mut number = || {
            let digits = numbers.next().filter(|digits| digits.len() == NUMBER_DIGITS)?;
            // Accept only the canonical spelling: lowercase, no sign.
            let number = u64::from_str_radix(digits, 16).ok()?;
            (format!("{number:016x}") == digits).then_some(number)
        };
        let generation = number()?;
        let hash = number()?;
        let stem = numbers.next()?;
        let is_valid =
            !stem.is_empty() && stem.len() <= MAX_STEM_CHARS && stem.chars().all(is_plain);
        is_valid.then(|| Self { stem: stem.to_owned(), hash, generation })
    }

    /// The entry's object key.
    pub(super) fn key(&self, prefix: &Path) -> Path {
        let mut name = self.stem.clone();
        // Writing to a string cannot fail.
        let _ = write!(name, ".{:016x}.{:016x}", self.hash, self.generation);
        prefix.clone().join(name)
    }
}

/// Whether `c` may appear in a stem. No object store needs these characters escaped.
const fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

/// The result of classifying a listing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ClassifiedEntries {
    /// Fresh entries of nodes that are not members, to be read.
    pub(super) unknown: Vec<Path>,
    /// Entries to be deleted.
    pub(super) expired: Vec<Path>,
    /// How many other nodes have a fresh entry.
    pub(super) others: usize,
}

/// Classifies the objects listed under `prefix`, ignoring those that are not entries.
///
/// Ages use only the bucket's clock. "Now" is the modification time of this node's own entry, which
/// is rewritten regularly, or of the newest entry if the own one is not listed.
pub(super) fn classify(
    prefix: &Path,
    listed: &[ObjectMeta],
    view: &ClusterView,
) -> ClassifiedEntries {
    let entries = listed.iter().filter(|meta| meta.size <= MAX_ENTRY_BYTES);
    let entries: Vec<(EntryName, &ObjectMeta)> = entries
        .filter_map(|meta| Some((EntryName::parse(prefix, &meta.location)?, meta)))
        .collect();
    let me = EntryName::of_member(view.me());
    let own = entries.iter().find(|(name, _)| *name == me);
    let Some((_, reference)) =
        own.or_else(|| entries.iter().max_by_key(|(_, meta)| meta.last_modified))
    else {
        return ClassifiedEntries::default();
    };
    let now = SystemTime::from(reference.last_modified);
    let age = |meta: &ObjectMeta| now.duration_since(meta.last_modified.into()).unwrap_or_default();
    let known = latest(view.members().iter().map(|member| EntryName::of_member(&member.id)));
    let fresh = latest(
        entries.iter().filter(|(_, meta)| age(meta) <= STALE_AFTER).map(|(name, _)| name.clone()),
    );
    let others = fresh.keys().filter(|hash| **hash != me.hash).count();
    let mut classified = ClassifiedEntries { others, ..ClassifiedEntries::default() };
    for (name, meta) in entries.iter().filter(|(name, _)| *name != me) {
        // No member has this name, or the member is of an earlier generation. Of several fresh
        // entries with one name, only the latest generation is worth reading.
        let is_newer = known.get(&name.hash).is_none_or(|known| name.generation > *known);
        if age(meta) > EXPIRED_AFTER {
            classified.expired.push(meta.location.clone());
        } else if age(meta) <= STALE_AFTER
            && is_newer
            && fresh.get(&name.hash) == Some(&name.generation)
        {
            classified.unknown.push(meta.location.clone());
        }
    }
    classified
}

/// Maps each name hash to its highest generation. Lower ones are from before a restart.
fn latest(names: impl Iterator<Item = EntryName>) -> HashMap<u64, u64> {
    let mut latest = HashMap::new();
    for EntryName { hash, generation, .. } in names {
        let known = latest.entry(hash).or_insert(generation);
        *known = generation.max(*known);
    }
    latest
}

/// Fuzz check: any key that parses as an entry name formats back to the same key.
///
/// # Panics
/// If the check fails.
#[cfg(any(test, feature = "hostile"))]
pub fn check_entry_name(text: &str) {
    let prefix = Path::from("members/0badcafe");
    for key in [Path::from(text), prefix.clone().join(text)] {
        if let Some(name) = EntryName::parse(&prefix, &key) {
            assert_eq!(name.key(&prefix), key);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Member, MemberProperties};

    fn prefix() -> Path {
        Path::from("members/0badcafe")
    }

    fn view(members: &[(&str, u64)]) -> ClusterView {
        let member = |(name, generation): &(&str, u64)| Member {
            id: MemberId {
                name: (*name).into(),
                generation: *generation,
                gossip: "127.0.0.1:1".parse().unwrap(),
                port: "127.0.0.1:2".parse().unwrap(),
            },
            properties: MemberProperties::default(),
        };
        ClusterView::new(member(&members[0]), members[1..].iter().map(member))
    }

    /// An object written `age` seconds before a fixed time.
    fn object(key: Path, age: u64) -> ObjectMeta {
        let moment = SystemTime::UNIX_EPOCH + Duration::from_secs(2_000_000_000);
        let last_modified = (moment - Duration::from_secs(age)).into();
        ObjectMeta { location: key, last_modified, size: 200, e_tag: None, version: None }
    }

    fn entry(name: &str, generation: u64, age: u64) -> ObjectMeta {
        object(EntryName::of(name, generation).key(&prefix()), age)
    }

    /// Classifies `listed` for a node that knows `others`. Returns (unknown, expired).
    fn classify_for(others: &[(&str, u64)], listed: &[ObjectMeta]) -> (Vec<Path>, Vec<Path>) {
        let view = view(&[&[("me", 5)], others].concat());
        let ClassifiedEntries { unknown, expired, .. } = classify(&prefix(), listed, &view);
        (unknown, expired)
    }

    #[test]
    fn reads_unknown_entries_and_deletes_expired_ones() {
        let [me, known, new, old, gone] =
            [("me", 0), ("known", 9), ("new", 120), ("old", 121), ("gone", 601)]
                .map(|(n, age)| entry(n, 5, age));
        let listed = [me, known, new.clone(), old, gone.clone()];
        assert_eq!(
            classify_for(&[("known", 5)], &listed),
            (vec![new.location], vec![gone.location])
        );
    }

    #[test]
    fn ages_use_the_bucket_clock() {
        let keys =
            |entries: &[ObjectMeta]| entries.iter().map(|meta| meta.location.clone()).collect();
        let me = entry("me", 5, 10_000);
        let other = vec![entry("other", 5, 10_100)];
        let other_keys: Vec<Path> = keys(&other);
        assert_eq!(classify_for(&[], &other).0, other_keys, "as the youngest says");
        assert_eq!(
            classify_for(&[], &[other, vec![me]].concat()).0,
            other_keys,
            "as its own entry says"
        );
        let own_is_old = [entry("me", 5, 5_000), entry("ahead", 5, 0)];
        assert_eq!(
            classify_for(&[], &own_is_old),
            (keys(&own_is_old[1..]), vec![]),
            "it could not be written lately"
        );
    }

    #[test]
    fn only_the_latest_fresh_generation_is_read() {
        let [first, second, third] =
            [(6, 30), (7, 10), (8, 300)].map(|(start, age)| entry("a", start, age));
        let expected = vec![second.location.clone()];
        let listed = [entry("me", 5, 0), first, second, third];
        assert_eq!(classify_for(&[], &listed).0, expected);
        assert_eq!(classify_for(&[("a", 6)], &listed).0, expected);
        assert_eq!(classify_for(&[("a", 7)], &listed).0, []);
    }

    #[test]
    fn leaves_foreign_objects_alone() {
        let name = EntryName::of("a", 5).key(&prefix()).filename().unwrap().to_owned();
        let deep = prefix().join("deep").join(name.as_str());
        let beside = Path::from("members").join(name.as_str());
        let uppercase = name.to_uppercase();
        let truncated = &name[1..];
        let suffixed = format!("{name}.bak");
        let mut foreign: Vec<ObjectMeta> =
            ["readme.txt", "", "a.b.c", &uppercase, truncated, &suffixed]
                .map(|name| object(prefix().join(name), 100_000))
                .to_vec();
        foreign.extend([object(deep, 100_000), object(beside, 100_000), object(prefix(), 100_000)]);
        foreign.push(ObjectMeta { size: MAX_ENTRY_BYTES + 1, ..entry("b", 5, 100_000) });
        foreign.push(entry("me", 5, 0));
        assert_eq!(classify_for(&[], &foreign), (vec![], vec![]));
        assert_eq!(classify_for(&[], &[]), (vec![], vec![]));
    }

    proptest! {
        #[test]
        fn node_names_map_to_distinct_safe_keys(name in "\\PC{1,80}", other in "\\PC{1,80}", start: u64) {
            let entry = EntryName::of(&name, start);
            let key = entry.key(&prefix());
            prop_assert_eq!(EntryName::parse(&prefix(), &key), Some(entry.clone()));
            let plain = |c: char| is_plain(c) || c == '.';
            // 82 is `MAX_STEM_CHARS` and two numbers of `NUMBER_DIGITS`, each after a dot.
            prop_assert!(key.filename().is_some_and(|name| name.len() <= 82 && name.chars().all(plain)), "{}", key);
            prop_assert!(name == other || EntryName::of(&other, start) != entry);
        }

        #[test]
        fn parsed_keys_round_trip(text in "[a-f._%\\PC]{0,12}.[0-9a-f]{16}.[0-9a-fA-F+]{15,17}") {
            check_entry_name(&text);
        }

        #[test]
        fn arbitrary_listings_do_not_panic(names in prop::collection::vec(("\\PC{0,60}", 0u64..2_000), 0..20)) {
            let listed: Vec<_> = names.iter().map(|(name, age)| object(Path::from(name.as_str()), *age)).collect();
            let _ = classify_for(&[], &listed);
        }
    }
}
