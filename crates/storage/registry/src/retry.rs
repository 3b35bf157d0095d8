//! Retries a registry request during an outage. The timeout restarts whenever a download makes
//! progress, so that a large layer can complete over an unreliable connection.

use std::time::Duration;

use bbb_assets::Timeouts;
use tokio::time::{self, Instant};

use crate::failure::RegistryError;

/// The pause between rounds is the timeout divided by this. A round tries the mirrors and the
/// registry, each with a few quick retries of its own.
const PAUSE_DIVISOR: u32 = 30;

/// Calls `round` until it returns anything but [`RegistryError::Unavailable`], or has made no
/// progress for `timeout`.
///
/// `received` returns the number of bytes so far. Progress means [`Timeouts::BODY_STEP_BYTES`] more
/// than at the last progress, so the retries end for a bounded download.
pub(crate) async fn retry_during_outage<T, F: Future<Output = Result<T, RegistryError>>>(
    timeout: Duration,
    received: impl Fn() -> u64,
    round: impl Fn() -> F,
) -> Result<T, RegistryError> {
    let mut give_up_at = Instant::now() + timeout;
    let mut most_bytes = 0;
    loop {
        let outcome = round().await;
        let Err(RegistryError::Unavailable(_, retry_after)) = outcome else { return outcome };
        let now = Instant::now();
        if received() >= most_bytes + Timeouts::BODY_STEP_BYTES {
            most_bytes = received();
            give_up_at = now + timeout;
        }
        if give_up_at.checked_duration_since(now).is_none_or(|left| retry_after > left) {
            return outcome;
        }
        time::sleep(retry_after.max(timeout / PAUSE_DIVISOR)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);

    /// Asks a server that fails for `down_for` seconds, sends `bytes` in each round, and asks for a
    /// delay of `retry_after` seconds. Returns whether that succeeded, and after how many seconds.
    async fn ask(down_for: u64, bytes: u64, retry_after: u64) -> (bool, u64) {
        let started = Instant::now();
        let received = Cell::new(0);
        let round = || async {
            received.set(received.get() + bytes);
            if started.elapsed().as_secs() < down_for {
                return Err(RegistryError::Unavailable(
                    "down".into(),
                    Duration::from_secs(retry_after),
                ));
            }
            Ok(())
        };
        let outcome = retry_during_outage(PATIENCE, || received.get(), round).await;
        (outcome.is_ok(), started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn outlasts_an_outage_as_long_as_its_patience_and_no_longer_one() {
        assert_eq!(ask(30, 0, 0).await, (true, 30));
        assert_eq!(ask(1000, 0, 0).await, (false, 31));
    }

    #[tokio::test(start_paused = true)]
    async fn goes_on_while_it_makes_progress_and_not_for_a_trickle() {
        assert_eq!(ask(10_000, 10_000, 0).await, (true, 10_000));
        assert_eq!(ask(10_000, 1, 0).await, (false, 31));
    }

    #[tokio::test(start_paused = true)]
    async fn obeys_the_delay_that_the_server_asks_for() {
        assert_eq!(ask(1, 0, 20).await, (true, 20));
        assert_eq!(ask(1, 0, 3600).await, (false, 0));
    }
}
