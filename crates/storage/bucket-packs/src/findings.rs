//! The health findings for a bucket of format 2: it is full, it has lost objects, or garbage
//! collection is overdue. They come from the node's memory and cost no request.

use super::{index::Index, times::SYNC_TTL, upkeep::sweep_interval};

/// A sweep is overdue after this many of its intervals.
const OVERDUE_INTERVALS: u64 = 4;

/// The problems of a reachable bucket, each with a message for the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketFindings {
    /// The bucket refuses writes for lack of space.
    pub full: Option<String>,
    /// This node has found objects missing in the last ten minutes, or has not recovered from that
    /// yet.
    pub damaged: Option<String>,
    /// No sweep has finished for several sweep intervals, although nodes were running.
    pub overdue: Option<String>,
}

impl BucketFindings {
    pub(super) fn of(index: &Index) -> Self {
        let context = &index.context;
        let full =
            context.is_full().then(|| "the bucket refuses writes for lack of space".to_owned());
        let now = context.now().as_secs();
        let uptime = context.started.elapsed();
        let local = index.local();
        let damaged = local.losses.last.as_ref().and_then(|(at, loss)| {
            if local.losses.lookups_wait_until.is_some() {
                return Some(format!("{loss}; the nodes are recovering"));
            }
            (at.elapsed() < 2 * SYNC_TTL).then(|| format!("{loss}; the nodes have recovered"))
        });
        let swept_at = u64::from(local.manifest.swept_at);
        let overdue_at = swept_at + OVERDUE_INTERVALS * sweep_interval(context).as_secs();
        // After downtime, the first node gets some minutes to sweep, before it reports this. That
        // does not apply if a series was closed while the sweep was overdue, since that shows that
        // nodes were running.
        let before_start = overdue_at..now.saturating_sub((uptime + SYNC_TTL).as_secs());
        let had_time = uptime > SYNC_TTL
            || local.manifest.series.values().any(|it| before_start.contains(&it.closed_at.into()));
        let overdue = (local.ballot.is_some() && overdue_at < now && had_time)
            .then(|| format!("no sweep has finished for {} minutes", (now - swept_at) / 60));
        Self { full, damaged, overdue }
    }
}
