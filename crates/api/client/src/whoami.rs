//! The subcommand `whoami`, a client of the route `/access/whoami`.

use crate::connection::ServerArgs;

/// The route that explains the credential of a request.
pub(crate) const PATH: &str = "/access/whoami";

/// The command line of `whoami`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    #[command(flatten)]
    server: ServerArgs,
}

/// Returns the node's explanation.
///
/// # Errors
/// If the node cannot be reached, or the credential is not valid.
pub(crate) async fn run(Args { server }: Args) -> anyhow::Result<String> {
    server.connect().await?.get_text(PATH).await
}
