//! The `ledger` program: a durability checker for end-to-end tests. See `bbb_e2e_tools::ledger`.

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use bbb_e2e_tools::ledger::{self, Options, WriteLimits};
use clap::Parser;

/// Records the writes that a node acknowledged and verifies them against any node on the same
/// bucket. Prints totals at the end.
#[derive(Parser, Debug)]
enum Args {
    /// Store blobs and results, and record the acknowledged ones.
    Write {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        limits: WriteLimits,
    },
    /// Read back every ledger entry; fails if any is missing or wrong.
    Verify {
        #[command(flatten)]
        options: Options,
    },
    /// Check the keys in a bucket's packs; fails if a recorded result exists without all its blobs.
    Audit {
        /// The ledger file.
        #[arg(long)]
        ledger: PathBuf,
        /// A file with one key per line, as `tests/lab/packs.py` finds them.
        #[arg(long)]
        keys: PathBuf,
    },
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    // Writes to a killed or full node are expected to fail. The caller evaluates the totals.
    let may_fail = matches!(args, Args::Write { .. });
    let totals = match args {
        Args::Write { options, limits } => ledger::write(&options, &limits).await?,
        Args::Verify { options } => ledger::verify(&options).await?,
        Args::Audit { ledger, keys } => ledger::audit(&ledger, &keys)?,
    };
    writeln!(std::io::stdout(), "{totals}")?;
    Ok(if may_fail || totals.failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
