//! The methods of [`Packs`] that `bbb-node-rpc` drives to exchange pack announcements. While a peer
//! announces its new packs to this node, lookups need not poll the bucket for them.

use std::sync::Arc;

use tokio::time::Instant;

use super::{
    Announcement, Announcer, Packs, SeriesPosition, dormant, entry::PackId, items::ItemStore,
    pack::PackHead,
};

impl Packs {
    /// Has `announcer` send each pack's announcement.
    pub fn set_announcer(&self, announcer: Arc<dyn Announcer>) {
        let _already_set = self.items.index.announcer.set(announcer);
    }

    /// The end of this node's written packs. `None` while it has no series.
    pub fn position(&self) -> Option<SeriesPosition> {
        let local = self.items.index.local();
        let (next, unread) = local.next_pack(local.own?)?;
        Some(SeriesPosition { series: next.series, end: next.number + unread })
    }

    /// Like [`Self::position`], including the packs whose upload has only started.
    pub fn begun(&self) -> Option<SeriesPosition> {
        let local = self.items.index.local();
        Some(SeriesPosition { series: local.own?, end: local.begun })
    }

    /// Notes that a writer announces its packs to this node until `until`.
    pub fn follow(&self, SeriesPosition { series, end }: SeriesPosition, until: Instant) {
        self.items.index.local().record_position(PackId { series, number: end }, Some(until));
    }

    /// Notes that a writer may no longer announce its packs to this node, so lookups poll the
    /// bucket for them. If the writer stays silent, `dormant.rs` ends that polling.
    pub fn unfollow(&self, series: u64) {
        let index = Arc::clone(&self.items.index);
        index.local().mark_unannounced(series);
        self.items.context.group.spawn_until_stop("series of a lost member", async move {
            if let Err(error) = dormant::watch(&index, series).await {
                tracing::debug!(%error, "Failed to make a series dormant; lookups read it until it lapses");
            }
        });
    }

    /// Adds an announced pack to the local index. If the message lacks a valid entry table, only
    /// records that the pack exists.
    pub fn receive(&self, Announcement { position, head }: &Announcement) {
        let ItemStore { context, index, .. } = &*self.items;
        let id = PackId { series: position.series, number: position.end.saturating_sub(1) };
        match PackHead::parse(id, head) {
            Ok(head) => {
                context.cache_items(&head);
                index.add(id, head.entries);
            }
            Err(_) => self.record_position(*position),
        }
    }

    /// Notes how far another node has written.
    pub fn record_position(&self, SeriesPosition { series, end }: SeriesPosition) {
        self.items.index.local().record_position(PackId { series, number: end }, None);
    }
}
