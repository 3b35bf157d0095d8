//! Completes action rows from the history, and hands them to the recorder.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bbb_cas::{ActionResult, Instances};
use bbb_digest::Digest;
use bbb_explain::{Error, TreeEntry};
use bbb_facts::{ActionRow, MissReason, Outcome, Recorder};
use bbb_lifecycle::Stop;
use bbb_scheduler::ActionKey;
use bbb_sync::lock;
use futures::{StreamExt as _, stream};
use quick_cache::sync::Cache;
use tokio::time;

use crate::comparison::{PartHashes, compare_stored};
use crate::history::{Cause, History};
use crate::request::{ActionRequest, digest_text};
use crate::result;
use crate::shape::shape;

/// The most rows that wait for a comparison. Further rows are recorded without a miss reason.
const MAX_UNEXPLAINED: usize = 1024;
const CONCURRENT_COMPARISONS: usize = 16;
/// How long a batch of comparisons may delay its rows.
const COMPARE_WITHIN: Duration = Duration::from_secs(10);
const MAX_OPAQUE_SHAPES: usize = 1024;

pub(crate) struct ActionRows {
    pub(crate) recorder: Recorder,
    history: Mutex<History>,
    unexplained: Mutex<Vec<(ActionKey, Digest, ActionRow)>>,
    /// Shapes whose client does not upload its actions. Each attempt to read one would cost a bucket request.
    opaque: Cache<u64, ()>,
}

/// A result that a client uploads. Nothing is recorded if this is dropped.
#[must_use]
pub struct PendingUpload {
    rows: Arc<ActionRows>,
    key: ActionKey,
    row: ActionRow,
    outputs: Vec<TreeEntry>,
    cause: Cause,
}

impl PendingUpload {
    /// Records the upload.
    pub fn stored(self) {
        self.rows.remember(&self.key, &self.row, None, self.outputs);
        self.rows.record_run(self.key, self.row, self.cause);
    }
}

impl ActionRows {
    pub(crate) fn new(recorder: Recorder, memory_bytes: usize) -> Self {
        Self {
            recorder,
            history: Mutex::new(History::new(memory_bytes)),
            unexplained: Mutex::default(),
            opaque: Cache::new(MAX_OPAQUE_SHAPES),
        }
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    pub(crate) fn hit(&self, request: ActionRequest, result: &ActionResult) {
        let (key, row, outputs) = with_result(request, Outcome::Hit, result);
        self.remember(&key, &row, None, outputs);
        self.recorder.record(row);
    }

    pub(crate) fn miss(&self, request: ActionRequest) {
        let (key, row) = request.into_row(Outcome::Miss);
        self.history().lookup_failed(&key, &row.invocation);
        self.recorder.record(row);
    }

    pub(crate) fn upload(
        self: &Arc<Self>,
        request: ActionRequest,
        result: &ActionResult,
    ) -> PendingUpload {
        let (key, row, outputs) = with_result(request, Outcome::Uploaded, result);
        let cause = self.history().cause(&key, &row, None, false);
        PendingUpload { rows: Arc::clone(self), key, row, outputs, cause }
    }

    pub(crate) fn remember(
        &self,
        key: &ActionKey,
        row: &ActionRow,
        parts: Option<PartHashes>,
        outputs: Vec<TreeEntry>,
    ) {
        let conflict = self.history().remember(key, row, parts, outputs);
        if let Some(conflict) = conflict {
            self.recorder.record(conflict);
        }
    }

    /// Records the row of an action that ran, at once or after a comparison.
    pub(crate) fn record_run(&self, key: ActionKey, mut row: ActionRow, cause: Cause) {
        row.miss_reason = cause.reason;
        row.previous = cause.previous.map(digest_text).unwrap_or_default();
        // A client that names neither itself nor a target seldom uploads the action with its result.
        let is_readable =
            row.outcome == Outcome::Executed || !row.tool.is_empty() || !row.target.is_empty();
        if let (MissReason::Unknown, Some(previous)) = (cause.reason, cause.previous)
            && is_readable
        {
            let mut unexplained = lock(&self.unexplained);
            if unexplained.len() < MAX_UNEXPLAINED {
                return unexplained.push((key, previous, row));
            }
        }
        self.recorder.record(row);
    }

    /// Records the rows that wait for a comparison. After `stop` it reads nothing.
    pub(crate) async fn compare_waiting(&self, instances: &Instances, stop: &Stop) {
        let mut waiting = std::mem::take(&mut *lock(&self.unexplained));
        let all = stream::iter(&mut waiting)
            .for_each_concurrent(CONCURRENT_COMPARISONS, |(key, previous, row)| {
                self.compare(instances, key, *previous, row)
            });
        stop.until_requested(time::timeout(COMPARE_WITHIN, all)).await;
        for (_, _, row) in waiting {
            self.recorder.record(row);
        }
    }

    async fn compare(
        &self,
        instances: &Instances,
        key: &ActionKey,
        previous: Digest,
        row: &mut ActionRow,
    ) {
        if self.opaque.get(&row.shape).is_some() {
            return;
        }
        match compare_stored(&*instances.get(&key.instance).cas, previous, key.action).await {
            Ok(reason) => row.miss_reason = reason,
            Err(Error::Missing(digest)) if digest == key.action => {
                self.opaque.insert(row.shape, ());
            }
            // The row keeps the reason "not known".
            Err(_) => {}
        }
    }
}

fn with_result(
    request: ActionRequest,
    outcome: Outcome,
    result: &ActionResult,
) -> (ActionKey, ActionRow, Vec<TreeEntry>) {
    let (key, mut row) = request.into_row(outcome);
    let outputs = result::fill(&mut row, key.action.function(), result);
    row.shape = shape(&row, outputs.iter().map(|output| output.name.as_str()));
    (key, row, outputs)
}
