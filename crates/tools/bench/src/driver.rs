//! The closed-loop load driver: each caller starts its next call when the previous one returns.
//!
//! It measures one workload on one server, after a warm-up, and reads CPU times from `/proc` only
//! before and after the measurement.

use std::ops::Add;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bbb_dyn_async::dyn_async;
use tokio::task::JoinSet;

use crate::failure::{Failure, FailureCounts};
use crate::measure::{CpuTimes, CpuUsed, Histogram, machine_busy, own_cpu};
use crate::target::Target;

/// The warm-up takes at most a tenth of a measurement's calls and duration.
const WARM_UP_SHARE: u32 = 10;

/// The limits of one measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MeasurementLimits {
    /// Calls in flight at once.
    pub(crate) concurrency: usize,
    /// Maximum number of calls, including the warm-up.
    pub(crate) calls: u64,
    /// Time that the calls may take.
    pub(crate) duration: Duration,
    /// Time that one call may take.
    pub(crate) timeout: Duration,
}

/// The outcome of [`Workload::prepare`].
pub(crate) type Preparation = Result<Arc<dyn PreparedWorkload>, Failure>;

/// A benchmark scenario.
#[dyn_async]
pub(crate) trait Workload: Send + Sync {
    /// Uploads the data needed for `limits.calls` calls. Not measured.
    ///
    /// # Errors
    /// Any [`Failure`], which cancels the measurement.
    async fn prepare(&self, target: &Target, limits: &MeasurementLimits) -> Preparation;
}

/// A workload whose data is on the server, ready for the calls of one measurement.
#[dyn_async]
pub(crate) trait PreparedWorkload: Send + Sync {
    /// Makes call number `index`, checks the response and returns the blob bytes transferred.
    ///
    /// # Errors
    /// Any [`Failure`]. It is counted and the measurement continues.
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure>;

    /// An optional note for the report.
    fn remark(&self) -> Option<String> {
        None
    }
}

/// The result of measuring one workload once on one server.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measurement {
    /// Latencies of successful calls.
    pub(crate) latency: Histogram,
    /// From the first call to the last answer.
    pub(crate) wall: Duration,
    /// Blob bytes transferred by successful calls.
    pub(crate) bytes: u64,
    /// Failures, including those of the warm-up.
    pub(crate) failures: FailureCounts,
    /// CPU time of the server, if its process is known.
    pub(crate) server: Option<CpuUsed>,
    /// CPU time of the second node from which some workloads read (`--through`), if its PID is
    /// known.
    pub(crate) through: Option<CpuUsed>,
    /// Total CPU time of the `--also_pid` processes, if any.
    pub(crate) also: Option<Duration>,
    /// CPU time of this process.
    pub(crate) client: Duration,
    /// CPU time of the whole machine.
    pub(crate) machine: Duration,
    /// See [`PreparedWorkload::remark`].
    pub(crate) remark: Option<String>,
}

/// The CPU times before or after a measurement.
struct CpuReadings {
    at: Instant,
    server: Option<CpuTimes>,
    through: Option<CpuTimes>,
    also: Vec<CpuTimes>,
    client: Duration,
    machine: Duration,
}

impl CpuReadings {
    fn read(target: &Target) -> anyhow::Result<Self> {
        let through = target.through.as_ref().and_then(|through| through.pid);
        Ok(Self {
            server: target.pid.map(CpuTimes::of_tree).transpose()?,
            through: through.map(CpuTimes::of_tree).transpose()?,
            also: target
                .also
                .iter()
                .map(|&pid| CpuTimes::of_tree(pid))
                .collect::<Result<_, _>>()?,
            client: own_cpu()?,
            machine: machine_busy()?,
            at: Instant::now(),
        })
    }
}

