//! Stops lookups from polling for the packs of a crashed node. Each node writes a numbered series
//! of packs. Until the crashed node's registration lapses, every lookup on the other nodes would
//! cost a request for the next pack of its series.
//!
//! A node cannot know that a writer is dead, so the protocol is also safe for a live writer:
//!
//! 1. A node marks the series as *suspect*, publishes that change, waits for a [`LEASE`], and marks
//!    it as *dormant*.
//! 2. Lookups read a dormant series only after each change of the state.
//! 3. Between the write of a pack and its acknowledgement, a writer checks that it has a lease. If
//!    its series is not suspect then, the pack was in the bucket before the series became dormant.
//! 4. Otherwise it publishes a change, and waits until all leases from before that are over. Later
//!    packs go to a new series.

use std::sync::Arc;

use bbb_bucket_client::retry::Failure;
use tokio::time;

use super::{
    context::Context,
    entry::SeriesId,
    index::Index,
    local_index::Freshness,
    names::{SeriesStatus, StateObject},
    times::LEASE,
};

/// How many members watch a series, each after a longer delay.
const WATCHERS: u32 = 3;

/// Marks the series of a departed member as dormant, unless the member returns or keeps writing.
pub(super) async fn watch(index: &Arc<Index>, id: SeriesId) -> Result<(), Failure> {
    let before = index.local().known_end(id);
    // A node that stops ends its series within this time.
    time::sleep(LEASE).await;
    let rank = index.local().rank_among_members();
    if rank >= WATCHERS {
        return Ok(());
    }
    time::sleep(2 * LEASE * rank).await;
    index.force_sync().await?;
    let is_silent = {
        let local = index.local();
        // The writer may have died between the write of a pack and its announcement.
        local.is_unannounced(id) && local.known_end(id) <= before.saturating_add(1)
    };
    if is_silent { make_dormant(&index.context, id).await } else { Ok(()) }
}

pub(super) async fn make_dormant(context: &Context, id: SeriesId) -> Result<(), Failure> {
    context.publish(StateObject::Suspect(id)).await?;
    time::sleep(LEASE).await;
    context.publish(StateObject::Dormant(id)).await
}

/// Returns when the lookups of all nodes will read the packs that this node has written to its
/// series `id`.
pub(super) async fn wake_readers(index: &Arc<Index>, id: SeriesId) -> Result<(), Failure> {
    index.catch_up(Freshness::State).await?;
    if index.local().status(id) == Some(SeriesStatus::Dormant) {
        index.context.publish_change().await?;
        time::sleep(LEASE).await;
    }
    Ok(())
}
