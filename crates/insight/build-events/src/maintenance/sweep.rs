//! The periodic scans that one node makes over the stored builds of the whole cluster. They
//! finalize builds whose node has died, delete expired builds, and renew the blobs of the others so
//! that their test logs stay in the CAS.
//!
//! The scans find builds by their markers: empty objects in the bucket, one for each build.
//! Finalizing a build records its rows, and moves its marker from the folder of unfinalized builds
//! to that of finalized ones.

use std::time::Duration;

use bbb_sync::with_causes;
use futures::StreamExt as _;
use object_store::ObjectMeta;
use tokio::time::sleep;

use super::{
    finalize::{Finalizer, MAX_WAIT_FOR_LATE_EVENTS},
    summary::RecordingState,
};
use crate::{
    builds::ABANDONED_AFTER,
    error::Error,
    keys::{
        BuildKey, CLOCK_SKEW_OBJECTS, FINALIZED_BUILD_MARKERS, UNFINALIZED_BUILD_MARKERS, written,
    },
    store::CONCURRENT_REQUESTS,
};

/// How often unfinalized builds are checked. It is also the longest pause before the first scan of
/// any kind, and after a scan that failed or was skipped.
const SHORT_INTERVAL: Duration = Duration::from_secs(120);
/// How often expired builds are deleted.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);
/// How often [`Sweep::ClockProbes`] runs, and the least age of the objects that it deletes.
const SKEW_CLEANUP_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// How many blobs are renewed in one call.
const RENEWAL_BATCH: usize = 1000;

/// How long builds and their blobs are kept.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The time from the end of a build to its deletion.
    pub keep: Duration,
    /// How often the blobs of kept builds are renewed; `None` for never.
    pub renew_every: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
enum Sweep {
    /// Finalizes the builds that have stopped sending events.
    Settle,
    /// Deletes the builds that were finalized at least `keep` ago.
    Expire { keep: Duration },
    /// Marks the logs and profiles of finalized builds as used, so that the CAS keeps them.
    Renew,
    /// Deletes leftover temporary objects, which nodes write to measure their clock skew against
    /// the bucket.
    ClockProbes,
}

pub(super) async fn run(finalizer: &Finalizer, Retention { keep, renew_every }: Retention) {
    let expiry_interval = (keep / 4).clamp(Duration::from_secs(1), EXPIRY_INTERVAL);
    tokio::join!(
        Sweep::Settle.repeat(finalizer, Some(SHORT_INTERVAL)),
        Sweep::Expire { keep }.repeat(finalizer, Some(expiry_interval)),
        Sweep::Renew.repeat(finalizer, renew_every),
        Sweep::ClockProbes.repeat(finalizer, Some(SKEW_CLEANUP_INTERVAL)),
    );
}

impl Sweep {
    /// Scans once every `interval`, or never if that is `None`.
    async fn repeat(self, finalizer: &Finalizer, interval: Option<Duration>) {
        let Some(interval) = interval else { return };
        let mut succeeded = false;
        loop {
            let pause = if succeeded { interval } else { interval.min(SHORT_INTERVAL) };
            sleep(pause).await;
            // Only one node of the cluster sweeps. It waits while its disk holds events that the
            // bucket has not accepted: after an outage the bucket lacks the latest events, so
            // running builds would be taken for abandoned.
            let may_sweep =
                finalizer.host.sweeps() && finalizer.builds.backlog().spooled_bytes == 0;
            succeeded = may_sweep && self.visit_all(finalizer).await;
        }
    }

    /// Returns whether every build was visited. One that fails does not hold up the others.
    async fn visit_all(self, finalizer: &Finalizer) -> bool {
        let folder = match self {
            Self::Settle => UNFINALIZED_BUILD_MARKERS,
            Self::Expire { .. } | Self::Renew => FINALIZED_BUILD_MARKERS,
            Self::ClockProbes => CLOCK_SKEW_OBJECTS,
        };
        let markers = finalizer.builds.store.scan(folder);
        let visits = markers.map(|marker| async move { self.visit(finalizer, marker?).await });
        let mut visits = visits.buffer_unordered(CONCURRENT_REQUESTS);
        let mut succeeded = true;
        while let Some(result) = visits.next().await {
            if let (Err(error), true) = (&result, succeeded) {
                let error = with_causes(error);
                tracing::info!(sweep = ?self, error, "Failed to sweep stored builds; retrying later");
            }
            succeeded &= result.is_ok();
        }
        succeeded
    }

    async fn visit(self, finalizer: &Finalizer, marker: ObjectMeta) -> Result<(), Error> {
        let builds = &finalizer.builds;
        let key = BuildKey::of_marker(&marker);
        let age = |time| builds.store.age(time);
        match self {
            Self::Settle => match builds.list(&key).await?.pop() {
                Some(latest_attempt) if age(latest_attempt.written).await >= ABANDONED_AFTER => {
                    finalizer.finalize(&key).await
                }
                // The marker was written, but no event of the build was ever stored.
                None if age(written(&marker)).await >= MAX_WAIT_FOR_LATE_EVENTS => {
                    builds.delete(&key).await
                }
                _ => Ok(()),
            },
            Self::Expire { keep } if age(written(&marker)).await >= keep => {
                match builds.list(&key).await?.iter().map(|attempt| attempt.written).max() {
                    // A later invocation has reused the id, and is not finalized yet.
                    Some(last_write) if age(last_write).await < keep => Ok(()),
                    _ => builds.delete(&key).await,
                }
            }
            Self::ClockProbes if age(written(&marker)).await >= SKEW_CLEANUP_INTERVAL => {
                builds.store.delete(vec![marker.location]).await
            }
            Self::Expire { .. } | Self::ClockProbes => Ok(()),
            Self::Renew => {
                let recorded = RecordingState::read(&builds.store, &key).await?.unwrap_or_default();
                for (instance, digests) in recorded.into_blobs() {
                    for digests in digests.chunks(RENEWAL_BATCH) {
                        finalizer.host.renew(&instance, digests).await.map_err(Error::Renewal)?;
                    }
                }
                Ok(())
            }
        }
    }
}
