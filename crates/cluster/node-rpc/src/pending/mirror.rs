//! This node's copy of the keys that are pending on one other node.
//!
//! The other node subscribes this one to its announcements, and then lists its queue. It announces
//! an entry after queueing it, so each entry is in the list or is announced. An entry that has been
//! uploaded stays here until the next list, which is harmless because the bucket has it.

use std::{
    collections::{HashMap, HashSet},
    mem,
    ops::Range,
    sync::Arc,
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_store::EntryKind;
use bytes::BytesMut;
use tokio::time::Instant;

use crate::proto::PendingList;

const KEY_BYTES: usize = 16;

/// A pending entry. The key leaves out the size, so that a blob can be found by its hash alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) key: [u8; KEY_BYTES],
    pub(super) size_bytes: u64,
}

pub(super) struct Mirror {
    items: HashMap<[u8; KEY_BYTES], Heard>,
    /// The last time at which this node may have missed an announcement.
    last_gap: Instant,
    complete_until: Instant,
}

/// What this node has last heard of an entry.
struct Heard {
    size_bytes: u64,
    at: Instant,
    /// Another node that was announced to have the same version of the entry.
    twin: Option<Arc<str>>,
}

/// What became of a node's list of its pending entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listing {
    Taken,
    /// An announcement may have been missed since the list was asked for, so a new one is needed.
    Outdated,
}

impl Item {
    pub(super) fn of(instance: &InstanceName, kind: EntryKind, digest: Digest) -> Self {
        let kind: &[u8] = if kind == EntryKind::Result { b"result " } else { b"blob " };
        let function = digest.function().name().as_bytes();
        let name = [kind, function, b" ", digest.hash(), instance.as_str().as_bytes()].concat();
        let mut key = [0; KEY_BYTES];
        key.copy_from_slice(&Digest::of(Function::Blake3, &name).hash()[..KEY_BYTES]);
        Self { key, size_bytes: digest.size_bytes() }
    }
}

impl PendingList {
    pub(super) fn of(holder: &str, items: impl IntoIterator<Item = Item>) -> Self {
        let (mut keys, mut sizes_bytes) = (BytesMut::new(), Vec::new());
        for item in items {
            keys.extend_from_slice(&item.key);
            sizes_bytes.push(item.size_bytes);
        }
        Self { holder: holder.to_owned(), keys: keys.freeze(), sizes_bytes, generation: 0 }
    }
}

impl Mirror {
    /// It is incomplete until the first list.
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self { items: HashMap::new(), last_gap: now, complete_until: now }
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    pub(super) fn is_complete(&self) -> bool {
        Instant::now() < self.complete_until
    }

    /// The size of the entry with this key, if there is one.
    pub(super) fn size_bytes(&self, key: &[u8; KEY_BYTES]) -> Option<u64> {
        self.items.get(key).map(|heard| heard.size_bytes)
    }

    pub(super) fn has(&self, item: &Item) -> bool {
        self.size_bytes(&item.key) == Some(item.size_bytes)
    }

    /// The name of another node that has this node's version of the entry, if one is known.
    pub(super) fn twin(&self, item: &Item) -> Option<&Arc<str>> {
        self.items.get(&item.key)?.twin.as_ref()
    }

    /// Adds announced entries, if there is `room` for that many. Otherwise the mirror becomes
    /// incomplete. `other` is the list of another holder in the same announcement.
    pub(super) fn add(&mut self, list: &PendingList, other: Option<&PendingList>, room: usize) {
        let name: Option<Arc<str>> = other.map(|other| other.holder.as_str().into());
        let shared: HashSet<&[u8; KEY_BYTES]> =
            other.into_iter().flat_map(|other| other.keys.as_chunks().0).collect();
        self.insert(list, room, |key| name.clone().filter(|_| shared.contains(key)));
    }

