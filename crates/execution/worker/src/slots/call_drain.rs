//! The first step of a worker's stop: it takes no further calls, and waits for those that run.
//!
//! A call is never repeated, so killing it would fail its job. The worker goes on taking actions
//! meanwhile, because a call may wait for actions that no other worker can run.

use std::time::Duration;

use tokio::sync::watch;

/// How long a stopping worker or node waits for calls, before its drain begins.
pub const MAX_CALL_WAIT: Duration = Duration::from_secs(3600);

/// Closes a worker to calls. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct CallDrain {
    is_requested: watch::Sender<bool>,
    /// How many calls the worker has; `None` while it takes further ones.
    left: watch::Sender<Option<usize>>,
}

impl CallDrain {
    /// Makes the worker return the calls that have not started, and waits for the others. The
    /// caller limits that to [`MAX_CALL_WAIT`].
    pub async fn finish(&self) {
        self.is_requested.send_replace(true);
        // `self` is a sender, so the channel stays open.
        let _ = self.left.subscribe().wait_for(|left| *left == Some(0)).await;
    }

    /// How many calls [`Self::finish`] waits for.
    pub fn awaited(&self) -> usize {
        self.left.borrow().unwrap_or(0)
    }

    /// Changes when [`Self::finish`] is called.
    pub(super) fn requests(&self) -> watch::Receiver<bool> {
        let mut requests = self.is_requested.subscribe();
        if *requests.borrow() {
            requests.mark_changed();
        }
        requests
    }

    pub(super) fn set_left(&self, calls: Option<usize>) {
        self.left.send_if_modified(|left| std::mem::replace(left, calls) != calls);
    }
}
