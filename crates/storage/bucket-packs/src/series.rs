//! The life cycle of this node's series, the consecutively numbered packs that it writes. It
//! registers the series in the bucket so that other nodes poll it, renews the registration, uploads
//! and announces each pack, and marks the end. `writer.rs` decides what goes into the packs.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::clock_jump::ClockPair;
use bytes::Bytes;
use object_store::PutPayload;
use tokio::time::{self, Instant};

use super::{
    announcement::{Announcement, SeriesPosition},
    context::Context,
    dormant::wake_readers,
    entry::{PackId, SeriesId},
    index::Index,
    manifest::registration,
    names::{SeriesStatus, StateObject},
    pack::{Pack, PackHead},
    times::{MAX_WRITE_DELAY, RENEW_EVERY, SYNC_LEASE},
};

/// A pack's head is its entry table and small records. Larger heads are not sent to other nodes,
/// which read them from the bucket.
const MAX_ANNOUNCED_BYTES: usize = 512 << 10;

/// Items below this size are copied into one buffer, because each buffer costs the HTTP client a
/// write.
const MIN_SEPARATE_BYTES: usize = 64 << 10;

/// A registered series.
#[derive(Debug)]
pub(super) struct OwnSeries {
    index: Arc<Index>,
    pub(super) id: SeriesId,
    /// When the registration was published.
    opened: Instant,
    /// How many packs are written without a gap.
    end: AtomicU32,
    /// Whether the write of a pack has failed. Its request may still arrive.
    has_failed: AtomicBool,
}

impl OwnSeries {
    /// Registers a new series, and loads the index.
    pub(super) async fn open(index: &Arc<Index>) -> Result<Self, Failure> {
        let began = ClockPair::now();
        let mut series = Self {
            index: Arc::clone(index),
            id: bbb_sync::random(),
            opened: Instant::now(),
            end: AtomicU32::new(0),
            has_failed: AtomicBool::new(false),
        };
        series.register().await?;
        index.context.publish_change().await?;
        series.opened = Instant::now();
        index.local().begun = 0;
        index.local().own = Some(series.id);
        if let Err(failure) = index.reload().await {
            series.end().await;
            return Err(failure);
        }
        index.set_registered(Some(began));
        Ok(series)
    }

    async fn register(&self) -> Result<(), Failure> {
        let context = &self.index.context;
        let key = context.names.state(StateObject::Series(self.id));
        let content = registration(self.end.load(Relaxed));
        context
            .write_hedger
            .run(/* body_bytes */ 0, || context.store.put(&key, content.clone().into()))
            .await
    }

    /// Keeps the series registered. Returns once the series is unusable, for example because the
    /// registration was not renewed in time and has lapsed.
    pub(super) async fn stay_registered(&self) {
        let mut pause = RENEW_EVERY;
        loop {
            time::sleep(pause).await;
            let began = ClockPair::now();
            let renewed = self.register().await;
            // Others may have closed a series whose registration had a gap.
            if !self.is_usable() {
                return;
            }
            pause = if renewed.is_ok() { RENEW_EVERY } else { SYNC_LEASE };
            if renewed.is_ok() {
                self.index.set_registered(Some(began));
            }
        }
    }

    /// Whether other nodes will read a pack that is written now.
    pub(super) fn is_usable(&self) -> bool {
        self.index.is_registered() && self.index.local().is_own_open()
    }

    /// Writes a pack. Several may be written at once.
    pub(super) async fn write(&self, Pack { head, rest }: Pack) -> Result<PackHead, Failure> {
        let mut buffers = vec![head.bytes.clone()];
        let is_small = |item: &Bytes| item.len() < MIN_SEPARATE_BYTES;
        for items in rest.chunk_by(|one, next| is_small(one) && is_small(next)) {
            buffers.push(if let [item] = items { item.clone() } else { items.concat().into() });
        }
        {
            let mut local = self.index.local();
            local.begun = local.begun.max(head.id.number + 1);
        }
        let context = &self.index.context;
        let written =
            context.put(&context.names.pack(head.id), PutPayload::from_iter(buffers)).await;
        self.has_failed.fetch_or(written.is_err(), Relaxed);
        written.map(|()| head)
    }

    /// Makes a written pack visible to the lookups of all nodes, after which its writes may be
    /// acknowledged. Call it for one pack at a time, in order.
    pub(super) async fn publish(&self, head: PackHead) -> Result<(), Failure> {
        // A node that gets no announcements may take `SYNC_LEASE` to notice a new series.
        if self.opened.elapsed() < SYNC_LEASE && self.index.local().has_unannounced() {
            time::sleep_until(self.opened + SYNC_LEASE).await;
        }
        wake_readers(&self.index, self.id).await?;
        let status = self.index.local().status(self.id);
        if !self.index.is_registered() || status.is_none_or(|it| it >= SeriesStatus::Ended) {
            return Err(Failure::unknown("this node's registration in the bucket has lapsed"));
        }
        self.index.context.cache_items(&head);
        let PackHead { id: id @ PackId { series, number }, entries, mut bytes } = head;
        self.end.store(number + 1, Relaxed);
        self.index.add(id, entries);
        if let Some(announcer) = self.index.announcer.get() {
            if bytes.len() > MAX_ANNOUNCED_BYTES {
                bytes = Bytes::new();
            }
            let position = SeriesPosition { series, end: number + 1 };
            // A member that missed the announcement may not know this series until it checks the
            // bucket again, within `SYNC_LEASE`.
            if !announcer.announce(Announcement { position, head: bytes }).await {
                time::sleep_until(self.opened + SYNC_LEASE).await;
            }
        }
        Ok(())
    }

    /// Ends the series, so that other nodes stop polling it. If that fails, the registration
    /// lapses.
    pub(super) async fn end(&self) {
        self.index.set_registered(None);
        self.index.local().own = None;
        let context = Arc::clone(&self.index.context);
        let count = self.end.load(Relaxed);
        if !self.has_failed.load(Relaxed) {
            return mark_ended(&context, self.id, count).await;
        }
        // Nodes read an ended series only once. If a pack arrived after that, some would serve its
        // blobs and others not. So wait until the failed upload can no longer arrive.
        let id = self.id;
        self.index.context.group.spawn_until_stop("end of a series", async move {
            time::sleep(MAX_WRITE_DELAY).await;
            mark_ended(&context, id, count).await;
        });
    }
}

async fn mark_ended(context: &Context, id: SeriesId, count: u32) {
    let end = async {
        let key = context.names.state(StateObject::Ended(id));
        context.store.put(&key, registration(count).into()).await?;
        context.publish_change().await
    };
    if !matches!(time::timeout(SYNC_LEASE, end).await, Ok(Ok(()))) {
        tracing::debug!(id, "Failed to end a series of packs; nodes read it until it lapses");
    }
}
