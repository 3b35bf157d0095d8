//! The subcommand `report`, which prints a build's summary as Markdown. It polls the route
//! `/i/ID.md`.

use std::time::Duration;

use http::StatusCode;
use tokio::time::{Instant, sleep};

use crate::{connection::Connection, latest_build, server::ServerArgs};

/// The time between two requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The command line of `report`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// The invocation id of the build, or its URL in the web UI [default: the latest build of this
    /// checkout's branch]
    build: Option<String>,
    /// How long to wait for the build's last events and records. After that, what has arrived is
    /// printed
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_wait)]
    wait: Duration,
    #[command(flatten)]
    server: ServerArgs,
}

/// Returns the report as Markdown, whether the build passed or not.
///
/// # Errors
/// If the node cannot be reached or refuses, or does not know the build when `--wait` is over.
pub(crate) async fn run(Args { build, wait, server }: Args) -> anyhow::Result<String> {
    let connection = server.or_inferred(build.as_deref())?.connect().await?;
    let id = build_id(&connection, build.as_deref()).await?;
    Ok(poll(&connection, &id, ".md", wait).await?.unwrap_or_else(|so_far| so_far))
}

/// The id in what the user has typed, or without that the id of the checkout's latest build.
pub(crate) async fn build_id(
    connection: &Connection,
    typed: Option<&str>,
) -> anyhow::Result<String> {
    let Some(typed) = typed else { return latest_build::find(connection).await };
    anyhow::ensure!(
        !typed.starts_with(['/', ':', '@']) || typed.starts_with("/i"),
        "{typed} is no build's id or link; the subcommand log takes a target"
    );
    let id = bbb_rows::build_id_in(typed);
    anyhow::ensure!(!id.is_empty(), "the id of the build is empty");
    Ok(id.to_owned())
}

/// Fetches the page of a build whose path ends in `suffix`, until it is final. If it is not after
/// `wait`, the inner error is its text so far.
pub(crate) async fn poll(
    connection: &Connection,
    id: &str,
    suffix: &str,
    wait: Duration,
) -> anyhow::Result<Result<String, String>> {
    // Form encoding gives `=ID`, with `+` for a space. A path needs the id alone, with `%20`.
    let encoded = serde_urlencoded::to_string([("", id)])?;
    let path = format!("/i/{}{suffix}", encoded[1..].replace('+', "%20"));
    let started = Instant::now();
    let mut partial = None;
    loop {
        let (status, text) = connection.get(&path).await?;
        let failure = match status {
            StatusCode::OK => return Ok(Ok(text)),
            // More events or rows may arrive.
            StatusCode::ACCEPTED => {
                partial = Some(text);
                String::new()
            }
            StatusCode::NOT_FOUND => format!(
                "the node shows no build {id:?}; check that --bes_backend names this cluster, and that this port serves pages"
            ),
            StatusCode::SERVICE_UNAVAILABLE => text,
            StatusCode::GONE => anyhow::bail!("{}", text.trim()),
            _ => anyhow::bail!("{} ({status})", text.trim()),
        };
        if started.elapsed() >= wait {
            return partial.map(Err).ok_or_else(|| anyhow::anyhow!("{}", failure.trim()));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn parse_wait(text: &str) -> Result<Duration, &'static str> {
    bbb_reapi::decimal::duration(text).ok_or("use a duration such as 30s or 2m")
}
