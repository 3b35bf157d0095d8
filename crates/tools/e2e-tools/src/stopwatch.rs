//! A client that runs actions of known duration and measures the extra time each takes.
//!
//! [`load`] keeps several actions running, each on its own connection. Like a build tool, it
//! resumes with WaitExecution after a disconnect and executes again only on NOT_FOUND. [`costs`]
//! attributes the recorded delays to faults. [`start`], [`wait`], [`cancel`] and [`stage`] make
//! single calls, and [`run`] runs any command and reports its resource usage. The client knows one
//! address and nothing about clusters.

mod client;
mod command;
mod cost;
mod record;

use std::{
    io::Write as _,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::Context as _;
use bbb_lifecycle::Signals;
use futures::future;
use tokio::time;
use tonic::{Code, Status};

use client::{ActionSpec, ActionWork, Client, Completion, parse_properties};

pub use command::{CommandLine, run};
pub use cost::{Fault, costs};
pub use record::ActionRecord;

/// The server and the actions to run.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// A node or load balancer, as grpc://127.0.0.1:1234.
    #[arg(long)]
    pub server: String,
    /// Salts the actions: the same seed gives the same actions.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// How long an action sleeps.
    #[arg(long = "length_ms", default_value_t = 2000)]
    pub length_ms: u64,
    /// How many bytes it writes before it sleeps.
    #[arg(long = "output_bytes", default_value_t = 6)]
    pub output_bytes: u64,
    /// A platform property, as NAME=VALUE.
    #[arg(long = "property")]
    pub properties: Vec<String>,
    /// The deadline for each action, including retries.
    #[arg(long = "patience_s", default_value_t = 60)]
    pub patience_s: u64,
}

impl Options {
    fn spec(&self, index: u64) -> anyhow::Result<ActionSpec> {
        let Self { seed, length_ms, output_bytes, .. } = *self;
        let work = ActionWork::Sleep { seed, index, length_ms, output_bytes };
        Ok(ActionSpec { work, properties: parse_properties(&self.properties)? })
    }
}

/// The size of the load.
#[derive(clap::Args, Clone, Debug)]
pub struct LoadLimits {
    /// Concurrent actions.
    #[arg(long, default_value_t = 3)]
    pub concurrency: u64,
    /// Stop after this many actions; by default, at SIGTERM. Running actions finish.
    #[arg(long)]
    pub count: Option<u64>,
    /// Start no new action once this file exists.
    #[arg(long)]
    pub until: Option<std::path::PathBuf>,
}

/// Runs actions and prints an [`ActionRecord`] as each ends. Returns the total and the number of
/// failures.
///
/// # Errors
/// If a property is malformed or stdout cannot be written.
pub async fn load(options: &Options, limits: &LoadLimits) -> anyhow::Result<(u64, u64)> {
    let next = AtomicU64::new(0);
    let failed = AtomicU64::new(0);
    let is_stopping = AtomicBool::new(false);
    // Reject malformed properties before any action starts.
    options.spec(0)?;
    let mut signals = Signals::listen()?;
    let more = || {
        let stopping = is_stopping.load(Ordering::Relaxed)
            || limits.until.as_ref().is_some_and(|file| file.exists());
        let index = next.fetch_add(1, Ordering::Relaxed);
        (!stopping && limits.count.is_none_or(|count| index < count)).then_some(index)
    };
    let run_slot = async || {
        let mut ran = 0;
        while let Some(index) = more() {
            let record = run_action(options, index).await;
            ran += 1;
            if !record.is_success() {
                failed.fetch_add(1, Ordering::Relaxed);
            }
            writeln!(std::io::stdout(), "{record}")?;
        }
        anyhow::Ok(ran)
    };
    let slots = future::try_join_all((0..limits.concurrency).map(|_| run_slot()));
    tokio::pin!(slots);
    let ran = loop {
        tokio::select! {
            ran = &mut slots => break ran?,
            _signal = signals.next() => is_stopping.store(true, Ordering::Relaxed),
        }
    };
    Ok((ran.into_iter().sum(), failed.load(Ordering::Relaxed)))
}

/// How long a client waits before it tries again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs one action to completion or its deadline, reconnecting as needed.
async fn run_action(options: &Options, index: u64) -> ActionRecord {
    let mut record = ActionRecord::begin(index);
    let deadline = Duration::from_secs(options.patience_s);
    let ended = time::timeout(deadline, execute_with_retries(options, index, &mut record)).await;
    match ended {
        Ok(Ok(end)) => record.end(&end),
        Ok(Err(error)) => record.fail(&format!("{error:#}")),
        Err(_) => record.fail("timed out"),
    }
    record
}

async fn execute_with_retries(
    options: &Options,
    index: u64,
    record: &mut ActionRecord,
) -> anyhow::Result<Completion> {
    let spec = options.spec(index)?;
    // The operation's name, which `execute` and `wait` set as soon as they learn it.
    let mut name = None;
    loop {
        let client = Client::new(&options.server)?;
        let ended = match &name {
            None => {
                record.executed += 1;
                client.execute(&spec, &mut name).await
            }
            Some(known) => {
                record.waited += 1;
                let known: Arc<str> = Arc::clone(known);
                client.wait(&known, &mut name).await
            }
        };
        match ended {
            Ok(end) => return Ok(end),
            // The operation is lost, so execute again.
            Err(status) if status.code() == Code::NotFound && name.is_some() => name = None,
            Err(status) if is_retryable(&status) => time::sleep(RETRY_DELAY).await,
            Err(status) => anyhow::bail!("{:?}: {}", status.code(), status.message()),
        }
    }
}

/// Whether the status indicates a connection or server fault that is worth a retry.
fn is_retryable(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal | Code::Aborted
    )
}

/// Starts an action and returns its operation name as soon as it is executing.
///
/// # Errors
/// If the server rejects the action, or it ends or times out before it is seen executing.
pub async fn start(options: &Options) -> anyhow::Result<Arc<str>> {
    let client = Client::new(&options.server)?;
    let timeout = Duration::from_secs(options.patience_s);
    time::timeout(timeout, client.begin(&options.spec(0)?)).await.context("no worker took it")?
}

/// Waits for an operation and returns a one-line summary.
///
/// # Errors
/// If the operation is unknown or the connection breaks.
pub async fn wait(server: &str, name: &str) -> anyhow::Result<String> {
    let began = Instant::now();
    let end = Client::new(server)?.wait(name, &mut None).await?;
    let mut record = ActionRecord::begin(0);
    record.end(&end);
    Ok(format!("{record} after={:.1}", began.elapsed().as_secs_f64()))
}

/// Cancels an operation.
///
/// # Errors
/// If the operation is unknown or the connection breaks.
pub async fn cancel(server: &str, name: &str) -> anyhow::Result<()> {
    Ok(Client::new(server)?.cancel(name).await?)
}

/// Returns an operation's stage (`QUEUED`, `EXECUTING` or `COMPLETED`) and the worker field of its
/// metadata.
///
/// # Errors
/// If the operation is unknown or the connection breaks.
pub async fn stage(server: &str, name: &str) -> anyhow::Result<String> {
    Ok(Client::new(server)?.stage(name).await?)
}
