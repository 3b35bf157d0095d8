//! The subcommand `log`. It prints the whole output of a call, or of one of a build's tests or
//! actions, from the route `/i/ID/log/target`. With the name of a log, such as a running action's
//! stdout, it follows that like `tail -f`, and resumes at the current offset if the node fails.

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
    first: Option<String>,
    /// A label, like //app:test [default: the output of the call of run itself]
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
    // The arguments are `[BUILD] [TARGET]` or `[URL] NAME`.
    let (url, name) = match (first, second) {
        (Some(word), None) if !is_build(&word) => (None, Some(word)),
        both => both,
    };
    let name = match name {
        Some(name) if !is_label(&name) => name,
        label => {
            let text = of_build(server, url.as_deref(), label.as_deref().map(str::trim)).await?;
            return out.write_all(text.as_bytes()).context("cannot print the log");
        }
    };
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

async fn of_build(
    server: ServerArgs,
    build: Option<&str>,
    label: Option<&str>,
) -> anyhow::Result<String> {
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

/// Whether it is a link, or an id. Every label has a colon or a slash, and so has a log's name.
fn is_build(word: &str) -> bool {
    word.contains("://") || word.starts_with("/i/") || !word.contains(['/', ':'])
}

/// The name of a log has no empty part, and a colon only in its instance name.
fn is_label(word: &str) -> bool {
    word.contains("//") || word.rsplit('/').next().is_some_and(|name| name.contains(':'))
}