/// Prepares a workload and measures it once. A failed preparation is counted as a failure in the
/// result.
///
/// # Errors
/// If `/proc` cannot be read, for example because the server exited.
pub(crate) async fn measure(
    target: &Arc<Target>,
    workload: &dyn Workload,
    limits: MeasurementLimits,
) -> anyhow::Result<Measurement> {
    let mut result = Measurement::default();
    let calls = match workload.prepare(target, &limits).await {
        Ok(calls) => calls,
        Err(failure) => {
            result.failures.add(&failure);
            return Ok(result);
        }
    };
    let next = Arc::new(AtomicU64::new(0));
    let share = u64::from(WARM_UP_SHARE);
    let warm_up = MeasurementLimits {
        // A multiple of the concurrency, because the workload `merge` sends the same action in each
        // group of `concurrency` consecutive calls.
        calls: limits.calls / share / limits.concurrency as u64 * limits.concurrency as u64,
        duration: limits.duration / WARM_UP_SHARE,
        ..limits
    };
    let warm = run_callers(target, &calls, &next, warm_up).await;
    // Resume at a multiple of the concurrency, skipping the rest of a partial group.
    let round = limits.concurrency as u64;
    next.store(
        next.load(Ordering::Relaxed).min(warm_up.calls).next_multiple_of(round),
        Ordering::Relaxed,
    );

    let before = CpuReadings::read(target)?;
    let measured = run_callers(target, &calls, &next, limits).await;
    let wall = before.at.elapsed();
    let after = CpuReadings::read(target)?;

    result.failures.merge(&warm.failures);
    result.failures.merge(&measured.failures);
    result.latency = measured.latency;
    result.bytes = measured.bytes;
    result.wall = wall;
    let used = |(after, before): (CpuTimes, CpuTimes)| after.since(before);
    result.server = after.server.zip(before.server).map(used);
    result.through = after.through.zip(before.through).map(used);
    result.also =
        after.also.into_iter().zip(before.also).map(used).map(CpuUsed::total).reduce(Add::add);
    result.client = after.client.saturating_sub(before.client);
    result.machine = after.machine.saturating_sub(before.machine);
    result.remark = calls.remark();
    Ok(result)
}

/// The results collected by callers.
#[derive(Default)]
struct CallTotals {
    latency: Histogram,
    bytes: u64,
    failures: FailureCounts,
}

/// Runs `limits.concurrency` callers until the calls or the time of `limits` are used up. `next` is
/// the index of the next call.
async fn run_callers(
    target: &Arc<Target>,
    calls: &Arc<dyn PreparedWorkload>,
    next: &Arc<AtomicU64>,
    limits: MeasurementLimits,
) -> CallTotals {
    let mut all = JoinSet::new();
    let end = Instant::now() + limits.duration;
    for _ in 0..limits.concurrency {
        all.spawn(run_caller(Arc::clone(target), Arc::clone(calls), Arc::clone(next), limits, end));
    }
    let mut total = CallTotals::default();
    while let Some(joined) = all.join_next().await {
        match joined {
            Ok(totals) => {
                total.latency.merge(&totals.latency);
                total.bytes += totals.bytes;
                total.failures.merge(&totals.failures);
            }
            Err(error) => {
                total
                    .failures
                    .add(&Failure::bad_response(format!("a caller task failed: {error}")));
            }
        }
    }
    total
}

async fn run_caller(
    target: Arc<Target>,
    calls: Arc<dyn PreparedWorkload>,
    next: Arc<AtomicU64>,
    limits: MeasurementLimits,
    end: Instant,
) -> CallTotals {
    let mut totals = CallTotals::default();
    while Instant::now() < end {
        let index = next.fetch_add(1, Ordering::Relaxed);
        if index >= limits.calls {
            break;
        }
        let start = Instant::now();
        let reply = tokio::time::timeout(limits.timeout, calls.call(&target, index)).await;
        match reply.unwrap_or(Err(Failure::Timeout(limits.timeout.as_secs_f64()))) {
            Ok(bytes) => {
                totals.latency.add(start.elapsed());
                totals.bytes += bytes;
            }
            Err(failure) => totals.failures.add(&failure),
        }
    }
    totals
}
