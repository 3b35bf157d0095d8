//! Announces this node's new pending entries to all listeners. Concurrent writes share an
//! announcement.

use std::{collections::BTreeMap, sync::Arc};

use bbb_batcher::{BatchKey, BatchLimits, Batcher};
use bbb_lifecycle::TaskGroup;

use super::mirror::Item;
use crate::{
    announcements::Subscribers,
    proto::{AnnounceRequest, PendingList},
};

/// With two holders for each entry, a full announcement is still small enough for a relay.
const LIMITS: BatchLimits = BatchLimits { calls: 2, requests: 512, bytes: u64::MAX };

/// The recipients of every announcement.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Everybody;

/// An entry, and the names of the nodes where it is pending.
pub(super) struct Announced {
    pub(super) holders: Vec<Arc<str>>,
    pub(super) item: Item,
}

impl BatchKey for Everybody {
    type Request = Announced;
    type Response = ();

    fn limits(&self) -> BatchLimits {
        LIMITS
    }

    fn response_bytes(_: &Announced) -> u64 {
        0
    }
}

pub(super) fn start(subscribers: &Arc<Subscribers>, group: &TaskGroup) -> Arc<Batcher<Everybody>> {
    let subscribers = Arc::clone(subscribers);
    Batcher::new(group, move |Everybody, entries| {
        let subscribers = Arc::clone(&subscribers);
        Box::pin(async move {
            // A member that misses it is told so, and asks this node until it has caught up.
            subscribers.announce_to_all(&announcement(&entries)).await;
            vec![(); entries.len()]
        })
    })
}

fn announcement(entries: &[Announced]) -> AnnounceRequest {
    let mut by_holder = BTreeMap::<&str, Vec<Item>>::new();
    for Announced { holders, item } in entries {
        holders.iter().for_each(|holder| by_holder.entry(holder).or_default().push(*item));
    }
    let pending = by_holder.into_iter().map(|(holder, items)| PendingList::of(holder, items));
    AnnounceRequest { pending: pending.collect(), ..Default::default() }
}
