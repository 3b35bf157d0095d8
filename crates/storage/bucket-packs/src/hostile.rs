//! Checks of format 2's parsers, for property tests and fuzzing.

use bbb_digest::{Digest, Function};
use bytes::Bytes;

use super::{
    entry::{ENTRY_BYTES, Entry, Key, PackId},
    item::{self, Chunks, StoredRecord},
    manifest::{Manifest, Page, PageId, append_checksum, parse_message, parse_registration},
    merge::MergePlan,
    pack::{Pack, PackHead, PackInput, slice},
    retired::RetirementNotice,
    sweep::Sweep,
};

/// Checks that no parser panics on `bytes`, even with a valid checksum added. Then decodes `bytes`
/// as index entries, and checks that they round-trip through a pack.
pub fn any_pack(bytes: &[u8]) {
    let object = Bytes::copy_from_slice(bytes);
    let id = PackId { series: 1, number: 2 };
    let key = Key([3; 16]);
    let _ = PackHead::parse(id, &[b"bbbpack2", bytes].concat().into());
    let _ = (
        Manifest::parse(&object),
        Page::parse(PageId { run: 1, number: 2 }, &object),
        parse_registration(bytes),
    );
    let sealed = Bytes::from(append_checksum(bytes.to_vec(), b"any"));
    let _ = (parse_message::<MergePlan>(&sealed, "any"), parse_message::<Sweep>(&sealed, "any"));
    let _ = parse_message::<RetirementNotice>(&sealed, "any")
        .map(|it| it.union(&it).packs.contains(id));
    for compress in [false, true] {
        let item = Bytes::from(item::encode(key, bytes, compress));
        let _ = item::decode_message::<StoredRecord>(key, &item, bytes.len() as u64);
        let _ = Chunks::decode(key, &item, 0);
        let decoded = item::decode_blob(Digest::of(Function::Sha256, bytes), &item);
        assert!(decoded.is_ok_and(|blob| blob.bytes == bytes));
    }
    assert!(
        item::decode_blob(Digest::of(Function::Sha256, b"no fuzzer finds this"), &object).is_err()
    );

    let entries = bytes.as_chunks::<ENTRY_BYTES>().0.iter().map(Entry::decode);
    let item_of = |entry: &Entry| {
        entry.value.location().map_or(Bytes::new(), |_| entry.key.0.to_vec().into())
    };
    let inputs: Vec<_> = entries.map(|entry| PackInput::new(entry, item_of(&entry))).collect();
    let Pack { head, rest } = Pack::assemble(id, inputs.clone());
    let pack = Bytes::from([head.bytes.to_vec(), rest.concat()].concat());
    let entries = PackHead::parse(id, &pack).map(|head| head.entries).unwrap_or_default();
    assert!(entries == head.entries && entries.len() == inputs.len());
    for entry in entries {
        let item = entry.value.location().and_then(|location| slice(&pack, 0, location));
        assert_eq!(item.unwrap_or_default(), item_of(&entry));
    }
}
