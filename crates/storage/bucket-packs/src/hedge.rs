//! Hedged requests: cuts tail latency by sending a second request to the bucket when the first is
//! slow. Packs and index pages are immutable, so either response will do.

use std::{pin::pin, sync::Mutex, time::Duration};

use bbb_sync::lock;
use tokio::time::{self, Instant};

/// A request is slow after this many times the median, and never before [`MIN_DELAY`].
const SLOW_FACTOR: u32 = 3;
const MIN_DELAY: Duration = Duration::from_millis(100);

/// The rate at which a body is expected to move at least.
const BYTES_PER_MS: u64 = 20_000;

/// Requests with larger bodies do not count for the median.
const MAX_SAMPLE_BYTES: u64 = 256 << 10;

/// Each request earns one credit, and a second request costs this many. That bounds the extra load
/// on a slow bucket.
const HEDGE_COST: u32 = 10;
const MAX_CREDITS: u32 = 10 * HEDGE_COST;

/// Hedges one kind of request, based on its recent latency.
#[derive(Debug, Default)]
pub(super) struct Hedger(Mutex<HedgeState>);

#[derive(Debug, Default)]
struct HedgeState {
    median: Option<Duration>,
    /// Credits spent and not earned back.
    debt: u32,
}

impl Hedger {
    /// An estimate of the median time of a small request.
    pub(super) fn median(&self) -> Duration {
        lock(&self.0).median.unwrap_or_default()
    }

    /// Runs `request`, and once more beside it if it is slow. Returns the first outcome.
    pub(super) async fn run<T, F>(&self, body_bytes: u64, request: impl Fn() -> F) -> T
    where
        F: Future<Output = T>,
    {
        let began = Instant::now();
        let delay = (self.median() * SLOW_FACTOR).max(MIN_DELAY)
            + Duration::from_millis(body_bytes / BYTES_PER_MS);
        let mut first = pin!(request());
        let outcome = match time::timeout(delay, &mut first).await {
            Ok(outcome) => outcome,
            Err(_) if !self.try_spend_credits() => first.await,
            Err(_) => tokio::select! {
                biased;
                outcome = first => outcome,
                outcome = request() => outcome,
            },
        };
        self.record_latency(body_bytes, began.elapsed());
        outcome
    }

    fn try_spend_credits(&self) -> bool {
        let mut state = lock(&self.0);
        let is_affordable = state.debt + HEDGE_COST <= MAX_CREDITS;
        if is_affordable {
            state.debt += HEDGE_COST;
        }
        is_affordable
    }

    fn record_latency(&self, body_bytes: u64, took: Duration) {
        let mut state = lock(&self.0);
        state.debt = state.debt.saturating_sub(1);
        if body_bytes <= MAX_SAMPLE_BYTES {
            // A step toward each sample, of a size that an outlier cannot increase.
            let median = state.median.unwrap_or(took);
            let step = (median / 4).max(Duration::from_millis(1));
            state.median = Some(took.clamp(median.saturating_sub(step), median + step));
        }
    }
}
