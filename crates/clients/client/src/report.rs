//! The subcommand `report`, which prints a build's summary as Markdown. It polls the route
//! `/i/ID.md`.

use std::time::Duration;

use http::StatusCode;
use tokio::time::{Instant, sleep};

use crate::{
    connection::Connection,
    latest_build::{self, FoundBuild},
    run::record::LocalCall,
    server::ServerArgs,
};

/// The time between two requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the report of a call that has failed here waits for the cluster's part.
const OWN_FAILURE_WAIT: Duration = Duration::from_secs(10);

/// It is a part of the report, because a job's summary does not show stderr.
const OTHER_JOB_NOTE: &str =
    "**No call of yours was found in this job. The verdict below is of another job or identity.**";

/// The command line of `report`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// The invocation id of the build, or its URL in the web UI [default: this job's latest call of
    /// run, or else the latest build of this checkout's branch and commit]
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
    let FoundBuild { id, call, is_of_other_job } =
        find_build(&connection, build.as_deref()).await?;
    let fetch = async |wait| {
        let report = poll(&connection, &id, ".md", wait).await?;
        anyhow::Ok(report.unwrap_or_else(|so_far| so_far))
    };
    match call {
        Some(call) if !call.is_accepted => Ok(with_local_verdict(&call, "")),
        Some(call) if !call.failure.is_empty() => {
            let report = fetch(wait.min(OWN_FAILURE_WAIT)).await.unwrap_or_default();
            Ok(with_local_verdict(&call, &report))
        }
        Some(call) => Ok(with_local_verdict(&call, &fetch(wait).await?)),
        None if is_of_other_job => Ok(format!("{OTHER_JOB_NOTE}\n\n{}", fetch(wait).await?)),
        None => fetch(wait).await,
    }
}

/// The cluster's `report` of a call, which may be empty, with the verdict that `run` has given
/// here. They differ if `run` has failed or was interrupted before or after its command.
fn with_local_verdict(call: &LocalCall, report: &str) -> String {
    let (heading, rest) = report.split_once("\n\n").unwrap_or((report, ""));
    let own_title = code_span(&format!("run -- {}", call.program));
    let (verdict, title) = heading.split_once(": ").unwrap_or(("", &own_title));
    let (verdict, why) = match call.exit_code {
        Some(code) if !call.failure.is_empty() => {
            ("Failed", format!("`run` exited with {code}: {}", code_span(&call.failure)))
        }
        Some(code @ 1..) if !["## Failed", "## Cancelled"].contains(&verdict) => {
            ("Failed", format!("`run` exited with {code}."))
        }
        _ if report.is_empty() => {
            ("Not started", "`run` was stopped, or is still sending the files.".to_owned())
        }
        _ => return report.to_owned(),
    };
    format!("## {verdict}: {title}\n\n{why}\n\n{rest}")
}

/// Markdown in which `text` forms no link and no markup.
fn code_span(text: &str) -> String {
    format!("`{}`", text.replace(char::is_control, " ").replace('`', "'"))
}

/// The build that the user has typed, or without that the checkout's latest.
pub(crate) async fn find_build(
    connection: &Connection,
    typed: Option<&str>,
) -> anyhow::Result<FoundBuild> {
    let Some(typed) = typed else { return latest_build::find(connection).await };
    anyhow::ensure!(
        !typed.starts_with(['/', ':', '@']) || typed.starts_with("/i"),
        "{typed} is no build's id or link; the subcommand log takes a target"
    );
    anyhow::ensure!(
        !typed.starts_with("grpc://") && !typed.starts_with("grpcs://"),
        "{typed} is no build's id or link; name a server with --server"
    );
    let id = bbb_rows::build_id_in(typed);
    anyhow::ensure!(!id.is_empty(), "the id of the build is empty");
    Ok(FoundBuild { id: id.to_owned(), ..FoundBuild::default() })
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
