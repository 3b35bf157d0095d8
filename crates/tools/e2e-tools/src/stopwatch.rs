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
mod note;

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

use client::{ActionSpec, Client, Completion, Work, pairs};

pub use command::{CommandLine, run};
pub use cost::{Fault, costs};
pub use note::Note;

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
        let work = Work::Sleep { seed, index, length_ms, output_bytes };
        Ok(ActionSpec { work, properties: pairs(&self.properties)? })
    }
}

/// The size of the load.
#[derive(clap::Args, Clone, Debug)]
pub struct Amount {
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

/// Runs actions and prints a [`Note`] as each ends. Returns the total and the number of failures.
///
/// # Errors
/// If a property is malformed or stdout cannot be written.
pub async fn load(options: &Options, amount: &Amount) -> anyhow::Result<(u64, u64)> {
    let next = AtomicU64::new(0);
    let failed = AtomicU64::new(0);
    let ending = AtomicBool::new(false);
    options.spec(0)?;
    let mut signals = Signals::listen()?;
    let more = || {
        let stopping = ending.load(Ordering::Relaxed)
            || amount.until.as_ref().is_some_and(|file| file.exists());
        let index = next.fetch_add(1, Ordering::Relaxed);
        (!stopping && amount.count.is_none_or(|count| index < count)).then_some(index)
    };
    let lane = async || {
        let mut ran = 0;
        while let Some(index) = more() {
            let note = run_action(options, index).await;
            ran += 1;
            if !note.is_good() {
                failed.fetch_add(1, Ordering::Relaxed);
            }
            writeln!(std::io::stdout(), "{note}")?;
        }
        anyhow::Ok(ran)
    };
    let lanes = future::try_join_all((0..amount.concurrency).map(|_| lane()));
    tokio::pin!(lanes);
    let ran = loop {
        tokio::select! {
            ran = &mut lanes => break ran?,
            _signal = signals.next() => ending.store(true, Ordering::Relaxed),
        }
    };
    Ok((ran.into_iter().sum(), failed.load(Ordering::Relaxed)))
}

/// How long a client waits before it tries again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs one action to completion or its deadline, reconnecting as needed.
async fn run_action(options: &Options, index: u64) -> Note {
    let mut note = Note::begin(index);
    let deadline = Duration::from_secs(options.patience_s);
    let ended = time::timeout(deadline, execute_with_retries(options, index, &mut note)).await;
    match ended {
        Ok(Ok(end)) => note.end(&end),
        Ok(Err(error)) => note.fail(&format!("{error:#}")),
        Err(_) => note.fail("timed out"),
    }
    note
}

async fn execute_with_retries(
    options: &Options,
    index: u64,
    note: &mut Note,
) -> anyhow::Result<Completion> {
    let spec = options.spec(index)?;
    let mut name = None;
    loop {
        let client = Client::new(&options.server)?;
        let ended = match &name {
            None => {
                note.executed += 1;
                client.execute(&spec, &mut name).await
            }
            Some(known) => {
                note.waited += 1;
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
    let patience = Duration::from_secs(options.patience_s);
    time::timeout(patience, client.begin(&options.spec(0)?)).await.context("no worker took it")?
}

/// Waits for an operation and returns a one-line summary.
///
/// # Errors
/// If the operation is unknown or the connection breaks.
pub async fn wait(server: &str, name: &str) -> anyhow::Result<String> {
    let began = Instant::now();
    let end = Client::new(server)?.wait(name, &mut None).await?;
    let mut note = Note::begin(0);
    note.end(&end);
    Ok(format!("{note} after={:.1}", began.elapsed().as_secs_f64()))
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
