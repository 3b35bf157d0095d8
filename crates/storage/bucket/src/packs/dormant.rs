//! Spares lookups the series of a member that has crashed. Until it lapses, each of them would have to ask the bucket
//! for its next pack.
//!
//! Nobody can know that a writer is dead, so this is safe for one that lives:
//!
//! 1. A node marks the series as *suspect*, publishes that change, waits for a [`LEASE`], and marks it as *dormant*.
//! 2. Lookups read a dormant series only after each change of the state.
//! 3. Between the write of a pack and its acknowledgement, a writer checks that it has a lease. If its series is not
//!    suspect then, the pack was in the bucket before the series became dormant.
//! 4. Otherwise it publishes a change, and waits until all leases from before that are over. Later packs go to a new series.

use std::{sync::Arc, time::Duration};

use tokio::time;

use super::{
    context::Context,
    entry::SeriesId,
    index::{Freshness, Index, LEASE},
    names::{Standing, StateObject},
};
use crate::retry::Failure;

/// How long a series must not grow after its writer has left. A node that stops ends its series within this time.
const QUIET: Duration = Duration::from_secs(2);

/// So many members look after a series, each this much later than the one before it.
const WATCHERS: u32 = 3;
const TURN: Duration = Duration::from_secs(4);

/// Makes the series of a member that has left dormant, unless it shows a sign of life.
pub(super) async fn watch(index: &Arc<Index>, id: SeriesId) -> Result<(), Failure> {
    let before = index.view().known_end(id);
    time::sleep(QUIET).await;
    let rank = index.view().rank_among_members();
    if rank >= WATCHERS {
        return Ok(());
    }
    time::sleep(TURN * rank).await;
    index.catch_up(Freshness::Newest).await?;
    let is_silent = {
        let view = index.view();
        // The writer may have died between the write of a pack and its announcement.
        view.is_unannounced(id) && view.known_end(id) <= before.saturating_add(1)
    };
    if is_silent { make_dormant(&index.context, id).await } else { Ok(()) }
}

pub(super) async fn make_dormant(context: &Context, id: SeriesId) -> Result<(), Failure> {
    context.publish(StateObject::Suspect(id)).await?;
    time::sleep(LEASE).await;
    context.publish(StateObject::Dormant(id)).await
}

/// Returns when the lookups of all nodes will read the packs that this node has written to its series `id`.
pub(super) async fn wake_readers(index: &Arc<Index>, id: SeriesId) -> Result<(), Failure> {
    index.catch_up(Freshness::State).await?;
    if matches!(index.view().standing(id), Some(Standing::Suspect | Standing::Dormant)) {
        index.context.publish_change().await?;
        time::sleep(LEASE).await;
    }
    Ok(())
}
