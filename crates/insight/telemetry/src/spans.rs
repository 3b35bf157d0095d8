//! Turns the row of an action into spans, in the JSON encoding of OTLP.
//!
//! The trace id is the invocation id, so one build is one trace, whichever nodes accepted its
//! actions. Each action is a span with a child for each phase. The phases are laid end to end on
//! the accepting node's clock, so that a worker's clock cannot move them outside their parent.

use bbb_rows::{ActionRow, Outcome};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::{Client, outcome_label};

const SPAN_KIND_INTERNAL: u8 = 1;
const SPAN_KIND_SERVER: u8 = 2;
const STATUS_CODE_ERROR: u8 = 2;

/// An action and its five phases.
pub(crate) const MAX_SPANS_PER_ACTION: u64 = 6;

/// The body of an export request.
pub(crate) fn request(node: &str, actions: &[(ActionRow, Client)]) -> Value {
    let spans: Vec<_> = actions.iter().flat_map(|(row, client)| spans(row, client)).collect();
    let resource = attributes([
        ("service.name", "buildbuildbuild"),
        ("service.version", env!("CARGO_PKG_VERSION")),
        ("service.instance.id", node),
    ]);
    json!({ "resourceSpans": [{
        "resource": { "attributes": resource },
        "scopeSpans": [{ "scope": { "name": "buildbuildbuild" }, "spans": spans }],
    }]})
}

fn spans(row: &ActionRow, client: &Client) -> Vec<Value> {
    let trace = client.trace_parent.map_or_else(|| trace_id(row), |parent| parent.trace);
    let span = |name: &str, parent: Option<u64>, offset_us: u64, duration_us: u64| {
        let nanos = |us: u64| (i128::from(row.started().0) + i128::from(us)) * 1000;
        let (_, id) = Uuid::new_v4().as_u64_pair();
        let span = json!({
            "traceId": format!("{trace:032x}"),
            "spanId": format!("{id:016x}"),
            "parentSpanId": parent.map(|id| format!("{id:016x}")).unwrap_or_default(),
            "name": name,
            "kind": SPAN_KIND_INTERNAL,
            "startTimeUnixNano": nanos(offset_us).to_string(),
            "endTimeUnixNano": nanos(offset_us + duration_us).to_string(),
        });
        (id, span)
    };
    let name = if row.mnemonic.is_empty() { "action" } else { &row.mnemonic };
    let (id, mut action) =
        span(name, client.trace_parent.map(|parent| parent.span), 0, row.total_us);
    action["kind"] = SPAN_KIND_SERVER.into();
    action["attributes"] = action_attributes(row, client);
    if row.failed() {
        action["status"] = json!({ "code": STATUS_CODE_ERROR, "message": outcome_label(row) });
    }
    let mut spans = vec![action];
    if row.outcome == Outcome::Executed {
        let mut offset_us = 0;
        for (name, component, duration_us) in [
            ("queue", "scheduler", row.queue_us),
            ("fetch inputs", "worker", row.fetch_us),
            ("run", "worker", row.exec_us),
            ("upload outputs", "worker", row.upload_us),
            // The last phase takes all the time that is left.
            ("store and return result", "store", u64::MAX),
        ] {
            let duration_us = duration_us.min(row.total_us - offset_us);
            let (_, mut phase) = span(name, Some(id), offset_us, duration_us);
            phase["attributes"] = attributes([("bbb.component", component)]);
            spans.push(phase);
            offset_us += duration_us;
        }
    }
    spans
}

/// The `cicd` and `client` keys follow OpenTelemetry's semantic conventions.
fn action_attributes(row: &ActionRow, client: &Client) -> Value {
    let address = client.address.map(|address| address.to_canonical().to_string());
    let exit_code = row.exit_code.map(|code| code.to_string());
    attributes([
        ("cicd.pipeline.run.id", &row.invocation),
        ("cicd.pipeline.task.name", if row.target.is_empty() { &row.output } else { &row.target }),
        ("cicd.pipeline.task.run.id", &row.action),
        ("cicd.worker.name", &row.worker),
        ("client.address", address.as_deref().unwrap_or_default()),
        ("bbb.tool", &row.tool),
        ("bbb.instance_name", &row.instance),
        ("bbb.pool", &row.pool),
        ("bbb.outcome", outcome_label(row)),
        ("bbb.exit_code", exit_code.as_deref().unwrap_or_default()),
    ])
}

/// The invocation id if it is a UUID, or else a hash of it.
fn trace_id(row: &ActionRow) -> u128 {
    let id = Uuid::try_parse(&row.invocation).ok().filter(|id| !id.is_nil());
    id.map_or_else(
        || {
            let mut bytes = [0; 16];
            blake3::Hasher::new().update(row.invocation.as_bytes()).finalize_xof().fill(&mut bytes);
            u128::from_be_bytes(bytes)
        },
        |id| id.as_u128(),
    )
}

/// Leaves out empty values.
fn attributes<const N: usize>(pairs: [(&str, &str); N]) -> Value {
    let pairs = pairs.into_iter().filter(|(_, value)| !value.is_empty());
    pairs.map(|(key, value)| json!({ "key": key, "value": { "stringValue": value } })).collect()
}

#[cfg(test)]
mod tests {
    use bbb_rows::Timestamp;

    use super::*;
    use crate::TraceParent;

    fn row() -> ActionRow {
        ActionRow {
            ts: Timestamp(1_100),
            invocation: "9b1c6b1e-8a5e-4a3c-8f7e-000000000001".to_owned(),
            outcome: Outcome::Executed,
            exit_code: Some(1),
            total_us: 100,
            queue_us: 10,
            fetch_us: 20,
            exec_us: 30,
            upload_us: 35,
            ..ActionRow::default()
        }
    }

    /// The start and end of each span, in microseconds from the start of `row()`, which is at
    /// 1,000.
    fn times(spans: &[Value]) -> Vec<[u64; 2]> {
        let us = |time: &Value| time.as_str().unwrap().parse::<u64>().unwrap() / 1000 - 1000;
        spans.iter().map(|it| [us(&it["startTimeUnixNano"]), us(&it["endTimeUnixNano"])]).collect()
    }

    #[test]
    fn phases_fill_their_action_in_the_trace_of_the_invocation() {
        let spans = spans(&row(), &Client::default());
        assert_eq!(times(&spans), [[0, 100], [0, 10], [10, 30], [30, 60], [60, 95], [95, 100]]);
        assert!(spans.iter().all(|span| span["traceId"] == "9b1c6b1e8a5e4a3c8f7e000000000001"));
        assert!(spans[1..].iter().all(|span| span["parentSpanId"] == spans[0]["spanId"]));
        assert_eq!(spans[0]["status"]["message"], "failed");
    }

    #[test]
    fn a_worker_with_a_fast_clock_cannot_stretch_the_action() {
        let spans = spans(&ActionRow { exec_us: 5_000, ..row() }, &Client::default());
        assert_eq!(times(&spans)[3..], [[30, 100], [100, 100], [100, 100]]);
    }

    #[test]
    fn a_trace_parent_takes_precedence_over_the_invocation() {
        let trace_parent = Some(TraceParent { trace: 7, span: 9 });
        let spans = spans(&row(), &Client { trace_parent, ..Client::default() });
        assert_eq!(spans[5]["traceId"], format!("{:032x}", 7));
        assert_eq!(spans[0]["parentSpanId"], format!("{:016x}", 9));
    }
}
