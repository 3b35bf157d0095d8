//! Timeouts, retries and error classification for calls to a node. Every call of a client command,
//! and every transfer of an external worker, runs in [`RetryPolicy::retrying`].
//!
//! The timeout applies to time without progress and not to the whole call, so a large transfer over
//! a slow network completes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_sync::Backoff;
use http::StatusCode;
use tokio::time::sleep;
use tonic::{Code, Status};

/// Five retries take 5 s, which outlasts the restart of a node.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));
/// A retry needs this much time to have a chance.
const MIN_ATTEMPT: Duration = Duration::from_millis(750);
/// Less than this is no progress, so that the pings of HTTP/2 do not keep a call waiting.
const PROGRESS_BYTES: u64 = 4096;
/// Waiting is counted in ticks, so the time during which this process does not run is not held
/// against the server.
const TICK: Duration = Duration::from_millis(250);

/// The stall timeout and the retry limits of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetryPolicy {
    /// How long the call may wait without progress. Failed attempts and the pauses after them count
    /// against it.
    pub(crate) max_wait: Duration,
    max_retries: u32,
    /// No retry begins after a call has waited this long.
    retry_for: Duration,
    /// Whether a stalled transfer gets further attempts, whose bytes can extend `max_wait`.
    pub(crate) hedges: bool,
}

/// Counts the bytes that a connection moves. Its calls share the count, because they share the
/// bandwidth.
#[derive(Clone, Debug, Default)]
pub(crate) struct ByteCounter(Arc<AtomicU64>);

/// A refusal or fault that a caller acts on. Any other error ends a call at once.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The caller lacks a permission.
    #[error("{0}")]
    Denied(String),
    /// There was no answer, or gRPC's answer asks for a retry.
    #[error("{0}")]
    Unavailable(String),
    /// An HTTP response that asks for a retry, with its text.
    #[error("{text} ({0})", text = .1.trim())]
    Busy(StatusCode, String),
}

impl RetryPolicy {
    /// Waits longer than a node retries a failing bucket, so that the user sees the node's error
    /// and not a timeout.
    pub(crate) const DEFAULT: Self = Self {
        max_wait: Duration::from_secs(60),
        max_retries: 5,
        retry_for: Duration::from_secs(30),
        hedges: true,
    };
    /// For a request that the node works on for minutes before it answers.
    pub(crate) const LONG: Self = Self { max_wait: Duration::from_secs(180), ..Self::DEFAULT };
    /// For following a log. Only time limits the retries, so that the reader outlasts a node's slow
    /// restart.
    pub(crate) const LOG_FOLLOWING: Self = Self { max_retries: u32::MAX, ..Self::DEFAULT };
    /// For an external worker. It retries for longer, because a failed transfer wastes the whole
    /// attempt of its action.
    pub(crate) const WORKER: Self = Self {
        max_wait: Duration::from_secs(90),
        retry_for: Duration::from_secs(60),
        ..Self::LOG_FOLLOWING
    };
    /// For a job that can do without the cache: a restore and a save together lose less than 15 s.
    /// It is also below the 10 s that Bazel gives a credential helper.
    pub(crate) const BEST_EFFORT: Self =
        Self { max_wait: Duration::from_secs(6), hedges: false, ..Self::DEFAULT };
    /// For finding out whether a known outage is over.
    pub(crate) const OUTAGE_CHECK: Self =
        Self { max_wait: Duration::from_secs(1), max_retries: 0, ..Self::BEST_EFFORT };

