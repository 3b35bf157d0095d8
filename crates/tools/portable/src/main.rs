//! The binary `bbb`: the client commands of `buildbuildbuild` and an external worker, without the
//! node. It compiles for macOS too.

mod worker;

use std::{
    env,
    io::{self, Write as _},
    process::ExitCode,
};

use anyhow::Context as _;
use bbb_client::{
    ClientCommand, CompletionsArgs, VERSION, flags_from_variables, print, record_usage_error,
};
use clap::{Args as _, CommandFactory as _, Parser};
use tokio::runtime::Runtime;

/// The command line of `bbb`.
#[derive(Parser)]
#[command(name = "bbb", version = VERSION, about, disable_help_subcommand = true, term_width = 100)]
enum CommandLine {
    #[command(flatten)]
    Client(Box<ClientCommand>),
    /// Run the actions of a cluster on this machine, as plain processes
    #[command(display_order = 390)]
    Worker(Box<worker::Args>),
    /// Print the script with which a shell completes this program's commands and flags
    #[command(display_order = 400)]
    Completions(CompletionsArgs),
}

fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    bbb_sandbox::use_built_in_resolver();
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // `{:#}` puts the whole chain of causes into one line.
            let _ = writeln!(io::stderr(), "bbb: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> anyhow::Result<()> {
    if env::args_os().nth(1).is_some_and(|word| word == "-h") {
        print(include_str!("short_help.txt"));
        return Ok(());
    }
    let words = env::args_os().chain(worker_flags_from_environment().into_iter().map(Into::into));
    let command = CommandLine::try_parse_from(words).unwrap_or_else(|error| {
        // Clap also returns the help as an error.
        if error.use_stderr() {
            record_usage_error(error.exit_code());
        }
        error.exit()
    });
    let runtime = Runtime::new().context("cannot start the runtime")?;
    let result = match command {
        // `None`: without the Linux sandbox, `replay` has no runner for container images.
        CommandLine::Client(command) => runtime.block_on(command.run(None)),
        CommandLine::Worker(args) => runtime.block_on(worker::run(*args)),
        CommandLine::Completions(args) => {
            print(&args.script(CommandLine::command()));
            Ok(())
        }
    };
    // Do not wait for a name lookup that outlasted the timeout of its connection.
    runtime.shutdown_background();
    result
}

/// For `bbb worker`, turns `BBB_` variables into the flags that the command line lacks.
fn worker_flags_from_environment() -> Vec<String> {
    let words: Vec<_> =
        env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    if words.first().is_none_or(|word| word != "worker") {
        return Vec::new();
    }
    let variables = env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let command = worker::Args::augment_args(clap::Command::new("worker"));
    flags_from_variables(&command, &words, &variables.collect())
}
