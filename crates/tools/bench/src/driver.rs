//! The closed-loop load driver: each caller starts its next call when the previous one returns.
//!
//! A *run* is one measurement of one workload on one server, after a warm-up. The driver sees workloads only through
//! their traits, and reads `/proc` only before and after a run.

use std::ops::Add;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tokio::task::JoinSet;

use crate::failure::{Failure, Failures};
use crate::measure::{Cpu, CpuUsed, Histogram, machine_busy, own_cpu};
use crate::target::Target;

/// The warm-up takes at most a tenth of a run's calls and duration.
const WARM_UP_SHARE: u32 = 10;

/// The limits of one run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunLimits {
    /// Calls in flight at once.
    pub(crate) concurrency: usize,
    /// Maximum number of calls, including the warm-up.
    pub(crate) calls: u64,
    /// Time that the calls may take.
    pub(crate) duration: Duration,
    /// Time that one call may take.
    pub(crate) timeout: Duration,
}

/// A benchmark scenario.
#[async_trait]
pub(crate) trait Workload: Send + Sync {
    /// Uploads the data needed for `limits.calls` calls. Not measured.
    ///
    /// # Errors
    /// Any [`Failure`], which cancels the run.
    async fn prepare(&self, target: &Target, limits: &RunLimits)
    -> Result<Arc<dyn Calls>, Failure>;
}

/// The calls of one run.
#[async_trait]
pub(crate) trait Calls: Send + Sync {
    /// Makes call number `index`, checks the response and returns the blob bytes transferred.
    ///
    /// # Errors
    /// Any [`Failure`]. It is counted and the run continues.
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure>;

    /// An optional note for the report.
    fn remark(&self) -> Option<String> {
        None
    }
}

/// The measurements of one run.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunResult {
    /// Latencies of successful calls.
    pub(crate) latency: Histogram,
    /// From the first call to the last answer.
    pub(crate) wall: Duration,
    /// Blob bytes transferred by successful calls.
    pub(crate) bytes: u64,
    /// Failures, including those of the warm-up.
    pub(crate) failures: Failures,
    /// CPU time of the server, if its process is known.
    pub(crate) server: Option<CpuUsed>,
    /// CPU time of the `--through` node, if its PID is known.
    pub(crate) through: Option<CpuUsed>,
    /// Total CPU time of the `--also_pid` processes, if any.
    pub(crate) also: Option<Duration>,
    /// CPU time of this process.
    pub(crate) client: Duration,
    /// CPU time of the whole machine.
    pub(crate) machine: Duration,
    /// See [`Calls::remark`].
    pub(crate) remark: Option<String>,
}

/// Readings before and after a run.
struct CpuReadings {
    at: Instant,
    server: Option<Cpu>,
    through: Option<Cpu>,
    also: Vec<Cpu>,
    client: Duration,
    machine: Duration,
}

impl CpuReadings {
    fn read(target: &Target) -> anyhow::Result<Self> {
        let through = target.through.as_ref().and_then(|through| through.pid);
        Ok(Self {
            server: target.pid.map(Cpu::of_tree).transpose()?,
            through: through.map(Cpu::of_tree).transpose()?,
            also: target.also.iter().map(|&pid| Cpu::of_tree(pid)).collect::<Result<_, _>>()?,
            client: own_cpu()?,
            machine: machine_busy()?,
            at: Instant::now(),
        })
    }
}

/// Prepares and measures one run. A failed preparation is counted as a failure in the result.
///
/// # Errors
/// If `/proc` cannot be read, for example because the server exited.
pub(crate) async fn run(
    target: &Arc<Target>,
    workload: &dyn Workload,
    limits: RunLimits,
) -> anyhow::Result<RunResult> {
    let mut result = RunResult::default();
    let calls = match workload.prepare(target, &limits).await {
        Ok(calls) => calls,
        Err(failure) => {
            result.failures.add(&failure);
            return Ok(result);
        }
    };
    let next = Arc::new(AtomicU64::new(0));
    let share = u64::from(WARM_UP_SHARE);
    let warm_up = RunLimits {
        // A multiple of the concurrency, because the merge workload groups calls by index.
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
    let used = |(after, before): (Cpu, Cpu)| after.since(before);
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
    failures: Failures,
}

/// Runs `limits.concurrency` callers until the calls or the time of `limits` are used up. `next` is the index of the
/// next call.
async fn run_callers(
    target: &Arc<Target>,
    calls: &Arc<dyn Calls>,
    next: &Arc<AtomicU64>,
    limits: RunLimits,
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
                total.failures.add(&Failure::wrong(format!("a caller task failed: {error}")));
            }
        }
    }
    total
}

async fn run_caller(
    target: Arc<Target>,
    calls: Arc<dyn Calls>,
    next: Arc<AtomicU64>,
    limits: RunLimits,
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
        match reply.unwrap_or(Err(Failure::Timeout(limits.timeout.as_secs()))) {
            Ok(bytes) => {
                totals.latency.add(start.elapsed());
                totals.bytes += bytes;
            }
            Err(failure) => totals.failures.add(&failure),
        }
    }
    totals
}