    /// Runs `attempt` until it succeeds, fails for good, or has used up the limits.
    ///
    /// # Errors
    /// The last attempt's error, or [`CallError::Unavailable`] if `traffic` stood still for too
    /// long.
    pub(crate) async fn retrying<T, F: Future<Output = anyhow::Result<T>>>(
        self,
        traffic: &ByteCounter,
        attempt: impl Fn() -> F,
    ) -> anyhow::Result<T> {
        let retry_until = self.retry_for.min(self.max_wait.saturating_sub(MIN_ATTEMPT));
        let mut waited = Duration::ZERO;
        let mut retries = 0;
        let mut earlier = String::new();
        loop {
            let mut longest_stall = Duration::ZERO;
            let error = tokio::select! {
                biased;
                outcome = attempt() => match outcome {
                    Err(error) if is_unavailable(&error) => error,
                    outcome => return outcome,
                },
                () = traffic.stalls_for(self.max_wait - waited, &mut longest_stall) => {
                    let message = format!("no answer for {:?}{earlier}", self.max_wait);
                    return Err(CallError::Unavailable(message).into());
                }
            };
            let pause = BACKOFF.delay(retries);
            waited += longest_stall + pause;
            if retries == self.max_retries || waited > retry_until {
                return Err(error);
            }
            retries += 1;
            earlier = format!("; an earlier attempt failed: {error:#}");
            sleep(pause).await;
        }
    }
}

impl ByteCounter {
    pub(crate) fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts a heartbeat as progress, however small it is.
    pub(crate) fn add_heartbeat(&self) {
        self.0.fetch_add(PROGRESS_BYTES, Ordering::Relaxed);
    }

    /// Returns a closure that reports whether there was progress since it last returned true.
    pub(crate) fn progress_check(&self) -> impl FnMut() -> bool {
        let mut bytes_at_progress = self.0.load(Ordering::Relaxed);
        move || {
            let bytes = self.0.load(Ordering::Relaxed);
            let has_moved = bytes - bytes_at_progress >= PROGRESS_BYTES;
            if has_moved {
                bytes_at_progress = bytes;
            }
            has_moved
        }
    }

    /// Ends after `limit` without progress. Keeps the longest time without progress in `longest`.
    async fn stalls_for(&self, limit: Duration, longest: &mut Duration) {
        let mut has_moved = self.progress_check();
        let mut stall = Duration::ZERO;
        while stall < limit {
            let tick = TICK.min(limit - stall);
            sleep(tick).await;
            if has_moved() {
                stall = Duration::ZERO;
            } else {
                stall += tick;
                *longest = stall.max(*longest);
            }
        }
    }
}

/// Whether the server refused because the caller lacks a permission.
pub fn is_denied(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(CallError::Denied(_)))
}

/// Whether the same call may succeed later.
pub(crate) fn is_unavailable(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(CallError::Unavailable(_) | CallError::Busy(..)))
}

/// Whether a response asks for a retry. Proxies answer 502 and 504 while a node restarts.
pub(crate) fn is_retryable_status(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500 | 502..=504)
}

/// The error of a gRPC call.
#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(crate) fn error_from_status(status: Status) -> anyhow::Error {
    if let Some(error) = connect_error_in(&status) {
        return error;
    }
    let message = status.message().to_owned();
    // A status has a source only if tonic made it locally, from a broken connection.
    if let Some(source) = std::error::Error::source(&status) {
        return connection_lost(source);
    }
    match status.code() {
        Code::PermissionDenied => CallError::Denied(message).into(),
        Code::Unavailable
        | Code::ResourceExhausted
        | Code::Unknown
        | Code::Cancelled
        | Code::DeadlineExceeded => CallError::Unavailable(message).into(),
        _ => anyhow::anyhow!(message),
    }
}

/// The error of a call whose connection broke.
pub(crate) fn connection_lost(error: &(dyn std::error::Error + 'static)) -> anyhow::Error {
    let message = format!(
        "the node did not answer; if it uses TLS, check grpcs:// and the client certificate: {}",
        root_cause(error)
    );
    CallError::Unavailable(message).into()
}

pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    anyhow::Chain::new(error).next_back().unwrap_or(error).to_string()
}

/// A failure to connect, so no request was sent.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct CannotConnect {
    pub(crate) message: String,
    /// Whether the TLS handshake failed, which a retry would not change.
    pub(crate) is_final: bool,
}

