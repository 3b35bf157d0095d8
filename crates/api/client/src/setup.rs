//! The subcommand `setup`, which prints the configuration that connects a build tool to the
//! cluster, from the route `/setup/TOOL`. With `--image`, it configures a Bazel workspace for
//! remote execution instead.

mod bazel;
mod conflicts;
mod files;
mod generate;
mod modules;
mod probe;
#[cfg(test)]
mod tests;

use bbb_digest::InstanceName;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{retry::RetryPolicy, server::ServerArgs};

/// The command line of `setup`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// bazel, ccache, sccache, gradle, turborepo, nx, go, or files for any CI job
    tool: String,
    /// The instance name
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    instance: InstanceName,
    #[command(flatten)]
    bazel: bazel::ImageArgs,
    #[command(flatten)]
    server: ServerArgs,
}

/// Returns the lines, with the address by which this client has reached the node.
///
/// # Errors
/// If the node cannot be reached, or does not know the tool, or the workspace cannot be set up.
pub(crate) async fn run(Args { tool, instance, bazel, server }: Args) -> anyhow::Result<String> {
    if let Some(image) = &bazel.image {
        anyhow::ensure!(
            tool.trim().eq_ignore_ascii_case("bazel"),
            "--image is only for `setup bazel`"
        );
        return bazel::run(image, &bazel, &instance, &server).await;
    }
    let (_, origin) = server.host_and_origin()?;
    let query =
        serde_urlencoded::to_string([("origin", &*origin), ("instance", instance.as_str())])?;
    let path = format!("/setup/{}?{query}", utf8_percent_encode(&tool, NON_ALPHANUMERIC));
    server.connect_anonymously(RetryPolicy::DEFAULT)?.get_text(&path).await
}
