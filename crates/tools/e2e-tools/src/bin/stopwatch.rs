//! Command line for `bbb_e2e_tools::stopwatch`.

use std::{fs, io::Write as _, path::PathBuf, process::ExitCode, str::FromStr};

use anyhow::Context as _;
use bbb_e2e_tools::stopwatch::{self, Amount, CommandLine, Fault, Note, Options};
use clap::Parser;

/// Runs actions of known duration and measures the extra time each takes.
#[derive(Parser, Debug)]
enum Args {
    /// Run actions continuously; prints a line for each, then totals.
    Load {
        #[command(flatten)]
        asked: Options,
        #[command(flatten)]
        amount: Amount,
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
        asked: Options,
    },
    /// Run a command and print its status and resource usage.
    Run(CommandLine),
    /// Wait for an operation's end.
    Wait(Named),
    /// Cancel an operation.
    Cancel(Named),
    /// Print an operation's stage.
    Stage(Named),
}

#[derive(clap::Args, Debug)]
struct Named {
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
        Args::Load { asked, amount } => {
            let (ran, failed) = stopwatch::load(&asked, &amount).await?;
            writeln!(std::io::stdout(), "actions={ran} failures={failed}")?;
            return Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Args::Cost { notes, faults, length_ms } => {
            let notes: Vec<Note> = lines(&notes, "action=")?;
            let costs = stopwatch::costs(&notes, &lines::<Fault>(&faults, "")?, length_ms);
            costs.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        }
        Args::Start { asked } => stopwatch::start(&asked).await?.to_string(),
        Args::Run(words) => stopwatch::run(&words).await?,
        Args::Wait(named) => stopwatch::wait(&named.server, &named.name).await?,
        Args::Cancel(named) => {
            stopwatch::cancel(&named.server, &named.name).await?;
            return Ok(ExitCode::SUCCESS);
        }
        Args::Stage(named) => stopwatch::stage(&named.server, &named.name).await?,
    };
    writeln!(std::io::stdout(), "{output}")?;
    Ok(ExitCode::SUCCESS)
}

/// Parses the lines of `file` that start with `begin`.
fn lines<T: FromStr<Err = anyhow::Error>>(file: &PathBuf, begin: &str) -> anyhow::Result<Vec<T>> {
    let text =
        fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    text.lines().filter(|line| line.starts_with(begin)).map(str::parse).collect()
}
