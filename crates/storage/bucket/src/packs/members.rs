//! What the members of a cluster tell each other about their series.

use std::sync::Arc;

use tokio::time::Instant;

use super::{
    Announcement, Announcer, Packs, Position, dormant, entry::PackId, items::Items, pack::Head,
};

impl Packs {
    pub(crate) fn announce_by(&self, announcer: Arc<dyn Announcer>) {
        let _already_set = self.items.index.announcer.set(announcer);
    }

    pub(crate) fn position(&self) -> Option<Position> {
        let view = self.items.index.view();
        let (next, unread) = view.next_pack(view.own?)?;
        Some(Position { series: next.series, end: next.number + unread })
    }

    pub(crate) fn begun(&self) -> Option<Position> {
        let view = self.items.index.view();
        Some(Position { series: view.own?, end: view.begun })
    }

    pub(crate) fn follow(&self, Position { series, end }: Position, until: Instant) {
        self.items.index.view().note_position(PackId { series, number: end }, Some(until));
    }

    pub(crate) fn unfollow(&self, series: u64) {
        let index = Arc::clone(&self.items.index);
        index.view().note_unannounced(series);
        self.items.context.group.spawn_until_stop("series of a lost member", async move {
            if let Err(error) = dormant::watch(&index, series).await {
                tracing::debug!(%error, "Failed to make a series dormant; lookups read it until it lapses");
            }
        });
    }

    pub(crate) fn receive(&self, Announcement { position, head }: &Announcement) {
        let Items { context, index, .. } = &*self.items;
        let id = PackId { series: position.series, number: position.end.saturating_sub(1) };
        match Head::parse(id, head) {
            Ok(head) => {
                context.cache_items(&head);
                index.add(id, head.entries);
            }
            Err(_) => self.note_position(*position),
        }
    }

    pub(crate) fn note_position(&self, Position { series, end }: Position) {
        self.items.index.view().note_position(PackId { series, number: end }, None);
    }
}
