//! Polls for a condition, so that no test depends on how fast the machine is.

use std::{panic::Location, time::Duration};

use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Only a failing test waits this long.
const DEADLINE: Duration = Duration::from_secs(60);

/// Waits until `is_met` returns true.
///
/// # Panics
/// After a minute, with the caller's line.
#[track_caller]
pub fn until(mut is_met: impl FnMut() -> bool) -> impl Future<Output = ()> {
    within_deadline(async move {
        while !is_met() {
            sleep(POLL_INTERVAL).await;
        }
    })
}

/// Like [`until`], for an asynchronous condition.
#[track_caller]
pub fn eventually(is_met: impl AsyncFn() -> bool) -> impl Future<Output = ()> {
    within_deadline(async move {
        while !is_met().await {
            sleep(POLL_INTERVAL).await;
        }
    })
}

#[track_caller]
fn within_deadline(polling: impl Future<Output = ()>) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move { assert!(timeout(DEADLINE, polling).await.is_ok(), "timed out at {caller}") }
}

#[cfg(test)]
mod tests {
    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "timed out at")]
    async fn a_condition_that_never_holds_fails_the_test() {
        super::until(|| false).await;
    }
}