    fn insert(
        &mut self,
        list: &PendingList,
        room: usize,
        twin_of: impl Fn(&[u8; KEY_BYTES]) -> Option<Arc<str>>,
    ) {
        if list.sizes_bytes.len() > room {
            return self.note_gap();
        }
        let (at, (keys, _)) = (Instant::now(), list.keys.as_chunks());
        for (key, &size_bytes) in keys.iter().zip(&list.sizes_bytes) {
            self.items.insert(*key, Heard { size_bytes, at, twin: twin_of(key) });
        }
    }

    /// Replaces what was known before `subscribed` began with a list of the whole queue.
    pub(super) fn renew(
        &mut self,
        list: &PendingList,
        subscribed: Range<Instant>,
        room: usize,
    ) -> Listing {
        if subscribed.start <= self.last_gap {
            return Listing::Outdated;
        }
        let capacity = room + self.len();
        let (recent, older): (HashMap<_, _>, HashMap<_, _>) =
            mem::take(&mut self.items).into_iter().partition(|(_, it)| it.at >= subscribed.start);
        // Unless every announcement has arrived, the list may have a later version of an entry.
        let was_complete = self.is_complete();
        self.complete_until = subscribed.end;
        let twin_of = |key: &_| older.get(key).filter(|_| was_complete)?.twin.clone();
        self.insert(list, capacity - recent.len(), twin_of);
        self.items.extend(recent);
        Listing::Taken
    }

    pub(super) fn note_gap(&mut self) {
        *self = Self::new();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::advance;

    use super::*;

    const MOMENT: Duration = Duration::from_millis(1);
    const LEASE: Duration = Duration::from_secs(12);

    fn item(number: u8) -> Item {
        Item::of(&InstanceName::default(), EntryKind::Blob, Digest::of(Function::Sha256, &[number]))
    }

    fn list(numbers: &[u8]) -> PendingList {
        PendingList::of("", numbers.iter().copied().map(item))
    }

    async fn subscribe() -> Range<Instant> {
        advance(MOMENT).await;
        Instant::now()..Instant::now() + LEASE
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_replaces_all_but_the_announcements_that_have_overtaken_it() {
        let mut mirror = Mirror::new();
        mirror.add(&list(&[1, 2]), None, 10);
        let subscribed = subscribe().await;
        mirror.add(&list(&[3]), None, 10);
        assert!(!mirror.is_complete());
        assert_eq!(mirror.renew(&list(&[2, 4]), subscribed, 10), Listing::Taken);
        assert_eq!([1, 2, 3, 4].map(|it| mirror.has(&item(it))), [false, true, true, true]);
        assert!(mirror.is_complete());
        advance(LEASE).await;
        assert!(!mirror.is_complete());
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_from_before_a_gap_does_not_close_it() {
        let mut mirror = Mirror::new();
        let subscribed = subscribe().await;
        mirror.note_gap();
        assert_eq!(mirror.renew(&list(&[]), subscribed, 10), Listing::Outdated);
        assert!(!mirror.is_complete());
    }

    #[tokio::test(start_paused = true)]
    async fn a_mirror_without_room_is_incomplete() {
        let mut mirror = Mirror::new();
        mirror.renew(&list(&[1, 2]), subscribe().await, 2);
        mirror.renew(&list(&[3, 4]), subscribe().await, 0);
        assert!(mirror.is_complete());
        mirror.add(&list(&[5]), None, 0);
        assert!(!mirror.is_complete());
        mirror.renew(&list(&[3, 4, 5]), subscribe().await, 2);
        assert!(!mirror.is_complete());
    }

    #[test]
    fn kinds_and_instances_have_their_own_keys() {
        let (digest, other) = (Digest::of(Function::Sha256, &[1]), "other".parse().unwrap());
        assert_ne!(Item::of(&InstanceName::default(), EntryKind::Result, digest), item(1));
        assert_ne!(Item::of(&other, EntryKind::Blob, digest), item(1));
    }
}