/// The error for the user, if a failure to connect is among the causes of `error`.
pub(crate) fn connect_error_in(error: &(dyn std::error::Error + 'static)) -> Option<anyhow::Error> {
    let CannotConnect { message, is_final } =
        anyhow::Chain::new(error).find_map(|cause| cause.downcast_ref())?;
    let message = message.clone();
    Some(if *is_final { anyhow::anyhow!(message) } else { CallError::Unavailable(message).into() })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;
    use tokio::time::Instant;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn down() -> anyhow::Result<()> {
        Err(CallError::Unavailable("down".into()).into())
    }

    /// The outcome as text, the number of attempts, and the paused clock's seconds.
    async fn run(
        policy: RetryPolicy,
        attempt: impl AsyncFn(u32, &ByteCounter) -> anyhow::Result<()>,
    ) -> (String, u32, f64) {
        let traffic = ByteCounter::default();
        let attempts = Cell::new(0);
        let started = Instant::now();
        let next = || attempt(attempts.replace(attempts.get() + 1), &traffic);
        let outcome = policy.retrying(&traffic, next).await;
        let text = outcome.map_or_else(|error| error.to_string(), |()| "ok".into());
        (text, attempts.get(), started.elapsed().as_secs_f64())
    }

    #[tokio::test(start_paused = true)]
    async fn repeats_only_what_may_succeed_later() {
        let third = async |number, _: &ByteCounter| if number < 2 { down() } else { Ok(()) };
        assert_eq!(run(RetryPolicy::BEST_EFFORT, third).await, ("ok".into(), 3, 0.6));
        for policy in [RetryPolicy::BEST_EFFORT, RetryPolicy::DEFAULT] {
            assert_eq!(run(policy, async |_, _| down()).await, ("down".into(), 6, 5.0));
        }
        assert_eq!(
            run(RetryPolicy::LOG_FOLLOWING, async |_, _| down()).await,
            ("down".into(), 18, 29.0)
        );
        assert_eq!(
            run(RetryPolicy::OUTAGE_CHECK, async |_, _| down()).await,
            ("down".into(), 1, 0.0)
        );
        let denied = async |_, _: &ByteCounter| Err(CallError::Denied("no".into()).into());
        assert_eq!(run(RetryPolicy::DEFAULT, denied).await, ("no".into(), 1, 0.0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_goes_on_while_it_moves_but_pings_are_no_progress() {
        let moving = |bytes_per_second| {
            async move |_, traffic: &ByteCounter| {
                for _ in 0..1000 {
                    sleep(SECOND).await;
                    traffic.add(bytes_per_second);
                }
                Ok(())
            }
        };
        assert_eq!(run(RetryPolicy::BEST_EFFORT, moving(2000)).await, ("ok".into(), 1, 1000.0));
        assert_eq!(
            run(RetryPolicy::DEFAULT, moving(34)).await,
            ("no answer for 60s".into(), 1, 60.0)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_names_the_failure_before_it() {
        let attempt = async |number, _: &ByteCounter| {
            if number == 0 { down() } else { std::future::pending().await }
        };
        let message = "no answer for 6s; an earlier attempt failed: down";
        assert_eq!(run(RetryPolicy::BEST_EFFORT, attempt).await, (message.into(), 2, 6.0));
    }

    proptest! {
        #[test]
        fn no_order_of_slow_failures_costs_a_job_half_of_15_seconds(delays_ms: [u16; 6], shift in 2..10) {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_time().start_paused(true).build().unwrap();
            let attempt = async |number: u32, _: &ByteCounter| {
                sleep(Duration::from_millis(u64::from(delays_ms[number as usize] >> shift))).await;
                down()
            };
            let (_, _, seconds) = runtime.block_on(run(RetryPolicy::BEST_EFFORT, attempt));
            prop_assert!(seconds < 7.5, "{seconds}");
        }
    }
}
