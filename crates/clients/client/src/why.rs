//! The subcommand `why`, which explains cache misses. It calls the route `/why`, or compares two
//! actions itself.

use bbb_digest::{Digest, InstanceName};

use crate::{digest, remote_cas::RemoteCas, server::ServerArgs};

/// The command line of `why`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// A target's label, the id or URL of a build, or the digest of an action
    what: String,
    /// Compare the action with this earlier one, whether or not either was recorded
    #[arg(long, value_name = "DIGEST", value_parser = digest::parse)]
    against: Option<Digest>,
    /// The instance name [default: any; with --against, the empty one]
    #[arg(long, value_name = "NAME")]
    instance: Option<InstanceName>,
    #[command(flatten)]
    server: ServerArgs,
}

/// Returns the explanation as text.
///
/// # Errors
/// If the node cannot be reached, or knows no such action.
pub(crate) async fn run(Args { what, against, instance, server }: Args) -> anyhow::Result<String> {
    let connection = server.or_inferred(Some(&what))?.connect().await?;
    if let Some(before) = against {
        let after = digest::parse(&what)
            .map_err(|error| anyhow::anyhow!("--against needs two digests: {what}: {error}"))?;
        let cas = RemoteCas { connection, instance: instance.unwrap_or_default() };
        return Ok(bbb_action_diff::explain_against(&cas, &Default::default(), before, after)
            .await?
            .to_string());
    }
    let query =
        [("q", Some(what.as_str())), ("instance", instance.as_ref().map(InstanceName::as_str))];
    connection.get_text(&format!("/why?{}", serde_urlencoded::to_string(query)?)).await
}
