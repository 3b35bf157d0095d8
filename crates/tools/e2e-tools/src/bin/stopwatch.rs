//! The `stopwatch` program: measures how faults delay actions in end-to-end tests. See
//! `bbb_e2e_tools::stopwatch`.

use std::{fs, io::Write as _, path::PathBuf, process::ExitCode, str::FromStr};

use anyhow::Context as _;
use bbb_e2e_tools::stopwatch::{self, ActionRecord, CommandLine, Fault, LoadLimits, Options};
use clap::Parser;

/// Runs actions of known duration and measures the extra time each takes.
#[derive(Parser, Debug)]
enum Args {
    /// Run actions continuously; prints a line for each, then totals.
    Load {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        limits: LoadLimits,
    },
    /// Print the delay caused by each fault.
    Cost {
        /// A file with the output of `load`.
        #[arg(long)]
        notes: PathBuf,
        /// A file with one line per fault: Unix milliseconds, a space, a description.
        #[arg(long)]
        faults: PathBuf,
        /// How long the actions slept.
        #[arg(long = "length_ms")]
        length_ms: u64,
    },
    /// Execute an action, and print its operation's name once a worker has it.
    Start {
        #[command(flatten)]
        options: Options,
    },
    /// Run a command and print its status and resource usage.
    Run(CommandLine),
    /// Wait for an operation's end.
    Wait(OperationArgs),
    /// Cancel an operation.
    Cancel(OperationArgs),
    /// Print an operation's stage.
    Stage(OperationArgs),
}

#[derive(clap::Args, Debug)]
struct OperationArgs {
    /// A node, as grpc://127.0.0.1:1234.
    #[arg(long)]
    server: String,
    /// The operation's name.
    #[arg(long)]
    name: String,
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let output = match Args::parse() {
        Args::Load { options, limits } => {
            let (ran, failed) = stopwatch::load(&options, &limits).await?;
            writeln!(std::io::stdout(), "actions={ran} failures={failed}")?;
            return Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Args::Cost { notes, faults, length_ms } => {
            let notes: Vec<ActionRecord> = lines(&notes, "action=")?;
            let costs = stopwatch::costs(&notes, &lines::<Fault>(&faults, "")?, length_ms);
            costs.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        }
        Args::Start { options } => stopwatch::start(&options).await?.to_string(),
        Args::Run(command_line) => stopwatch::run(&command_line).await?,
        Args::Wait(operation) => stopwatch::wait(&operation.server, &operation.name).await?,
        Args::Cancel(operation) => {
            stopwatch::cancel(&operation.server, &operation.name).await?;
            return Ok(ExitCode::SUCCESS);
        }
        Args::Stage(operation) => stopwatch::stage(&operation.server, &operation.name).await?,
    };
    writeln!(std::io::stdout(), "{output}")?;
    Ok(ExitCode::SUCCESS)
}

/// Parses the lines of `file` that start with `prefix`.
fn lines<T: FromStr<Err = anyhow::Error>>(file: &PathBuf, prefix: &str) -> anyhow::Result<Vec<T>> {
    let text =
        fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    text.lines().filter(|line| line.starts_with(prefix)).map(str::parse).collect()
}
