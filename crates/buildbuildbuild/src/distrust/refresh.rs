//! Decides when a node reads a value from the bucket again. Uses of the value trigger that, so an idle node makes no requests.

use std::time::Duration;

use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

/// How long a value that was read from the bucket is used.
pub(super) const MAX_AGE: Duration = Duration::from_secs(5);

/// From this age on a use starts a refresh in the background, so that a busy node never waits for one.
const REFRESH_AGE: Duration = Duration::from_secs(4);

/// How long a use waits for a refresh. Results that await write-back must stay readable while the bucket is down.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// Connects the users of a value with the one task that reads it.
#[derive(Debug, Default)]
pub(super) struct Refresh {
    /// When a refresh last ended, or a user gave up waiting for one.
    checked_at: watch::Sender<Option<Instant>>,
    wanted: Notify,
}

impl Refresh {
    /// Requests a refresh if one is due, and waits for it if the value is older than [`MAX_AGE`].
    pub(super) async fn request_if_old(&self) {
        if !self.is_due() {
            return;
        }
        self.wanted.notify_one();
        let mut checked_at = self.checked_at.subscribe();
        let refreshed = checked_at.wait_for(|at| at.is_some_and(|at| at.elapsed() < MAX_AGE));
        if timeout(MAX_WAIT, refreshed).await.is_err() {
            self.mark_done();
        }
    }

    /// Waits until a refresh is requested and due.
    pub(super) async fn until_requested(&self) {
        loop {
            self.wanted.notified().await;
            if self.is_due() {
                return;
            }
        }
    }

    /// Notes the end of a refresh, also of one that has failed.
    pub(super) fn mark_done(&self) {
        self.checked_at.send_replace(Some(Instant::now()));
    }

    fn is_due(&self) -> bool {
        self.checked_at.borrow().is_none_or(|at| at.elapsed() >= REFRESH_AGE)
    }
}
