//! The `buildbuildbuild` binary: a node of a remote build cluster, set up by flags alone.

use std::{
    io::{self, IsTerminal as _, Write as _},
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode},
    sync::Mutex,
    time::Duration,
};

use anyhow::Context as _;
use bbb_client::{ServerArgs, WorkerServer, print, record_usage_error};
use bbb_deploy::{deploy, init};
use bbb_flags::{
    CommandLine, Environment, FlagError, Flags, LogFormat, Machine, Settings, Subcommand,
};
use buildbuildbuild::{
    commands::{bench, bucket, doctor, replay},
    node,
    process::{self, log_filter, log_writer::LossyWriter},
};
use tokio::runtime;
use tracing_subscriber::{filter::filter_fn, prelude::*};

/// The command line is wrong; nothing was started.
const USAGE_EXIT_CODE: u8 = 2;

/// How long an idle thread for blocking work stays. Tokio wakes them in turn, so with its default
/// of 10 s a light load keeps all the threads of an earlier burst.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(500);

/// The largest message that most clients send.
const REUSED_BLOCK_BYTES: usize = 4 << 20;

fn main() -> ExitCode {
    // This binary is also the sandbox launcher, which must start before any other thread exists.
    bbb_sandbox::launcher::main_if_launcher();
    bbb_sandbox::use_built_in_resolver();
    tune_allocator();
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // `{:#}` puts the whole chain of causes into one line.
            let _ = writeln!(io::stderr(), "buildbuildbuild: {error:#}");
            ExitCode::from(if error.is::<FlagError>() { USAGE_EXIT_CODE } else { 1 })
        }
    }
}

/// Sets up glibc's allocator, before the first thread starts.
fn tune_allocator() {
    bbb_sandbox::limit_malloc_arenas();
    // Freeing one block of this size raises glibc's dynamic mmap threshold, so the arenas keep such
    // blocks. Otherwise every large call returns its buffers to the kernel, and the next one takes
    // a fault for each page.
    drop(std::hint::black_box(Vec::<u8>::with_capacity(REUSED_BLOCK_BYTES)));
}

fn run() -> anyhow::Result<()> {
    let variables = std::env::vars_os();
    let environment: Environment = variables
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .collect();
    let parsed = bbb_flags::parse_in(std::env::args_os(), &environment);
    match parsed.inspect_err(|_| record_usage_error(USAGE_EXIT_CODE.into()))? {
        CommandLine::Print(text) => print(&text),
        CommandLine::Run(flags) => {
            let missing = &flags.sources.variables;
            if missing.keys().any(|name| std::env::var_os(name).is_none()) {
                return Err(restart_with(missing));
            }
            match flags.subcommand.clone() {
                Some(subcommand) => run_subcommand(subcommand, &flags)?,
                None => run_node(&flags)?,
            }
        }
    }
    Ok(())
}

fn run_node(flags: &Flags) -> anyhow::Result<()> {
    let machine = machine()?;
    let settings = Settings::resolve(flags, &machine)?;
    if flags.print_config {
        print(&bbb_flags::describe(flags, &settings, &machine));
        return Ok(());
    }
    start_log(&settings)?;
    process::conceal_secrets(flags);
    block_on(process::late_address::supervise(flags, settings, node::run))
}

fn run_worker(flags: &Flags, server: ServerArgs) -> anyhow::Result<()> {
    let machine = machine()?;
    let settings = Settings::resolve_for_worker(flags, &machine)?;
    let server =
        WorkerServer::new(server).map_err(|error| FlagError::Other(format!("{error:#}")))?;
    if flags.print_config {
        print(&bbb_flags::describe(flags, &settings, &machine));
        return Ok(());
    }
    start_log(&settings)?;
    process::conceal_secrets(flags);
    block_on(node::run_external(settings, server))
}

fn run_subcommand(subcommand: Subcommand, flags: &Flags) -> anyhow::Result<()> {
    match subcommand {
        Subcommand::Init(args) => print(&init::run(&args, flags, &machine()?)?),
        Subcommand::Deploy(args) => block_on(async { deploy::run(&args, &machine()?).await })?,
        Subcommand::Doctor(args) => {
            block_on(async { doctor::run(&args, flags, &machine()?).await })?;
        }
        Subcommand::Worker(server) => run_worker(flags, *server)?,
        Subcommand::Bucket(args) => {
            let outcome = block_on(async { bucket::run(&args, flags, &machine()?).await })?;
            print(&outcome.text);
            anyhow::ensure!(!outcome.is_damaged, "the bucket is damaged; see the problems above");
        }
        Subcommand::Sockaddr { template } => {
            let text = bbb_sockaddr::evaluate(&template, &machine()?.interfaces);
            print(&(text.map_err(|error| FlagError::Other(format!("sockaddr: {error}")))? + "\n"));
        }
        Subcommand::Completions(args) => print(&args.script(bbb_flags::whole_command())),
        Subcommand::Client(command) => block_on(command.run(Some(replay::in_image)))?,
        Subcommand::Bench(args) => block_on(bench::run(*args))?,
    }
    Ok(())
}

fn machine() -> Result<Machine, FlagError> {
    Machine::of_host().map_err(|error| FlagError::Other(error.to_string()))
}

/// Replaces this process by itself with more variables. Libraries read them from the environment,
/// which safe Rust cannot change. Returns only on failure.
fn restart_with(variables: &Environment) -> anyhow::Error {
    let error = match std::env::current_exe() {
        Ok(program) => {
            Command::new(program).args(std::env::args_os().skip(1)).envs(variables).exec()
        }
        Err(error) => error,
    };
    anyhow::Error::new(error).context("cannot apply the variables of --config")
}

fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut builder = runtime::Builder::new_multi_thread();
    builder.thread_keep_alive(IDLE_THREAD_LIFETIME);
    let runtime = builder.enable_all().build().context("cannot start the runtime")?;
    let done = runtime.block_on(work);
    // Do not wait for tasks that missed their shutdown deadline.
    runtime.shutdown_background();
    done
}

/// Logs go to stderr, separate from the output on stdout.
fn start_log(settings: &Settings) -> anyhow::Result<()> {
    let filter = log_filter::build(&settings.log_filter).context("--loglevel")?;
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Mutex::new(LossyWriter::new(io::stderr())))
        // Internal errors are reported with `eprintln!`, which panics when the log cannot be
        // written.
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal());
    match settings.log_format {
        // The spans name tasks, which mean nothing to an operator.
        LogFormat::Text => log.finish().with(filter_fn(|metadata| metadata.is_event())).init(),
        LogFormat::Json => log.json().init(),
    }
    Ok(())
}
