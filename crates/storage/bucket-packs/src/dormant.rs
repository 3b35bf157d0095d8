//! Stops lookups from polling for the packs of a crashed node. Each node writes a numbered series
//! of packs. The series counts as live for several minutes after the node last renewed its entry in
//! the bucket's folder `state/`. Until then, every lookup on the other nodes would cost a request
//! for the next pack of that series.
//!
//! A node cannot know that a writer is dead, so the protocol must also be safe for a live writer.
//! It relies on [`SYNC_LEASE`], the longest time for which a node trusts its cached listing of
//! `state/`. Publishing a change makes all nodes list that folder again.
//!
//! 1. A peer marks the series as *suspect* in `state/`, which warns a live writer. One
//!    [`SYNC_LEASE`] later, it marks the series as *dormant*.
//! 2. Ordinary lookups poll a dormant series only once after each published change.
//! 3. After uploading a pack and before acknowledging it, a writer makes sure that its listing is
//!    current. If its series is not suspect then, the pack was in the bucket before the series
//!    became dormant, so the poll after that change finds it.
//! 4. If the series is suspect or dormant, the writer publishes a change and waits one
//!    [`SYNC_LEASE`], so that every node polls once more. Later packs go to a new series.

use std::sync::Arc;

use bbb_bucket_client::retry::Failure;
use tokio::time;

use super::{
    context::Context,
    entry::SeriesId,
    index::Index,
    local_index::Freshness,
    names::{SeriesStatus, StateObject},
    times::SYNC_LEASE,
};

/// How many peers check a departed node's series. They take turns by rank, so normally only the
/// first writes the marks.
const WATCHERS: u32 = 3;

/// Marks the series of a departed member as dormant, unless the member returns or keeps writing.
pub(super) async fn watch(index: &Arc<Index>, id: SeriesId) -> Result<(), Failure> {
    let before = index.local().known_end(id);
    // A node that shuts down cleanly marks its own series as ended within this time.
    time::sleep(SYNC_LEASE).await;
    let rank = index.local().rank_among_members();
    if rank >= WATCHERS {
        return Ok(());
    }
    time::sleep(2 * SYNC_LEASE * rank).await;
    index.force_sync().await?;
    let is_silent = {
        let local = index.local();
        // One more pack is no sign of life: the writer may have died between uploading and
        // announcing it.
        local.is_unannounced(id) && local.known_end(id) <= before.saturating_add(1)
    };
    if is_silent { make_dormant(&index.context, id).await } else { Ok(()) }
}

/// Step 1 of the protocol.
pub(super) async fn make_dormant(context: &Context, id: SeriesId) -> Result<(), Failure> {
    context.publish(StateObject::Suspect(id)).await?;
    time::sleep(SYNC_LEASE).await;
    context.publish(StateObject::Dormant(id)).await
}

/// Steps 3 and 4. Returns when the lookups of all nodes will read the packs that this node has
/// written to its series `id`.
pub(super) async fn wake_readers(index: &Arc<Index>, id: SeriesId) -> Result<(), Failure> {
    index.catch_up(Freshness::State).await?;
    // For this node's own series, `status` reports `Dormant` as soon as the series is suspect.
    if index.local().status(id) == Some(SeriesStatus::Dormant) {
        index.context.publish_change().await?;
        time::sleep(SYNC_LEASE).await;
    }
    Ok(())
}
