//! Command line for `bbb_e2e_tools::ledger`.

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use bbb_e2e_tools::ledger::{self, Amount, Options};
use clap::Parser;

/// Records the writes that a node acknowledged and verifies them against any node on the same
/// bucket. Prints totals at the end.
#[derive(Parser, Debug)]
enum Args {
    /// Store blobs and results, and record the acknowledged ones.
    Write {
        #[command(flatten)]
        asked: Options,
        #[command(flatten)]
        amount: Amount,
    },
    /// Read back every ledger entry; fails if any is missing or wrong.
    Verify {
        #[command(flatten)]
        asked: Options,
    },
    /// Check a listing of the bucket's keys; fails if a recorded result exists without all its
    /// blobs.
    Audit {
        /// The ledger file.
        #[arg(long)]
        ledger: PathBuf,
        /// A file with one bucket key per line.
        #[arg(long)]
        keys: PathBuf,
    },
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    // Writes to a killed or full node are expected to fail. The caller evaluates the totals.
    let may_fail = matches!(args, Args::Write { .. });
    let sums = match args {
        Args::Write { asked, amount } => ledger::write(&asked, &amount).await?,
        Args::Verify { asked } => ledger::verify(&asked).await?,
        Args::Audit { ledger, keys } => ledger::audit(&ledger, &keys)?,
    };
    writeln!(std::io::stdout(), "{sums}")?;
    Ok(if may_fail || sums.failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
