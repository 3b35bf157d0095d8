//! Compares the index with a simple reference model.

use std::sync::{Arc, Mutex, atomic::AtomicU64};

use bbb_digest::{Digest, Function};
use proptest::prelude::*;

use super::*;

/// An item in the LRU order.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Thing {
    IndexEntry(Key),
    ExternalEntry(ExternalId),
}

/// The expected contents of the index, in LRU order.
#[derive(Default)]
struct Model {
    things: Vec<(Thing, u64)>,
    /// The pinned items, once per pin.
    pins: Vec<Thing>,
    /// External entries that were dropped while pinned.
    gone: Vec<ExternalId>,
    reserved_bytes: u64,
}

impl Model {
    fn taken_bytes(&self) -> u64 {
        self.things.iter().map(|(_, bytes)| bytes).sum::<u64>() + self.reserved_bytes
    }

    fn position(&self, thing: Thing) -> Option<usize> {
        self.things.iter().position(|(other, _)| *other == thing)
    }

    fn touch(&mut self, at: usize) {
        let thing = self.things.remove(at);
        self.things.push(thing);
    }

    /// Removes the least recently used unpinned item.
    fn take_victim(&mut self) -> Option<(Thing, u64)> {
        let at = self.things.iter().position(|(thing, _)| !self.pins.contains(thing))?;
        let victim = self.things.remove(at);
        self.reserved_bytes += victim.1;
        Some(victim)
    }

    fn unpin(&mut self, thing: Thing) {
        let at = self.pins.iter().position(|other| *other == thing).unwrap();
        self.pins.remove(at);
    }

    fn externals(&self) -> (u64, u64) {
        let externals =
            self.things.iter().filter(|(thing, _)| matches!(thing, Thing::ExternalEntry(_)));
        externals.fold((0, 0), |(count, sum), (_, bytes)| (count + 1, sum + bytes))
    }
}

#[derive(Clone, Debug)]
enum Op {
    Insert(u8, u16),
    Use(u8),
    Remove(u8),
    Pin(u8),
    Unpin(u8),
    Reserve(u16),
    Release,
    Evict,
    AddExternal(u16),
    UseExternal(u64),
    PinExternal(u64),
    UnpinExternal,
    RemoveExternal(u64),
}

fn ops() -> impl Strategy<Value = Op> {
    let key = 0..24u8;
    let number = 1..12u64;
    prop_oneof![
        4 => (key.clone(), 0..30_000u16).prop_map(|(key, size)| Op::Insert(key, size)),
        4 => key.clone().prop_map(Op::Use),
        1 => key.clone().prop_map(Op::Remove),
        2 => key.clone().prop_map(Op::Pin),
        2 => key.prop_map(Op::Unpin),
        1 => (0..50_000u16).prop_map(Op::Reserve),
        2 => Just(Op::Release),
        3 => Just(Op::Evict),
        2 => (0..30_000u16).prop_map(Op::AddExternal),
        2 => number.clone().prop_map(Op::UseExternal),
        2 => number.clone().prop_map(Op::PinExternal),
        2 => Just(Op::UnpinExternal),
        1 => number.prop_map(Op::RemoveExternal),
    ]
}

/// Keys of all kinds and functions, some of which differ in one part alone.
fn key(number: u8) -> Key {
    let function = Function::ALL[usize::from(number / 2) % Function::ALL.len()];
    let kind = FileKind::ALL[usize::from(number) % 3];
    let instance = InstanceId(u32::from(number) % 2);
    Key { instance, kind, digest: Digest::of(function, b"the same bytes") }
}

/// The index and its model.
struct Pair {
    index: Index,
    model: Model,
    pinned: Vec<(Key, Slot)>,
    /// The external entries that were evicted.
    left: Arc<Mutex<Vec<ExternalId>>>,
}

