//! The `buildbuildbuild` binary: a node of a remote build cluster, set up by flags alone.

use std::{
    io::{self, IsTerminal as _, Write as _},
    process::ExitCode,
    sync::Mutex,
};

use anyhow::Context as _;
use buildbuildbuild::{
    distrust,
    flags::{self, Invocation, LogFormat, Machine, Refusal, Settings, Tool},
    follow, forget,
    inspect::{replay, why},
    log_writer::LossyWriter,
    node,
};
use tokio::runtime;
use tracing_subscriber::EnvFilter;

/// The command line is wrong; nothing was started.
const REFUSED: u8 = 2;

fn main() -> ExitCode {
    // This binary is also the sandbox launcher, which must start before any other thread exists.
    bbb_sandbox::launcher::main_if_launcher();
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // `{:#}` puts the whole chain of causes into one line.
            let _ = writeln!(io::stderr(), "buildbuildbuild: {error:#}");
            ExitCode::from(if error.is::<Refusal>() { REFUSED } else { 1 })
        }
    }
}

fn run() -> anyhow::Result<()> {
    let machine = || Machine::of_host().map_err(|error| Refusal::Other(error.to_string()));
    match flags::parse(std::env::args_os())? {
        Invocation::Print(text) => print(&text),
        Invocation::Tool(Tool::Sockaddr { template }) => {
            let text = bbb_sockaddr::evaluate(&template, &machine()?.interfaces);
            print(&(text.map_err(|error| Refusal::Other(format!("sockaddr: {error}")))? + "\n"));
        }
        Invocation::Tool(Tool::Log { server, name }) => {
            block_on(async { follow::follow(&server, &name, &mut io::stdout()).await })?;
        }
        Invocation::Tool(Tool::Distrust(args)) => {
            block_on(async { distrust::run(args).await.map(|answer| print(&answer)) })?;
        }
        Invocation::Tool(Tool::Why(args)) => {
            block_on(async { why::run(*args).await.map(|answer| print(&answer)) })?;
        }
        Invocation::Tool(Tool::Replay(args)) => block_on(replay::run(*args))?,
        Invocation::Tool(Tool::Forget(args)) => {
            block_on(async { forget::run(args).await.map(|answer| print(&answer)) })?;
        }
        Invocation::Tool(Tool::Bench(args)) => block_on(bbb_bench::run(*args))?,
        Invocation::Node(flags) => {
            let settings = Settings::resolve(&flags, &machine()?)?;
            start_log(&settings)?;
            block_on(node::run(settings))?;
        }
    }
    Ok(())
}

fn print(text: &str) {
    // A reader that closes the pipe early is not an error.
    let _closed = io::stdout().write_all(text.as_bytes());
}

fn block_on(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let mut builder = runtime::Builder::new_multi_thread();
    let runtime = builder.enable_all().build().context("cannot start the runtime")?;
    let done = runtime.block_on(work);
    // Do not wait for tasks that missed their shutdown deadline.
    runtime.shutdown_background();
    done
}

/// Logs go to stderr, separate from the output on stdout.
fn start_log(settings: &Settings) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(&settings.log_filter).context("--loglevel")?;
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Mutex::new(LossyWriter::new(io::stderr())))
        // Internal errors are reported with `eprintln!`, which panics when the log cannot be written.
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal());
    match settings.log_format {
        LogFormat::Text => log.init(),
        LogFormat::Json => log.json().init(),
    }
    Ok(())
}
