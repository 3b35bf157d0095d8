//! The subcommand `forget`, a client of the route `PUT /forget`, which deletes recorded data.

use http::Method;

use crate::{retry::RetryPolicy, server::ServerArgs};

/// The command line of `forget`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// Delete the rows and events of the invocation with this id
    #[arg(long, value_name = "ID", required_unless_present = "user", conflicts_with = "user")]
    build: Option<String>,
    /// Remove this name, as Bazel reports it, from the rows, and delete the events of the user's
    /// builds. Verified identities stay
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
}

/// Sends the request and returns the node's answer.
///
/// # Errors
/// If the node cannot be reached or refuses.
pub(crate) async fn run(Args { build, user, server }: Args) -> anyhow::Result<String> {
    let query = serde_urlencoded::to_string([("build", build), ("user", user)])?;
    server
        .or_administered()?
        .connect_with(RetryPolicy::LONG)
        .await?
        .text(Method::PUT, &format!("/forget?{query}"))
        .await
}
