//! Tests of what a scan counts as live, and of which packs are garbage by those counts.

use bbb_bucket_layout::keys::ObjectKind;

use super::*;
use crate::{
    entry::{Key, Location},
    garbage::Garbage,
    inventory::{ListedPack, PackInventory},
    manifest::SeriesCoverage,
};

const NOW: u32 = 6_000_000;
/// Times of last use.
const EVICTED: u32 = NOW - 7200;
const EXPIRED: u32 = 60;
/// Numbers of packs.
const RETIRED: u32 = 99;
const FIRST_UNCOVERED: u32 = 100;

const fn pack(number: u32) -> PackId {
    PackId { series: 1, number }
}

fn entry(value: Value, last_used: u32) -> Entry {
    Entry::of_use(Key([0; 16]), ObjectKind::Blob, last_used).moved_to(value)
}

/// A blob that would alone fill a pack of `bytes`.
fn blob(number: u32, bytes: u32, last_used: u32) -> Entry {
    let len = bytes - (HEADER_BYTES + ENTRY_BYTES) as u32;
    entry(Value::Packed(Location { pack: pack(number), offset: 0, len }), last_used)
}

fn manifest() -> Manifest {
    let series = [(1, SeriesCoverage { end: FIRST_UNCOVERED, closed_at: 0 })].into();
    Manifest { series, ..Manifest::default() }
}

fn evicting() -> Manifest {
    Manifest { evicted_before: EVICTED + 1, evicted_at: NOW - 3600, ..manifest() }
}

fn scan(base: Manifest, entries: &[Entry]) -> UsageScan {
    let rules = SweepRules::new(NOW, ExpiryPolicy::clamped(Duration::from_hours(8)), base);
    let retired =
        RetirementNotice { packs: [pack(RETIRED)].into_iter().collect(), ..Default::default() };
    let (expiry, mut scan) = (rules.expiry(), UsageScan::new(rules));
    entries.iter().for_each(|entry| scan.count(entry, &expiry, &retired));
    scan
}

/// Old packs, all of one size.
fn listing(numbers: impl Iterator<Item = u32>, size_bytes: u64) -> PackInventory {
    PackInventory {
        packs: numbers.map(|it| (pack(it), ListedPack { size_bytes, written: 0 })).collect(),
    }
}

#[test]
fn only_live_entries_keep_a_pack_in_use() {
    let entries = [
        blob(0, 1000, NOW),
        blob(0, 2000, NOW - 60),
        blob(0, 4000, EXPIRED),
        blob(1, 8000, EXPIRED),
        entry(Value::Deleted, NOW),
        entry(Value::Deleted, EXPIRED),
        entry(Value::Use, NOW),
    ];
    let scan = scan(manifest(), &entries);
    assert_eq!(Vec::from_iter(scan.packs()), [(pack(0), 3000 - HEADER_BYTES as u64), (pack(1), 0)]);
    assert_eq!([0, 1].map(|number| scan.last_use(pack(number))), [NOW, 0]);
    assert_eq!((scan.kept, scan.expired, scan.expired_before), (3, 2, EXPIRED + 1));
}

#[test]
fn an_unknown_entry_keeps_its_pack_if_it_has_an_item_there() {
    let at = |len| Location { pack: pack(len), offset: 0, len };
    let scan = scan(manifest(), &[0, 1].map(|len| entry(Value::Unknown(*b"??", at(len)), EXPIRED)));
    assert_eq!([0, 1].map(|number| scan.last_use(pack(number))), [0, NEVER_UNUSED]);
}

#[test]
fn the_size_limit_counts_items_and_their_entries_but_no_retired_packs() {
    let loose = Entry { size_bytes: 500, ..entry(Value::Loose, NOW) };
    let scan = scan(manifest(), &[loose, loose, blob(RETIRED, 9000, NOW), blob(0, 9000, EXPIRED)]);
    assert_eq!(scan.bytes_by_last_use, [(NOW / 60, 2 * (500 + ENTRY_BYTES as u64))].into());
}

#[test]
fn expired_entries_that_could_come_back_force_a_compaction() {
    assert!(!scan(manifest(), &[blob(0, 1000, EXPIRED)]).must_compact);
    assert!(scan(manifest(), &[entry(Value::Loose, EXPIRED); 2]).must_compact);
    assert!(scan(evicting(), &[blob(0, 1000, EVICTED)]).must_compact);
}

#[test]
fn another_sweep_a_rebuild_or_a_cancelled_eviction_voids_a_scan() {
    let is_valid = |base, newest| scan(base, &[]).rules.are_valid_for(&newest);
    assert!(is_valid(manifest(), evicting()) && is_valid(evicting(), evicting()));
    assert!(!is_valid(evicting(), manifest()));
    assert!(!is_valid(manifest(), Manifest { swept_at: NOW, ..manifest() }));
    assert!(!is_valid(manifest(), Manifest { rebuilt_run_id: 1, ..manifest() }));
}

#[test]
fn unused_packs_go_and_sparse_ones_are_repacked_unless_a_node_may_still_need_their_tables() {
    let scan = scan(manifest(), &[blob(0, 850, NOW), blob(1, 849, NOW), blob(2, 1000, EXPIRED)]);
    let mut listing = listing((0..4).chain([FIRST_UNCOVERED]), 1000);
    listing.packs.insert(pack(4), ListedPack { size_bytes: 1000, written: NOW - 2 * SYNC_TTL_S });
    let garbage = Garbage::find(&scan, &listing);
    assert_eq!(garbage.unused, [pack(2), pack(3)]);
    assert_eq!(Vec::from_iter(garbage.sparse.iter().map(|it| it.number)), [1]);
    assert_eq!((garbage.covered_bytes, garbage.peak_bytes), (3000, 4849));
}

#[test]
fn small_packs_are_combined_once_there_are_sixteen() {
    for (count, bytes, combined) in [(16, 255 << 10, 16), (15, 255 << 10, 0), (16, 256 << 10, 0)] {
        let blobs: Vec<_> = (0..count).map(|number| blob(number, bytes, NOW)).collect();
        let garbage = Garbage::find(&scan(manifest(), &blobs), &listing(0..count, bytes.into()));
        assert_eq!(garbage.sparse.len(), combined, "{count} packs of {bytes} bytes");
    }
}
