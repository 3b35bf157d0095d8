//! The subcommand `log`, which follows a growing log, such as a running action's stdout, like
//! `tail -f`.
//!
//! It prints only the log's bytes. If the node fails, it resumes at the current offset.

use std::io::Write;

use anyhow::Context as _;

use crate::{retry::RetryPolicy, server::ServerArgs, stream_reader::StreamReader};

/// The command line of `log`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// The log's name, as in an operation's metadata. The node's URL may stand before it instead of
    /// --server
    #[arg(value_name = "NAME")]
    first: String,
    #[arg(hide = true)]
    second: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
}

/// Prints a log until it ends.
///
/// # Errors
/// If the log is missing or truncated, the node stays unavailable, or writing to `out` fails.
pub(crate) async fn run(
    Args { first, second, server }: Args,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    // The arguments are `[URL] NAME`.
    let (url, name) = match second {
        Some(name) => (Some(first), name),
        None => (None, first),
    };
    let server = server.or_positional(url)?.or_inferred(None)?;
    let connection = server.connect_with(RetryPolicy::LOG_FOLLOWING).await?;
    let mut reader = StreamReader::new(connection, name.clone());
    while let Some(piece) = reader.next().await.with_context(|| name.clone())? {
        out.write_all(&piece).and_then(|()| out.flush()).context("cannot print the log")?;
    }
    Ok(())
}
