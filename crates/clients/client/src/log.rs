//! The subcommand `log`. With a target, it prints the whole log of that test or action from the
//! route `/i/ID/log/target`. With the name of a log, such as a running action's stdout, it follows
//! that like `tail -f`, and resumes at the current offset if the node fails.

use std::{io::Write, time::Duration};

use anyhow::Context as _;

use crate::{
    latest_build::FoundBuild, report, retry::RetryPolicy, server::ServerArgs,
    stream_reader::StreamReader, warn,
};

/// How long the events and rows of a build that has just ended are awaited.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// The command line of `log`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// The id or URL of a build, which may be left out for the one that report shows. Or
    /// the name of a log, as in an operation's metadata, before which the node's URL may stand
    #[arg(value_name = "BUILD|NAME")]
    first: String,
    /// A label, like //app:test
    #[arg(value_name = "TARGET")]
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
    // The arguments are `[BUILD] TARGET` or `[URL] NAME`.
    let (url, name) = match second {
        Some(name) => (Some(first), name),
        None => (None, first),
    };
    if is_label(&name) {
        let text = of_target(server, url.as_deref(), name.trim()).await?;
        return out.write_all(text.as_bytes()).context("cannot print the log");
    }
    anyhow::ensure!(
        name.contains('/'),
        "{name:?} is neither a label like //app:test nor a log's name"
    );
    let server = server.or_positional(url)?.or_inferred(None)?;
    let connection = server.connect_with(RetryPolicy::LOG_FOLLOWING).await?;
    let mut reader = StreamReader::new(connection, name.clone());
    while let Some(piece) = reader.next().await.with_context(|| name.clone())? {
        out.write_all(&piece).and_then(|()| out.flush()).context("cannot print the log")?;
    }
    Ok(())
}

async fn of_target(server: ServerArgs, build: Option<&str>, label: &str) -> anyhow::Result<String> {
    let connection = server.or_inferred(build)?.connect().await?;
    let FoundBuild { id, call, is_of_other_job } = report::find_build(&connection, build).await?;
    if is_of_other_job {
        warn("found no call of yours in this job, so the log is of another job or identity");
    }
    anyhow::ensure!(
        call.is_none_or(|call| call.is_accepted),
        "that call has not started, so it has no log; report says why"
    );
    let page = format!("/log/target?{}", serde_urlencoded::to_string([("label", label)])?);
    report::poll(&connection, &id, &page, MAX_WAIT).await?.map_err(anyhow::Error::msg)
}

/// The name of a log has no empty part, and a colon only in its instance name.
fn is_label(word: &str) -> bool {
    word.contains("//") || word.rsplit('/').next().is_some_and(|name| name.contains(':'))
}
