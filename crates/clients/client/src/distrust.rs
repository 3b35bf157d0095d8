//! The subcommand `distrust`, a client of the route `/distrust`. It shows, sets or withdraws the
//! cutoff: the time before which action results count as cache misses.

use http::Method;

use crate::server::ServerArgs;

/// The command line of `distrust`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// now, a time like 2026-03-01T14:30:00Z, or none to withdraw the cutoff. The node's URL may
    /// stand before it instead of --server [default: print the cutoff]
    #[arg(value_name = "BEFORE")]
    first: Option<String>,
    #[arg(hide = true)]
    second: Option<String>,
    /// Only the results that this identity, or the token with this name or id, uploaded or had
    /// executed; a final * matches the rest of a name
    #[arg(long, value_name = "NAME", conflicts_with_all = ["scope", "node"])]
    identity: Option<String>,
    /// Only those of this scope, also the ones that it has shared
    #[arg(long, value_name = "NAME", conflicts_with = "node")]
    scope: Option<String>,
    /// Only those that this node ran or accepted
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
}

/// Sends the request and returns the node's answer.
///
/// # Errors
/// If the node cannot be reached or refuses.
pub(crate) async fn run(
    Args { first, second, identity, scope, node, server }: Args,
) -> anyhow::Result<String> {
    // The arguments are `[URL] [BEFORE]`, so a single one can be either.
    let (url, before) = match (first, second) {
        (Some(only), None) if server.is_given() || is_cutoff(&only) => (None, Some(only)),
        both => both,
    };
    let connection = server.or_positional(url)?.or_administered()?.connect().await?;
    let writer =
        serde_urlencoded::to_string([("identity", identity), ("scope", scope), ("node", node)])?;
    let path = if writer.is_empty() {
        "/distrust".to_owned()
    } else {
        format!("/distrust/writer?{writer}")
    };
    match before {
        None => connection.text(Method::GET, &path).await,
        Some(time) if time.eq_ignore_ascii_case("none") => {
            connection.text(Method::DELETE, &path).await
        }
        Some(time) => connection.send(Method::PUT, &path, time).await,
    }
}

/// Distinguishes a cutoff from the address of a node. `@` begins a time in Unix seconds.
fn is_cutoff(word: &str) -> bool {
    let starts_with_year = word
        .split_once('-')
        .is_some_and(|(year, _)| year.len() == 4 && year.parse::<u16>().is_ok());
    starts_with_year
        || word.starts_with('@')
        || word.eq_ignore_ascii_case("now")
        || word.eq_ignore_ascii_case("none")
}
