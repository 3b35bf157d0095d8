//! The periodic scans that one node makes over the stored builds of the whole cluster. They
//! finalize builds whose node has died, delete expired builds, and renew the blobs of the others so
//! that their test logs stay in the CAS.

use std::time::Duration;

use bbb_sync::with_causes;
use futures::StreamExt as _;
use object_store::ObjectMeta;
use tokio::time::sleep;

use super::{
    finalize::{CLOSE_AFTER, Finalizer},
    summary::RecordingState,
};
use crate::{
    builds::ABANDONED_AFTER,
    error::Error,
    keys::{BuildKey, CLOCK_PROBES, OPEN_MARKERS, RETAINED_MARKERS, written},
    store::CONCURRENT_REQUESTS,
};

/// How often open builds are checked, and how soon any sweep follows the start or a failure.
const SHORT_INTERVAL: Duration = Duration::from_secs(120);
/// How often expired builds are deleted.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);
/// How often abandoned probes of the clock are deleted, and their least age.
const PROBE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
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
    /// Finalizes the open builds that have ended.
    Settle,
    Expire {
        keep: Duration,
    },
    Renew,
    /// Deletes the probes that nodes have failed to delete.
    ClockProbes,
}

pub(super) async fn run(finalizer: &Finalizer, Retention { keep, renew_every }: Retention) {
    let expiry_interval = (keep / 4).clamp(Duration::from_secs(1), EXPIRY_INTERVAL);
    tokio::join!(
        Sweep::Settle.repeat(finalizer, Some(SHORT_INTERVAL)),
        Sweep::Expire { keep }.repeat(finalizer, Some(expiry_interval)),
        Sweep::Renew.repeat(finalizer, renew_every),
        Sweep::ClockProbes.repeat(finalizer, Some(PROBE_INTERVAL)),
    );
}

impl Sweep {
    async fn repeat(self, finalizer: &Finalizer, interval: Option<Duration>) {
        let Some(interval) = interval else { return };
        let mut succeeded = false;
        loop {
            let pause = if succeeded { interval } else { interval.min(SHORT_INTERVAL) };
            sleep(pause).await;
            // With a backlog the bucket was just unreachable, and running builds can look silent.
            let is_due = finalizer.host.sweeps() && finalizer.builds.backlog().spooled_bytes == 0;
            succeeded = is_due && self.visit_all(finalizer).await;
        }
    }

    /// Returns whether every build was visited. One that fails does not hold up the others.
    async fn visit_all(self, finalizer: &Finalizer) -> bool {
        let folder = match self {
            Self::Settle => OPEN_MARKERS,
            Self::Expire { .. } | Self::Renew => RETAINED_MARKERS,
            Self::ClockProbes => CLOCK_PROBES,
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
                Some(run) if age(run.written).await >= ABANDONED_AFTER => {
                    finalizer.finalize(&key).await
                }
                // A marker that no events followed.
                None if age(written(&marker)).await >= CLOSE_AFTER => builds.delete(&key).await,
                _ => Ok(()),
            },
            Self::Expire { keep } if age(written(&marker)).await >= keep => {
                builds.delete(&key).await
            }
            Self::ClockProbes if age(written(&marker)).await >= PROBE_INTERVAL => {
                builds.store.delete(vec![marker.location]).await
            }
            Self::Expire { .. } | Self::ClockProbes => Ok(()),
            Self::Renew => {
                let summary = RecordingState::read(&builds.store, &key).await?.unwrap_or_default();
                for (instance, digests) in summary.into_blobs() {
                    for digests in digests.chunks(RENEWAL_BATCH) {
                        finalizer.host.renew(&instance, digests).await.map_err(Error::Renewal)?;
                    }
                }
                Ok(())
            }
        }
    }
}
