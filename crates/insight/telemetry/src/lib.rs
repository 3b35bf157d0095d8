//! Reports each action to an operator's own monitoring: a log line, Prometheus metrics and, if
//! configured, an OpenTelemetry trace. It stores nothing; `bbb-tracker` calls it.
//!
//! All three are made from the action's [`ActionRow`], so they agree with each other and with the
//! web UI. The node that accepted the request reports it. A report never waits for the network.

mod client;
mod metrics;
mod otlp;
mod response;
mod spans;

use std::time::Duration;

use bbb_rows::{ActionRow, CANCELLED, Outcome};
pub use client::{Client, Connection, HAS_SECRETS_HEADER, OpenConnection, TraceParent};
pub use metrics::ActionMetrics;
pub use otlp::{TraceExporter, TraceSettings};

// The gRPC codes in `ActionRow::status`.
const OK: u64 = 0;
const DEADLINE_EXCEEDED: u64 = 4;

/// The receiver of finished requests. The default exports no traces.
#[derive(Debug, Default)]
pub struct Telemetry {
    /// The counters of all reports.
    pub metrics: ActionMetrics,
    /// Where traces go.
    pub traces: Option<TraceExporter>,
}

impl Telemetry {
    /// Reports a cache lookup, an uploaded result or an execution.
    pub fn report(&self, row: &ActionRow, client: &Client) {
        self.metrics.count(row, client);
        log(row, client);
        if let Some(traces) = self.traces.as_ref().filter(|_| row.outcome.ran()) {
            traces.add(row, client);
        }
    }
}

/// How a request ended, as one word for labels and log lines.
fn outcome_label(row: &ActionRow) -> &'static str {
    match (row.outcome, row.status, row.exit_code) {
        (Outcome::Miss, ..) => "miss",
        (Outcome::Hit, ..) => "hit",
        (Outcome::Uploaded, ..) => "uploaded",
        (Outcome::Merged, ..) => "merged",
        (_, OK, Some(0)) => "succeeded",
        (_, OK, Some(_)) => "failed",
        // The node stopped before the action ended; its client may have resumed it elsewhere.
        (_, OK, None) => "unknown",
        (_, CANCELLED, _) => "cancelled",
        (_, DEADLINE_EXCEEDED, _) => "timed_out",
        _ => "error",
    }
}

/// Lookups are logged at the level debug: a cached build makes thousands of them in a second.
fn log(row: &ActionRow, client: &Client) {
    if !row.outcome.ran() {
        tracing::debug!(
            %client,
            invocation = row.invocation,
            target = row.target,
            action = row.action,
            outcome = outcome_label(row),
            "Action looked up"
        );
        return;
    }
    let ms = |us| Duration::from_micros(us).as_millis() as u64;
    let name = if row.target.is_empty() { &row.output } else { &row.target };
    tracing::info!(
        %client,
        tool = row.tool,
        invocation = row.invocation,
        target = name,
        mnemonic = row.mnemonic,
        action = row.action,
        outcome = outcome_label(row),
        exit_code = row.exit_code,
        worker = row.worker,
        queue_ms = ms(row.queue_us),
        fetch_ms = ms(row.fetch_us),
        run_ms = ms(row.exec_us),
        upload_ms = ms(row.upload_us),
        "Action ended"
    );
}
