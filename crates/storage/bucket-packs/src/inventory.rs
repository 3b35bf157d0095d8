//! Lists all packs in the bucket. Garbage collection, recovery and `bucket check` compare the
//! listing with the index, to find unreferenced and lost packs.

use std::{collections::BTreeMap, future::ready};

use bbb_bucket_client::{retry::Failure, stats::add, store::LIST_PAGE};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectMeta;

use super::{
    context::Context,
    entry::PackId,
    pack_set::{PackRange, PackSet},
    times::SYNC_TTL_S,
};

/// With more packs than this, the 256 subfolders are listed in parallel, which is faster.
const MAX_IN_ONE_LISTING: usize = 32 * LIST_PAGE;

const CONCURRENT_REQUESTS: usize = 32;

/// The size and modification time of a pack.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListedPack {
    pub(super) size_bytes: u64,
    /// Unix seconds by the server's clock.
    pub(super) written: u32,
}

impl ListedPack {
    /// Whether the pack is so old that every node in sync has had time to read it, and no earlier
    /// pack of its series is in flight.
    pub(super) const fn is_past_min_age(self, now: u32) -> bool {
        self.written.saturating_add(2 * SYNC_TTL_S) < now
    }
}

/// A listing that includes every pack which existed from its start to its end.
#[derive(Debug)]
pub(super) struct PackInventory {
    pub(super) packs: BTreeMap<PackId, ListedPack>,
}

impl PackInventory {
    pub(super) async fn list(context: &Context) -> Result<Self, Failure> {
        let list = |folder| {
            let parse = |meta: ObjectMeta| {
                let written = meta.last_modified.timestamp() as u32;
                let id = context.names.parse_pack(&meta.location);
                ready(Ok(id.map(|id| (id, ListedPack { size_bytes: meta.size, written }))))
            };
            context.store.list(folder).try_filter_map(parse).boxed()
        };
        let root = context.names.folder("packs");
        let mut packs: BTreeMap<_, _> =
            list(root.clone()).take(MAX_IN_ONE_LISTING).try_collect().await?;
        if packs.len() == MAX_IN_ONE_LISTING {
            let shards: Vec<_> = (0..=u8::MAX).collect();
            for shards in shards.chunks(CONCURRENT_REQUESTS) {
                let folders = shards.iter().map(|shard| root.clone().join(format!("{shard:02x}")));
                let mut listed = stream::select_all(folders.map(list));
                while let Some((id, pack)) = listed.try_next().await? {
                    packs.insert(id, pack);
                }
            }
        }
        add(&context.store.counters.listed, packs.len() as u64);
        Ok(Self { packs })
    }

    /// Those of `packs` that the listing lacks.
    pub(super) fn without_present(&self, packs: &PackSet) -> PackSet {
        let all = packs.ranges().flat_map(|range| {
            (range.first..=range.last).map(move |number| PackId { series: range.series, number })
        });
        all.filter(|id| !self.packs.contains_key(id)).collect()
    }

    /// Those of the `written` packs that the listing lacks. The result also has the absent packs
    /// directly before each in its series, so that it consists of few ranges.
    pub(super) fn absent(&self, written: impl Iterator<Item = PackId>) -> PackSet {
        let gap_up_to = |id: PackId| {
            let before = self.packs.range(PackId { number: 0, ..id }..id).next_back();
            PackRange { first: before.map_or(0, |(present, _)| present.number + 1), ..id.into() }
        };
        written.filter(|id| !self.packs.contains_key(id)).map(gap_up_to).collect()
    }
}

/// Sends a HEAD for one pack of each range that is not `known` to be absent, so that a faulty
/// listing retires nothing.
pub(super) async fn confirm_absent(
    context: &Context,
    absent: &PackSet,
    known: &PackSet,
) -> Result<(), Failure> {
    let last = absent.ranges().map(|range| PackId { series: range.series, number: range.last });
    let keys: Vec<_> =
        last.filter(|id| !known.contains(*id)).map(|id| context.names.pack(id)).collect();
    let confirm = |key| async move {
        match context.store.head(&key).await {
            Err(Failure::Missing) => Ok(()),
            Err(failure) => Err(failure),
            Ok(_) => {
                Err(Failure::Broken(format!("the bucket's listing lacks {key}, which exists")))
            }
        }
    };
    stream::iter(keys).map(confirm).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await
}
