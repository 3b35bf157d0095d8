//! The binary `bbb`: the client commands of `buildbuildbuild`, without the node.

use std::{
    io::{self, Write as _},
    process::ExitCode,
};

use anyhow::Context as _;
use bbb_client::ClientCommand;
use clap::Parser;
use tokio::runtime::Runtime;

/// The command line of `bbb`.
#[derive(Parser)]
#[command(
    name = "bbb",
    version,
    about,
    disable_help_subcommand = true,
    term_width = 80,
    next_line_help = true
)]
struct CommandLine {
    #[command(subcommand)]
    command: ClientCommand,
}

fn main() -> ExitCode {
    match run(CommandLine::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // `{:#}` puts the whole chain of causes into one line.
            let _ = writeln!(io::stderr(), "bbb: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: ClientCommand) -> anyhow::Result<()> {
    let runtime = Runtime::new().context("cannot start the runtime")?;
    let result = runtime.block_on(command.run(None));
    // Do not wait for a name lookup that outlasted the timeout of its connection.
    runtime.shutdown_background();
    result
}
