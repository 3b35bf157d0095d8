//! The subcommand `status`, which prints a node's page `/status`.

use axum::http::Method;

use crate::inspect::connection::ServerArgs;

/// The arguments of the subcommand.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    #[command(flatten)]
    server: ServerArgs,
}

/// Returns the text to print.
///
/// # Errors
/// If the node cannot be reached or refuses.
pub async fn run(args: Args) -> anyhow::Result<String> {
    args.server.connect().await?.text(Method::GET, "/status").await
}
