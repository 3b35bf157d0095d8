//! Refreshes the cutoff and the shortcut bans on demand (stale-while-revalidate). Lookups trigger
//! the reads from the bucket, so an idle node makes no requests.

use std::time::Duration;

use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

/// The age at which lookups wait for a value to be read from the bucket again.
pub(crate) const MAX_STALENESS: Duration = Duration::from_secs(5);

/// From this age on a lookup starts a refresh in the background, so that a busy node never waits
/// for one.
const REFRESH_AGE: Duration = Duration::from_secs(4);

/// How long a lookup waits for a refresh. It then goes on with the stale value, because results
/// that await write-back must stay readable while the bucket is down.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// Lets lookups wake, and wait for, the one task that refreshes a value.
#[derive(Debug, Default)]
pub(crate) struct RefreshTrigger {
    /// When a refresh last ended, or a lookup gave up waiting for one.
    checked_at: watch::Sender<Option<Instant>>,
    requested: Notify,
}

impl RefreshTrigger {
    /// Requests a refresh if one is due, and waits for it if the value is older than
    /// [`MAX_STALENESS`].
    pub(crate) async fn request_if_old(&self) {
        if !self.is_due() {
            return;
        }
        self.requested.notify_one();
        let mut checked_at = self.checked_at.subscribe();
        let refreshed = checked_at.wait_for(|at| at.is_some_and(|at| at.elapsed() < MAX_STALENESS));
        if timeout(MAX_WAIT, refreshed).await.is_err() {
            self.mark_done();
        }
    }

    /// Waits until a refresh is requested and due.
    pub(crate) async fn until_requested(&self) {
        loop {
            self.requested.notified().await;
            if self.is_due() {
                return;
            }
        }
    }

    /// Notes the end of a refresh, also of one that has failed.
    pub(crate) fn mark_done(&self) {
        self.checked_at.send_replace(Some(Instant::now()));
    }

    fn is_due(&self) -> bool {
        self.checked_at.borrow().is_none_or(|at| at.elapsed() >= REFRESH_AGE)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lookup_refreshes_an_aging_value_and_waits_only_for_a_stale_one() {
        for (age_s, refreshes, waits_s) in [(3, false, 0), (4, true, 0), (5, true, 2)] {
            let trigger = RefreshTrigger::default();
            trigger.mark_done();
            advance(Duration::from_secs(age_s)).await;
            let began = Instant::now();
            let refresh = async { trigger.until_requested().now_or_never().is_some() };
            let ((), refreshed) = tokio::join!(biased; trigger.request_if_old(), refresh);
            // The refresh never ends, and a second lookup does not wait for it again.
            trigger.request_if_old().await;
            assert_eq!((refreshed, began.elapsed().as_secs()), (refreshes, waits_s), "{age_s}");
        }
    }
}
