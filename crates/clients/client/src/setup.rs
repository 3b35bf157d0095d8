//! The subcommand `setup`, which prints the configuration that connects a build tool to the
//! cluster, from the route `/setup/TOOL`. For Buck2, and for Bazel with `--image`, it configures a
//! project for remote execution instead.

mod args;
mod bazel;
mod buck2;
mod buckconfig;
mod conflicts;
pub(crate) mod files;
mod generate;
mod modules;
mod probe;
pub(crate) mod starlark;
#[cfg(test)]
mod tests;

use bbb_digest::InstanceName;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{retry::RetryPolicy, server::ServerArgs};

/// The command line of `setup`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// bazel, buck2, ccache, sccache, gradle, turborepo, nx, go, or files for any CI job
    tool: String,
    /// The instance name
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    instance: InstanceName,
    #[command(flatten)]
    remote: args::RemoteArgs,
    #[command(flatten)]
    server: ServerArgs,
}

/// Returns the lines, with the address by which this client has reached the node.
///
/// # Errors
/// If the node cannot be reached, or does not know the tool, or the workspace cannot be set up.
pub(crate) async fn run(Args { tool, instance, remote, server }: Args) -> anyhow::Result<String> {
    match (&*tool.trim().to_ascii_lowercase(), &remote.image) {
        ("bazel", Some(image)) => return bazel::run(image, &remote, &instance, &server).await,
        ("buck2", _) => return buck2::run(&remote, &instance, &server).await,
        _ => anyhow::ensure!(
            !remote.is_given(),
            "these flags are only for `setup bazel --image=IMAGE` and `setup buck2`"
        ),
    }
    let (_, origin) = server.host_and_origin()?;
    let query =
        serde_urlencoded::to_string([("origin", &*origin), ("instance", instance.as_str())])?;
    let path = format!("/setup/{}?{query}", utf8_percent_encode(&tool, NON_ALPHANUMERIC));
    server.connect_anonymously(RetryPolicy::DEFAULT)?.get_text(&path).await
}