impl Pair {
    fn entry(&mut self, op: Op) {
        let Self { index, model, pinned, .. } = self;
        match op {
            Op::Insert(number, size) => {
                let key = key(number);
                let bytes = size_on_disk(size.into());
                index.insert(&key, size.into(), true);
                match model.position(Thing::IndexEntry(key)) {
                    Some(at) => {
                        model.touch(at);
                        model.things.last_mut().unwrap().1 = bytes;
                    }
                    None => model.things.push((Thing::IndexEntry(key), bytes)),
                }
            }
            Op::Use(number) => {
                let key = key(number);
                let at = model.position(Thing::IndexEntry(key));
                assert_eq!(index.use_entry(&key).is_some(), at.is_some());
                at.into_iter().for_each(|at| model.touch(at));
            }
            Op::Remove(number) => {
                let key = key(number);
                let at = model.position(Thing::IndexEntry(key));
                assert_eq!(index.remove(&key), at.is_some());
                if let Some(at) = at {
                    model.things.remove(at);
                }
                model.pins.retain(|other| *other != Thing::IndexEntry(key));
            }
            Op::Pin(number) => {
                let key = key(number);
                if let Some(known) = index.find(&key) {
                    index.pin(known.slot);
                    pinned.push((key, known.slot));
                    model.pins.push(Thing::IndexEntry(key));
                }
            }
            Op::Unpin(number) => {
                if let Some(at) = pinned.iter().position(|(other, _)| *other == key(number)) {
                    let (key, slot) = pinned.remove(at);
                    assert_eq!(index.pinned_key(slot), Some(key));
                    index.unpin(slot);
                    // The pin may be on an entry that was removed, and the key's entry a newer one.
                    if index.find(&key).is_some_and(|known| known.slot == slot) {
                        model.unpin(Thing::IndexEntry(key));
                    }
                }
            }
            _ => self.external_entry(op),
        }
    }

    fn external_entry(&mut self, op: Op) {
        let Self { index, model, left, .. } = self;
        match op {
            Op::AddExternal(bytes) => {
                let left = Arc::clone(left);
                let number = Arc::new(AtomicU64::default());
                let own = Arc::clone(&number);
                let on_evict = move || {
                    left.lock().unwrap().push(own.load(std::sync::atomic::Ordering::Relaxed));
                };
                let external = index.add_external(bytes.into(), Box::new(on_evict));
                number.store(external, std::sync::atomic::Ordering::Relaxed);
                model.things.push((Thing::ExternalEntry(external), bytes.into()));
            }
            Op::UseExternal(number) => {
                let at = model.position(Thing::ExternalEntry(number));
                assert_eq!(index.touch_external(number), at.is_some());
                at.into_iter().for_each(|at| model.touch(at));
            }
            // A dropped external entry cannot be pinned again.
            Op::PinExternal(number) if !model.gone.contains(&number) => {
                let at = model.position(Thing::ExternalEntry(number));
                assert_eq!(index.pin_external(number), at.is_some());
                if let Some(at) = at {
                    model.touch(at);
                    model.pins.push(Thing::ExternalEntry(number));
                }
            }
            Op::UnpinExternal => {
                let entry_pin = model.pins.iter().find_map(|thing| match thing {
                    Thing::ExternalEntry(number) => Some(*number),
                    Thing::IndexEntry(_) => None,
                });
                if let Some(number) = entry_pin {
                    index.unpin_external(number);
                    model.unpin(Thing::ExternalEntry(number));
                    let at = model.position(Thing::ExternalEntry(number)).unwrap();
                    model.touch(at);
                    let is_gone = model.gone.contains(&number);
                    if is_gone && !model.pins.contains(&Thing::ExternalEntry(number)) {
                        model.things.pop();
                    }
                }
            }
            Op::RemoveExternal(number) => {
                index.remove_external(number);
                let thing = Thing::ExternalEntry(number);
                match model.position(thing) {
                    Some(_) if model.pins.contains(&thing) => model.gone.push(number),
                    Some(at) => drop(model.things.remove(at)),
                    None => {}
                }
            }
            _ => self.apply_space_op(op),
        }
    }

    fn apply_space_op(&mut self, op: Op) {
        let Self { index, model, left, .. } = self;
        match op {
            Op::Reserve(bytes) => {
                let fits = model.taken_bytes() + u64::from(bytes) <= LIMIT_BYTES;
                assert_eq!(index.reserve(bytes.into()), fits);
                model.reserved_bytes += if fits { bytes.into() } else { 0 };
            }
            Op::Release => {
                index.release(model.reserved_bytes);
                model.reserved_bytes = 0;
            }
            Op::Evict => {
                let victim = index.take_victim().map(|Victim { what, bytes }| match what {
                    VictimKind::File(key) => (Thing::IndexEntry(key), bytes),
                    VictimKind::ExternalEntry(on_evict) => {
                        on_evict();
                        (Thing::ExternalEntry(left.lock().unwrap().pop().unwrap()), bytes)
                    }
                });
                assert_eq!(victim, model.take_victim());
            }
            _ => {}
        }
    }
}

