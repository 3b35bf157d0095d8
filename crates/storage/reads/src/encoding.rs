//! Serialises a [`ReadSet`], which is stored as a CAS blob.
//!
//! The byte 1 is followed by all paths, each before its children, and siblings in the order of
//! their names. A path has its depth in two bytes (little-endian), its [`AccessMarks`] in one, the
//! length of its last segment in one, and that segment.

use crate::{AccessMarks, PathId, ReadSet};

const VERSION: u8 = 1;

impl ReadSet {
    /// The stored form. Equal sets have equal bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        let mut pending = vec![(0_u16, "", PathId::ROOT)];
        while let Some((depth, name, path)) = pending.pop() {
            bytes.extend(depth.to_le_bytes());
            bytes.extend([self.marks(path).0, name.len() as u8]);
            bytes.extend(name.as_bytes());
            let below = depth.saturating_add(1);
            pending.extend(self.children(path).rev().map(|(name, child)| (below, name, child)));
        }
        bytes
    }

    /// `None` if the bytes are malformed, too many or of another version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        // The first path is the root, with depth 0 and an empty name.
        let [VERSION, 0, 0, root_marks, 0, rest @ ..] = bytes else { return None };
        let mut set = Self::default();
        set.mark(PathId::ROOT, marks(*root_marks)?);
        let mut parents = vec![PathId::ROOT];
        let mut rest = rest;
        while !rest.is_empty() {
            let ([low, high, bits, length], after) = rest.split_first_chunk()?;
            let (name, after) = after.split_at_checked(usize::from(*length))?;
            let depth = usize::from(u16::from_le_bytes([*low, *high]));
            let parent = *parents.get(depth.checked_sub(1)?)?;
            parents.truncate(depth);
            parents.push(set.look_up(parent, str::from_utf8(name).ok()?, marks(*bits)?)?);
            rest = after;
        }
        Some(set)
    }
}

/// Rejects unknown bits, because a later version's mark may stand for a kind of access that this
/// version would overlook when it reuses a result.
fn marks(bits: u8) -> Option<AccessMarks> {
    AccessMarks::ALL.has(AccessMarks(bits)).then_some(AccessMarks(bits))
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn the_stored_form_never_changes() {
        let mut set = ReadSet::default();
        set.add(["out"], AccessMarks::OUTPUT);
        set.add(["a", "b"], AccessMarks::UNREAD);
        set.add(["a"], AccessMarks::LISTED);
        assert_eq!(set.encode(), b"\x01\0\0\0\0\x01\0\x01\x01a\x02\0\x04\x01b\x01\0\x02\x03out");
    }

    #[test]
    fn a_set_with_seen_modes_round_trips_as_the_released_sample() {
        let sample = include_bytes!("../../../../tests/released/read-set-1.bin");
        let mut set = ReadSet::default();
        set.add(["bin"], AccessMarks::LISTED | AccessMarks::MODES);
        set.add(["bin", "tool"], AccessMarks::NONE);
        assert_eq!(set.encode(), sample);
        assert_eq!(ReadSet::decode(sample).unwrap().encode(), sample);
    }

    proptest! {
        #[test]
        fn the_order_of_lookups_leaves_no_trace(paths in vec((vec("[ab√]{1,2}", 0..4), 0..16_u8), 0..20)) {
            let encode = |paths: &mut dyn Iterator<Item = &(Vec<String>, u8)>| {
                let mut set = ReadSet::default();
                paths.for_each(|(path, bits)| set.add(path.iter().map(String::as_str), AccessMarks(*bits)));
                set.encode()
            };
            let bytes = encode(&mut paths.iter());
            prop_assert_eq!(&encode(&mut paths.iter().rev()), &bytes);
            prop_assert_eq!(ReadSet::decode(&bytes).unwrap().encode(), bytes);
        }

        #[test]
        fn any_bytes_are_refused_or_give_a_set_that_can_be_stored(rest in vec(0..3_u8, 0..16)) {
            if let Some(set) = ReadSet::decode(&[&[VERSION, 0, 0, 0, 0], &rest[..]].concat()) {
                prop_assert_eq!(ReadSet::decode(&set.encode()).unwrap().encode(), set.encode());
            }
        }
    }
}
