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

#[cfg(test)]
mod tests {
    use bbb_row_archive::RowArchive;
    use bbb_rows::AnyRow;
    use futures::StreamExt as _;
    use object_store::{ObjectStore as _, memory::InMemory};

    use super::*;
    use crate::Identity;

    fn audit(recorder: Recorder, store: &Arc<InMemory>) -> Audit {
        let writer = RowWriter::new(RowArchive::new(store.clone()), Recorder::off(), 1 << 20);
        Audit::new("one", recorder, writer)
    }

    #[tokio::test]
    async fn a_change_is_stored_before_its_request_ends_even_if_the_recorder_is_full() {
        let ((recorder, _rows), store) = (Recorder::new("", 0), Arc::default());
        audit(recorder, &store).record(&Caller::ANONYMOUS, AuditEvent::TokenCreated, "").await;
        assert_eq!(store.list(None).count().await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_refusals_of_a_client_get_one_row_a_minute() {
        let (recorder, rows) = Recorder::new("", 1 << 20);
        let audit = audit(recorder, &Arc::default());
        let identity = Some(Identity::fixed("header:required", Rights::ALL).into());
        let caller =
            Caller { identity, ..Caller::ANONYMOUS }.with_address("::ffff:127.0.0.1".parse().ok());
        for _ in 0..3 {
            audit.record_refusal(&caller, Rights::WORK, "main", "why");
            tokio::time::advance(Duration::from_secs(40)).await;
        }
        let [_, AnyRow::Audit(row)] = &rows.take()[..] else { panic!("not two rows") };
        assert_eq!((row.event, row.left_out), (AuditEvent::Refused, 1));
        assert_eq!(
            [&row.node, &row.identity, &row.address, &row.instance, &row.detail],
            ["one", "header:required", "127.0.0.1", "main", "why"]
        );
    }
}
