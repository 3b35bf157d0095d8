//! Properties of the stored formats and of merging entries.

use bbb_bucket_layout::keys::ObjectKind;
use proptest::prelude::*;

use crate::{
    entry::{Entry, Key, Location, PackId, Value},
    hostile::any_pack,
    manifest::{Page, PageId},
    pack::{Pack, PackHead},
    pack_set::PackSet,
};

/// Entries of one key, from so few values that they often tie.
fn entries() -> impl Strategy<Value = Entry> {
    let at = |offset| Location { pack: PackId::default(), offset, len: 1 };
    let values = vec![
        Value::Use,
        Value::Deleted,
        Value::Loose,
        Value::Packed(at(0)),
        Value::Packed(at(1)),
        Value::Chunked(at(0)),
    ];
    (0..3_u64, 0..2_u16, prop::sample::select(values), 0..2_u64, 0..3_u32).prop_map(
        |(version, moves, value, size_bytes, last_used)| Entry {
            key: Key([7; 16]),
            kind: ObjectKind::Result,
            version,
            moves,
            value,
            size_bytes,
            last_used,
        },
    )
}

proptest! {
    #[test]
    fn a_set_of_packs_has_exactly_its_members(members in prop::collection::vec((0..3_u64, 0..12_u32), 0..30)) {
        let set_of = |part: &[(u64, u32)]| -> PackSet { part.iter().map(|&(series, number)| PackId { series, number }).collect() };
        let (one, other) = members.split_at(members.len() / 2);
        let set = set_of(one).union(&set_of(other));
        for (series, number) in (0..4).flat_map(|series| (0..13).map(move |number| (series, number))) {
            prop_assert_eq!(set.contains(PackId { series, number }), members.contains(&(series, number)));
        }
    }

    #[test]
    fn entries_merge_alike_in_any_order_and_however_often(a in entries(), b in entries(), c in entries()) {
        prop_assert_eq!(a.merge(b), b.merge(a));
        prop_assert_eq!(a.merge(b).merge(c), a.merge(b.merge(c)));
        prop_assert_eq!(a.merge(b).merge(b), a.merge(b));
    }

    #[test]
    fn parsers_survive_any_bytes(listed in prop::collection::vec(entries(), 0..5), noise: Vec<u8>) {
        let mut bytes = Vec::new();
        listed.iter().for_each(|entry| entry.encode(&mut bytes));
        any_pack(&[bytes, noise.clone()].concat());
        any_pack(&noise);
    }

    #[test]
    fn a_changed_bit_or_name_of_a_table_or_page_is_noticed(entry in entries(), at: prop::sample::Index, bit in 0..8) {
        let flipped = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            *at.get_mut(&mut bytes) ^= 1_u8 << bit;
            bytes.into()
        };
        let id = PackId::default();
        let head = Pack::assemble(id, vec![entry.into()]).head.bytes;
        prop_assert!(PackHead::parse(id, &flipped(&head)).is_err());
        let other = PackId { number: 1, ..id };
        prop_assert!(PackHead::parse(other, &head).is_err());

        let id = PageId { run: 1, number: 0 };
        let page = Page::encode(id, &[entry]);
        prop_assert!(Page::parse(id, &flipped(&page)).is_err());
        prop_assert_eq!(Page::parse(id, &page.into()).unwrap().get(entry.key), Some(entry));
    }
}
