//! The audit log: records administrative changes, sign-ins and denied requests as rows of the table
//! `audit`.

use std::{convert::Infallible, fmt, net::IpAddr, sync::Arc, time::Duration};

use bbb_row_archive::RowWriter;
use bbb_rows::{AuditEvent, AuditRow, Recorder, Timestamp};
use bbb_sync::Throttle;
use quick_cache::sync::Cache;
use tokio::time::timeout;

use crate::{caller::Caller, rights::Rights};

/// The most clients whose refusals are throttled at one time.
const MAX_THROTTLED_CLIENTS: usize = 4096;
/// A row's detail can contain text from the client, so it is cut to this length.
const MAX_DETAIL_BYTES: usize = 1024;
/// How long a request waits for its row to be stored. The row stays queued afterwards.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// The writer of the table. Clones share their state. The default records nothing.
#[derive(Clone, Default)]
pub struct Audit(Option<Arc<AuditState>>);

struct AuditState {
    node: String,
    recorder: Recorder,
    writer: RowWriter,
    /// A throttle for each identity, address and missing permission.
    refusals: Cache<(String, Option<IpAddr>, Rights), Arc<Throttle>>,
}

impl Audit {
    /// Records for the node with this name, unless `recorder` is off.
    pub fn new(node: &str, recorder: Recorder, writer: RowWriter) -> Self {
        let is_on = recorder.is_on();
        let refusals = Cache::new(MAX_THROTTLED_CLIENTS);
        Self(is_on.then(|| Arc::new(AuditState { node: node.into(), recorder, writer, refusals })))
    }

    /// Records what `caller` has done. This bypasses the recorder, which drops rows under load.
    pub async fn record(&self, caller: &Caller, event: AuditEvent, detail: &str) {
        let Some(state) = &self.0 else { return };
        state.writer.append(vec![state.row(caller, event, detail).into()]).await;
        let _stays_queued = timeout(MAX_WAIT, state.writer.flush()).await;
    }

    /// Records that `caller` was refused for lack of `needed`, at most once a minute for the same
    /// client and right.
    pub fn record_refusal(&self, caller: &Caller, needed: Rights, instance: &str, reason: &str) {
        let Some(state) = &self.0 else { return };
        let key = (caller.name().to_owned(), caller.address, needed);
        let Ok(throttle) =
            state.refusals.get_or_insert_with(&key, || Ok::<_, Infallible>(Arc::default()));
        // `left_out` counts the refusals that the throttle has suppressed since the last row.
        if let Some(left_out) = throttle.admit() {
            let row = state.row(caller, AuditEvent::Refused, reason);
            state.recorder.record(AuditRow { instance: instance.to_owned(), left_out, ..row });
        }
    }
}

impl AuditState {
    fn row(&self, caller: &Caller, event: AuditEvent, detail: &str) -> AuditRow {
        AuditRow {
            ts: Timestamp::now(),
            node: self.node.clone(),
            event,
            identity: caller.name().to_owned(),
            address: caller.address.map(|it| it.to_canonical().to_string()).unwrap_or_default(),
            detail: detail[..detail.floor_char_boundary(MAX_DETAIL_BYTES)].to_owned(),
            ..AuditRow::default()
        }
    }
}

impl fmt::Debug for Audit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Audit").field("is_on", &self.0.is_some()).finish()
    }
}
