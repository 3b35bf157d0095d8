//! Hedged requests: when a transfer stalls, a second attempt starts beside the first.
//!
//! Behind a load balancer, one hung node stalls some calls of a healthy connection. The stalled
//! attempt stays open, because it may only be slow, and because a balancer that counts open calls
//! would send its replacement to the same node.

use std::time::Duration;

use bbb_sync::Backoff;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::sleep;

use crate::retry::{ByteCounter, CallError};

/// How long a call stalls before its second attempt, and before each further one.
const HEDGE_AFTER: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(40));
const MAX_ATTEMPTS: u32 = 4;
/// A call waits this many times as long while other calls make progress, because they may fill a
/// slow network.
const BUSY_CONNECTION_FACTOR: u32 = 8;
const TICK: Duration = Duration::from_secs(1);

/// The outcome of the first attempt that ends. An attempt that streams counts its bytes in the
/// [`ByteCounter`] that it is given.
pub(crate) async fn hedged<T, F: Future<Output = anyhow::Result<T>>>(
    connection: &ByteCounter,
    attempt: impl Fn(ByteCounter) -> F,
) -> anyhow::Result<T> {
    let call_traffic = ByteCounter::default();
    let mut attempts = FuturesUnordered::new();
    for number in 0..MAX_ATTEMPTS {
        attempts.push(attempt(call_traffic.clone()));
        tokio::select! {
            biased;
            Some(outcome) = attempts.next() => return outcome,
            () = stalls_for(HEDGE_AFTER.delay(number), &call_traffic, connection) => {}
        }
    }
    Err(CallError::Unavailable(format!("no answer to {MAX_ATTEMPTS} attempts")).into())
}

async fn stalls_for(limit: Duration, call_traffic: &ByteCounter, connection: &ByteCounter) {
    let mut has_moved = call_traffic.progress_check();
    let mut have_others_moved = connection.progress_check();
    let mut stall = Duration::ZERO;
    while stall < limit {
        sleep(TICK).await;
        stall += if have_others_moved() { TICK / BUSY_CONNECTION_FACTOR } else { TICK };
        if has_moved() {
            stall = Duration::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::Instant;

    use super::*;

    /// The attempt that has answered, and the second at which each began. Attempt `n` takes
    /// `seconds[n]`, during which it moves `own_rate` bytes a second, and other calls `other_rate`.
    async fn run(seconds: &[u32], own_rate: usize, other_rate: usize) -> (Option<usize>, Vec<u64>) {
        let connection = ByteCounter::default();
        let began = Instant::now();
        let starts = RefCell::new(Vec::new());
        let attempt = async |call_traffic: ByteCounter| {
            let number = starts.borrow().len();
            starts.borrow_mut().push(began.elapsed().as_secs());
            for _ in 0..seconds[number] {
                sleep(TICK).await;
                call_traffic.add(own_rate);
                connection.add(own_rate + other_rate);
            }
            Ok(number)
        };
        (hedged(&connection, &attempt).await.ok(), starts.take())
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_call_is_repeated_also_while_other_calls_move() {
        assert_eq!(run(&[9999, 1], 0, 0).await, (Some(1), vec![0, 5]));
        assert_eq!(run(&[9999, 1], 0, 10_000).await, (Some(1), vec![0, 40]));
        assert_eq!(run(&[9999; 4], 0, 0).await, (None, vec![0, 5, 15, 35]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_call_keeps_its_lead_and_a_moving_one_is_not_repeated() {
        assert_eq!(run(&[12, 12], 0, 0).await, (Some(0), vec![0, 5]));
        assert_eq!(run(&[9999], 10_000, 0).await, (Some(0), vec![0]));
    }
}