const LIMIT_BYTES: u64 = 200_000;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(bbb_testing::short_or_long(96, 256)))]

    #[test]
    fn index_matches_the_model(ops in prop::collection::vec(ops(), 1..300)) {
        let index = Index::new(LIMIT_BYTES);
        let model = Model::default();
        let mut pair = Pair { index, model, pinned: Vec::new(), left: Arc::default() };
        for op in ops {
            pair.entry(op);
            let Pair { index, model, .. } = &pair;
            prop_assert_eq!(index.taken_bytes(), model.taken_bytes());
            prop_assert_eq!(index.externals(), model.externals());
            let counted: u64 = FileKind::ALL.iter().map(|kind| index.count(*kind)).sum();
            prop_assert_eq!(counted + model.externals().0, model.things.len() as u64);
        }
        let Pair { index, model, .. } = pair;
        let mut listed: Vec<_> = (0..index.slots()).filter_map(|slot| index.at(slot)).collect();
        listed.sort_by_key(|entry| index.stamp(entry.known.slot.0));
        let listed: Vec<_> =
            listed.into_iter().map(|entry| (Thing::IndexEntry(entry.key), entry.charged_bytes)).collect();
        let is_entry = |(thing, _): &(Thing, u64)| matches!(thing, Thing::IndexEntry(_));
        let entries: Vec<_> = model.things.into_iter().filter(is_entry).collect();
        prop_assert_eq!(listed, entries);
    }
}

fn next_file(index: &mut Index) -> Option<(Key, u64)> {
    index.take_victim().map(|Victim { what, bytes }| match what {
        VictimKind::File(key) => (key, bytes),
        VictimKind::ExternalEntry(_) => panic!("there is no external entry"),
    })
}

#[test]
fn scanned_files_rank_between_snapshot_entries_and_new_uses() {
    let key = |kind, text: &[u8]| Key {
        instance: InstanceId(0),
        kind,
        digest: Digest::of(Function::Sha256, text),
    };
    let mut index = Index::new(1 << 30);
    let remembered = key(FileKind::Blob, b"remembered");
    index.begin_snapshot_load(1, 4096);
    let opened_at = index.stamp_opening();
    let used = key(FileKind::Result, b"used");
    index.insert(&used, 1, true);
    index.insert_from_snapshot(&remembered, 1);
    let blob = key(FileKind::Blob, b"found");
    let result = key(FileKind::Result, b"found");
    index.adopt(&blob, 1, true, opened_at);
    index.adopt(&result, 1, true, opened_at);
    for expected in [remembered, result, blob, used] {
        assert_eq!(next_file(&mut index).map(|(key, _)| key), Some(expected));
    }
}

#[test]
fn snapshot_bytes_count_until_loaded_or_abandoned() {
    let key = |text: &[u8]| Key {
        instance: InstanceId(0),
        kind: FileKind::Blob,
        digest: Digest::of(Function::Sha256, text),
    };
    let mut index = Index::new(10 * BLOCK_BYTES);
    index.begin_snapshot_load(3, 9 * BLOCK_BYTES);
    let _ = index.stamp_opening();
    assert!(!index.reserve(2 * BLOCK_BYTES), "the limit holds before anything was taken in");
    index.insert(&key(b"a"), 1, true);
    index.insert_from_snapshot(&key(b"a"), BLOCK_BYTES);
    index.insert_from_snapshot(&key(b"b"), 2 * BLOCK_BYTES);
    assert_eq!(index.taken_bytes(), (1 + 2 + 6) * BLOCK_BYTES);
    assert!(index.find(&key(b"a")).unwrap().is_verified, "what was stored since is known better");
    assert!(!index.find(&key(b"b")).unwrap().is_verified);
    assert_eq!(next_file(&mut index), Some((key(b"b"), 2 * BLOCK_BYTES)), "a was used since");
    index.release(2 * BLOCK_BYTES);
    index.end_snapshot_load();
    assert_eq!(index.taken_bytes(), BLOCK_BYTES);
}

/// Checks the size of the struct, without allocator overhead.
#[test]
fn a_million_entries_take_little_memory() {
    let entry = size_of::<IndexEntry>();
    assert!(entry <= 72, "{entry} bytes");
}
