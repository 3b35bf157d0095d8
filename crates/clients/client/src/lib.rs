//! The client commands: subcommands that call a running node and need nothing else of it. External
//! workers use its transfers of blobs too.
//!
//! The binaries `bbb` and `buildbuildbuild` both offer [`ClientCommand`]. The crate compiles for
//! macOS too, so it must not depend on the node, the sandbox, the disk store, the web UI or a
//! system call that only Linux has.

mod address;
mod bazel_lines;
mod bazelrc;
mod blobs;
mod cache;
mod ci_job;
mod completions;
mod connection;
mod credential_helper;
mod destination;
mod dialer;
mod digest;
mod distrust;
mod file_tree;
mod forget;
mod gocacheprog;
mod hedge;
mod image;
mod invitation;
mod kernel;
mod latest_build;
mod log;
mod login;
mod progress;
mod remote_cas;
mod remote_command;
mod replay;
mod report;
mod retry;
mod run;
mod server;
mod setup;
mod status;
mod stored_credentials;
mod stream_reader;
mod tls;
mod token;
mod variables;
mod whoami;
mod why;
mod worker_server;
mod workspace;

use std::io::{self, Write as _};

pub use bazel_lines::BazelLines;
pub use bazelrc::{BazelOptions, read_bazelrc};
pub use completions::CompletionsArgs;
pub use connection::{Connection, RenewedCredential};
pub use invitation::Invitation;
pub use kernel::{boot_id, sysctl};
pub use remote_cas::{LocalBlob, RemoteCas};
pub use replay::{ImageCommand, ImageRunner};
pub use retry::is_denied;
pub use run::{any_git_listing, record::record_usage_error};
pub use server::{CLUSTER_FOLDER, DEFAULT_PORT, ServerArgs};
pub use tls::{TlsArgs, pem};
pub use variables::{flag_of_variable, flags_from_variables};
pub use whoami::PATH as WHOAMI_PATH;
pub use worker_server::{TransportFailure, WorkerServer};

/// The release, with its commit if the sources name one: `1.2.3+0123abcd`.
pub const VERSION: &str = env!("VERSION_WITH_COMMIT");

/// A client command with its arguments.
// `display_order` leaves gaps, where the help of `buildbuildbuild` lists subcommands of its own.
#[derive(Clone, Debug, PartialEq, Eq, clap::Subcommand)]
#[command(rename_all = "snake_case")]
pub enum ClientCommand {
    /// Show a cluster's health, its work, what slows it down, its users and its hit rate
    #[command(display_order = 100)]
    Status(status::Args),
    /// Run a command on the cluster, in a warm copy of this git checkout
    #[command(display_order = 190)]
    Run(Box<run::Args>),
    /// Print the whole output of a call of run, a test or an action, or follow a log while it grows
    #[command(display_order = 200)]
    Log(log::Args),
    /// Explain why actions were not served from the cache
    #[command(display_order = 210)]
    Why(Box<why::Args>),
    /// Print a build's verdict, failures and next steps as Markdown, for a CI job's summary
    #[command(display_order = 220)]
    Report(report::Args),
    /// Run an action on this machine, with its inputs, and in its image if it has one
    #[command(display_order = 230)]
    Replay(Box<replay::Args>),
    /// Pin the tag of a container image to its digest, or warm an image on all workers
    #[command(display_order = 240)]
    Image(image::Args),
    /// Print the lines that connect a build tool to a cluster's cache, or set up a project of Bazel
    /// or Buck2 for remote execution
    #[command(display_order = 260)]
    Setup(Box<setup::Args>),
    /// Save or restore the folders of a CI job, or import the cache of bazel-remote
    #[command(display_order = 270)]
    Cache(cache::Args),
    /// Answer Go, which runs this when GOCACHEPROG names it
    #[command(display_order = 280)]
    Gocacheprog(gocacheprog::Args),
    /// Make a running cluster treat action results written before a time, or those of one writer,
    /// as cache misses
    #[command(display_order = 300)]
    Distrust(distrust::Args),
    /// Remove a build or a user's name from all recorded data
    #[command(display_order = 310)]
    Forget(forget::Args),
    /// Make, list or revoke the tokens of a cluster
    #[command(display_order = 320)]
    Token(token::Args),
    /// Explain what a credential may do, and by which rule
    #[command(display_order = 330)]
    Whoami(whoami::Args),
    /// Accept an invitation or sign in to a cluster, for these commands and for Bazel
    #[command(display_order = 340)]
    Login(login::Args),
    /// End that sign-in
    #[command(display_order = 350)]
    Logout(login::LogoutArgs),
    /// Answer Bazel, which runs this when its --credential_helper names this program
    #[command(display_order = 360)]
    Get,
}

impl ClientCommand {
    /// Runs the command and prints its output. `replay` may replace this process with the action's
    /// command.
    ///
    /// # Errors
    /// If the node cannot be reached or refuses, or `status --check` finds a problem.
    pub async fn run(self, image_runner: Option<ImageRunner>) -> anyhow::Result<()> {
        match self {
            Self::Status(args) => status::run(args).await?,
            Self::Log(args) => log::run(args, &mut io::stdout()).await?,
            Self::Run(args) => run::run(*args).await,
            Self::Why(args) => print(&why::run(*args).await?),
            Self::Report(args) => print(&report::run(args).await?),
            Self::Replay(args) => replay::run(*args, image_runner).await?,
            Self::Image(args) => image::run(args).await?,
            Self::Setup(args) => print(&setup::run(*args).await?),
            Self::Cache(args) => print(&cache::run(args).await?),
            Self::Gocacheprog(args) => gocacheprog::run(args).await?,
            Self::Distrust(args) => print(&distrust::run(args).await?),
            Self::Forget(args) => print(&forget::run(args).await?),
            Self::Token(args) => print(&token::run(args).await?),
            Self::Whoami(args) => print(&whoami::run(args).await?),
            Self::Login(args) => print(&login::run(args).await?),
            Self::Logout(args) => print(&login::log_out(args).await?),
            Self::Get => print(&credential_helper::run().await?),
        }
        Ok(())
    }
}

/// Writes to stdout. A reader that closes the pipe early is not an error.
pub fn print(text: &str) {
    let _closed = io::stdout().write_all(text.as_bytes());
}

/// The time since a file was last modified.
fn age(path: &std::path::Path) -> Option<std::time::Duration> {
    path.metadata().ok()?.modified().ok()?.elapsed().ok()
}

/// Writes a line to stderr, for a problem that must not fail a build.
fn warn(text: &str) {
    let _closed = writeln!(io::stderr(), "buildbuildbuild: {text}");
}
