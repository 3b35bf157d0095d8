//! The closed-loop load driver: each caller starts its next call when the previous one returns.
//!
//! It sees workloads only through their traits, and reads `/proc` only before and after a run.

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
pub(crate) struct Plan {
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
    /// Uploads the data needed for `plan.calls` calls. Not measured.
    ///
    /// # Errors
    /// Any [`Failure`], which cancels the run.
    async fn prepare(&self, target: &Target, plan: &Plan) -> Result<Arc<dyn Calls>, Failure>;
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
pub(crate) struct Sample {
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
struct Clocks {
    at: Instant,
    server: Option<Cpu>,
    through: Option<Cpu>,
    also: Vec<Cpu>,
    client: Duration,
    machine: Duration,
}

impl Clocks {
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

/// Prepares and measures one run. A failed preparation is recorded in the sample.
///
/// # Errors
/// If `/proc` cannot be read, for example because the server exited.
pub(crate) async fn run(
    target: &Arc<Target>,
    workload: &dyn Workload,
    plan: Plan,
) -> anyhow::Result<Sample> {
    let mut sample = Sample::default();
    let calls = match workload.prepare(target, &plan).await {
        Ok(calls) => calls,
        Err(failure) => {
            sample.failures.add(&failure);
            return Ok(sample);
        }
    };
    let next = Arc::new(AtomicU64::new(0));
    let share = u64::from(WARM_UP_SHARE);
    let warm_up = Plan {
        // A multiple of the concurrency, because the merge workload groups calls by index.
        calls: plan.calls / share / plan.concurrency as u64 * plan.concurrency as u64,
        duration: plan.duration / WARM_UP_SHARE,
        ..plan
    };
    let warm = callers(target, &calls, &next, warm_up).await;
    // Resume at a multiple of the concurrency, skipping the rest of a partial group.
    let round = plan.concurrency as u64;
    next.store(
        next.load(Ordering::Relaxed).min(warm_up.calls).next_multiple_of(round),
        Ordering::Relaxed,
    );

    let before = Clocks::read(target)?;
    let measured = callers(target, &calls, &next, plan).await;
    let wall = before.at.elapsed();
    let after = Clocks::read(target)?;

    sample.failures.merge(&warm.failures);
    sample.failures.merge(&measured.failures);
    sample.latency = measured.latency;
    sample.bytes = measured.bytes;
    sample.wall = wall;
    let used = |(after, before): (Cpu, Cpu)| after.since(before);
    sample.server = after.server.zip(before.server).map(used);
    sample.through = after.through.zip(before.through).map(used);
    sample.also =
        after.also.into_iter().zip(before.also).map(used).map(CpuUsed::total).reduce(Add::add);
    sample.client = after.client.saturating_sub(before.client);
    sample.machine = after.machine.saturating_sub(before.machine);
    sample.remark = calls.remark();
    Ok(sample)
}

/// The results collected by callers.
#[derive(Default)]
struct Tally {
    latency: Histogram,
    bytes: u64,
    failures: Failures,
}

/// Runs `plan.concurrency` callers until the plan's calls or time are used up.
async fn callers(
    target: &Arc<Target>,
    calls: &Arc<dyn Calls>,
    next: &Arc<AtomicU64>,
    plan: Plan,
) -> Tally {
    let mut all = JoinSet::new();
    let end = Instant::now() + plan.duration;
    for _ in 0..plan.concurrency {
        all.spawn(caller(Arc::clone(target), Arc::clone(calls), Arc::clone(next), plan, end));
    }
    let mut total = Tally::default();
    while let Some(joined) = all.join_next().await {
        match joined {
            Ok(tally) => {
                total.latency.merge(&tally.latency);
                total.bytes += tally.bytes;
                total.failures.merge(&tally.failures);
            }
            Err(error) => {
                total.failures.add(&Failure::wrong(format!("a caller task failed: {error}")));
            }
        }
    }
    total
}

async fn caller(
    target: Arc<Target>,
    calls: Arc<dyn Calls>,
    next: Arc<AtomicU64>,
    plan: Plan,
    end: Instant,
) -> Tally {
    let mut tally = Tally::default();
    while Instant::now() < end {
        let index = next.fetch_add(1, Ordering::Relaxed);
        if index >= plan.calls {
            break;
        }
        let start = Instant::now();
        let answer = tokio::time::timeout(plan.timeout, calls.call(&target, index)).await;
        match answer.unwrap_or(Err(Failure::Timeout(plan.timeout.as_secs()))) {
            Ok(bytes) => {
                tally.latency.add(start.elapsed());
                tally.bytes += bytes;
            }
            Err(failure) => tally.failures.add(&failure),
        }
    }
    tally
}
