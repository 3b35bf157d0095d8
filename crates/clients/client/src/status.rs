//! The subcommand `status`, which prints a cluster's health and load from a node's route `/status`
//! or `/status.json`.

use anyhow::Context as _;
use http::Method;
use serde_json::Value;

use crate::{print, server::ServerArgs};

/// The command line of `status`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Exit with 1 if any node has a finding, or this one is stopping
    #[arg(long)]
    check: bool,
    /// Instead, have the node post a test message to its --webhook
    #[arg(long = "test_webhook", conflicts_with_all = ["json", "check"])]
    test_webhook: bool,
    #[command(flatten)]
    server: ServerArgs,
}

/// Prints the node's status.
///
/// # Errors
/// If the node cannot be reached or refuses, or `--check` is given and the cluster is not ok.
pub(crate) async fn run(Args { json, check, test_webhook, server }: Args) -> anyhow::Result<()> {
    let connection = server.or_administered()?.or_inferred(None)?.connect().await?;
    if test_webhook {
        print(&connection.text(Method::PUT, "/webhook/test").await?);
        return Ok(());
    }
    let text = connection.text(Method::GET, if json { "/status.json" } else { "/status" }).await?;
    let fails_check = if !check {
        false
    } else if json {
        !is_ok(&text)?
    } else {
        // The text for people is not parsed. Nodes of every release serve `/cluster` as JSON.
        !is_ok(&connection.text(Method::GET, "/cluster").await?)?
    };
    print(&text);
    anyhow::ensure!(!fails_check, "the cluster is not ok; see its health above");
    Ok(())
}

/// Reads the keys that `/status.json` and `/cluster` have in common.
fn is_ok(page: &str) -> anyhow::Result<bool> {
    let page: Value = serde_json::from_str(page).context("the server's answer is not JSON")?;
    Ok(page["node"]["health"] == "ok" && page["findings"].as_array().is_none_or(Vec::is_empty))
}
