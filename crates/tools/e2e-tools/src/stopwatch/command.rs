//! `stopwatch run`: executes any command once as an action, and reports its status and resource
//! usage.

use std::time::Duration;

use anyhow::Context as _;
use prost::Message as _;
use prost_types::{Struct, value::Kind};
use tokio::time;

use super::client::{ActionSpec, ActionWork, Client, Completion, parse_properties};

/// A command.
#[derive(clap::Args, Clone, Debug)]
pub struct CommandLine {
    /// The server, as grpc://127.0.0.1:1234.
    #[arg(long)]
    pub server: String,
    /// A platform property, as NAME=VALUE.
    #[arg(long = "property")]
    pub properties: Vec<String>,
    /// The action's timeout.
    #[arg(long = "timeout_ms")]
    pub timeout_ms: Option<u64>,
    /// How long the client waits for the result.
    #[arg(long = "patience_s", default_value_t = 60)]
    pub patience_s: u64,
    /// The program, and its arguments.
    #[arg(required = true, last = true)]
    pub words: Vec<String>,
}

/// Runs a command and returns its result as `name=value` pairs, with the server's message last.
///
/// # Errors
/// If the server rejects the action, the wait times out or the connection breaks.
pub async fn run(options: &CommandLine) -> anyhow::Result<String> {
    let spec = ActionSpec {
        work: ActionWork::CommandLine {
            arguments: options.words.clone(),
            timeout_ms: options.timeout_ms,
        },
        properties: parse_properties(&options.properties)?,
    };
    let client = Client::new(&options.server)?;
    let timeout = Duration::from_secs(options.patience_s);
    let ended = time::timeout(timeout, client.execute(&spec, &mut None)).await;
    Ok(summary(&ended.context("timed out")??))
}

fn summary(end: &Completion) -> String {
    let mut summary = vec![format!("status={} exit={}", end.status.code, end.exit_code)];
    let took = end.metadata.virtual_execution_duration.unwrap_or_default();
    summary.push(format!("wall_ms={}", took.seconds * 1000 + i64::from(took.nanos) / 1_000_000));
    for any in &end.metadata.auxiliary_metadata {
        let figures = Struct::decode(&*any.value).unwrap_or_default();
        summary.extend(figures.fields.into_iter().filter_map(|(name, value)| match value.kind {
            Some(Kind::NumberValue(number)) => Some(format!("{name}={number:.0}")),
            _ => None,
        }));
    }
    if !end.stderr.is_empty() {
        summary.push(format!("stderr={:?}", end.stderr));
    }
    summary.push(format!("message={}", end.message));
    if !end.status.message.is_empty() {
        summary.push(format!("error={}", end.status.message));
    }
    summary.join(" ")
}
