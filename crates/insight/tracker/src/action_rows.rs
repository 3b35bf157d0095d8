//! Completes action rows with a miss reason, and passes them to the recorder and to telemetry.
//! `Tracker` calls it for lookups and uploads, and `execution.rs` for executions.
//!
//! The reason comes from the in-memory [`ActionHistory`]. If that has only the digest of the
//! action's previous version, the row waits until a background task has read both versions from the
//! CAS.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bbb_action_diff::{Error, TreeEntry};
use bbb_digest::Digest;
use bbb_lifecycle::Stop;
use bbb_rows::{ActionRow, MissReason, Outcome, Recorder, Reuse};
use bbb_scheduler::ActionKey;
use bbb_store::{ActionResult, Instances, Provenance};
use bbb_sync::lock;
use bbb_telemetry::{Client, Telemetry};
use futures::{StreamExt as _, stream};
use quick_cache::sync::Cache;
use tokio::{sync::Notify, time};

use crate::comparison::{ActionFieldHashes, compare_stored};
use crate::history::{ActionHistory, MissCause};
use crate::request::{ActionRequest, digest_text, infer_target};
use crate::result;
use crate::reuse::ReusableResult;
use crate::shape::shape;

/// The most rows that wait for a comparison. Further rows are recorded without a miss reason.
const MAX_UNEXPLAINED: usize = 1024;
const CONCURRENT_COMPARISONS: usize = 16;
/// How long a batch of comparisons may delay its rows.
const COMPARE_WITHIN: Duration = Duration::from_secs(10);
/// The most actions whose cached result is yet to be read. Further ones are not compared with it.
const MAX_RESULTS_TO_READ: usize = 1024;
const MAX_UNREADABLE_SHAPES: usize = 1024;
/// The most invocations that wait for `Tracker::take_active_invocations`.
const MAX_ACTIVE_INVOCATIONS: usize = 1024;

pub(crate) struct ActionRows {
    pub(crate) recorder: Recorder,
    telemetry: Arc<Telemetry>,
    /// `None` if rows are not recorded.
    history: Option<Mutex<ActionHistory>>,
    /// The rows that wait for a comparison, each with its action and the previous action of its
    /// shape (the same target, mnemonic and output paths).
    unexplained: Mutex<Vec<(ActionKey, Digest, ActionRow)>>,
    /// Actions that skipped the cache, and whose earlier result this node has not seen.
    results_to_read: Mutex<Vec<ActionKey>>,
    has_results_to_read: Notify,
    /// Shapes whose client does not upload its actions. Each attempt to read one would cost a
    /// bucket request.
    unreadable_shapes: Cache<u64, ()>,
    /// The invocations with new cache misses, which `bbb-misses` has yet to explain.
    pub(crate) active: Mutex<HashSet<String>>,
}

/// A result that a client uploads. Nothing is recorded if this is dropped.
#[must_use]
pub struct PendingUpload {
    rows: Arc<ActionRows>,
    key: ActionKey,
    row: ActionRow,
    client: Client,
    outputs: Vec<TreeEntry>,
    cause: MissCause,
}

impl PendingUpload {
    /// Records the upload.
    pub fn stored(self) {
        self.rows.remember(&self.key, &self.row, None, self.outputs);
        self.rows.record_uncached(self.key, self.row, &self.client, self.cause);
    }
}

impl ActionRows {
    pub(crate) fn new(recorder: Recorder, telemetry: Arc<Telemetry>, memory_bytes: usize) -> Self {
        Self {
            history: recorder.is_on().then(|| Mutex::new(ActionHistory::new(memory_bytes))),
            recorder,
            telemetry,
            unexplained: Mutex::default(),
            results_to_read: Mutex::default(),
            has_results_to_read: Notify::new(),
            unreadable_shapes: Cache::new(MAX_UNREADABLE_SHAPES),
            active: Mutex::default(),
        }
    }

    pub(crate) fn history(&self) -> Option<MutexGuard<'_, ActionHistory>> {
        self.history.as_ref().map(lock)
    }

    pub(crate) fn hit(
        &self,
        request: ActionRequest,
        result: &ActionResult,
        reusable: Option<&ReusableResult>,
    ) {
        // A repository rule repeats its commands, even within a first build. They are no actions of
        // the build, so Bazel does not count their hits either.
        let is_counted = !request.is_of_repository_rule();
        let (key, mut row, client) = request.into_row(Outcome::Hit);
        if let Some(reusable) = reusable {
            reusable.fill(&mut row, Reuse::Served);
        }
        if let Some(writer) = Provenance::of(result) {
            row.writer = writer.identity;
            row.writer_scope = writer.scope;
            row.writer_node = writer.node;
            row.writer_invocation = writer.invocation;
        }
        let outputs = fill(&key, &mut row, result);
        self.remember(&key, &row, None, outputs);
        if is_counted {
            self.telemetry.report(&row, &client);
            self.recorder.record(row);
        }
    }

    pub(crate) fn miss(&self, request: ActionRequest) {
        let (key, row, client) = request.into_row(Outcome::Miss);
        self.telemetry.report(&row, &client);
        if let Some(mut history) = self.history() {
            history.lookup_failed(&key, &row.invocation);
        }
        self.recorder.record(row);
    }

    pub(crate) fn upload(
        self: &Arc<Self>,
        request: ActionRequest,
        result: &ActionResult,
    ) -> PendingUpload {
        let (key, mut row, client) = request.into_row(Outcome::Uploaded);
        let outputs = fill(&key, &mut row, result);
        // An upload has no `ActionFieldHashes`, because its action is not read, and is no lookup
        // itself.
        let cause = self.cause(&key, &row, None, /* was_looked_up */ false);
        PendingUpload { rows: Arc::clone(self), key, row, client, outputs, cause }
    }

    /// Why an action that is about to run was not cached; see [`ActionHistory::cause`].
    pub(crate) fn cause(
        &self,
        key: &ActionKey,
        row: &ActionRow,
        hashes: Option<ActionFieldHashes>,
        was_looked_up: bool,
    ) -> MissCause {
        match self.history().filter(|_| !row.is_private()) {
            Some(mut history) => history.cause(key, row, hashes, was_looked_up),
            None => MissReason::Unknown.into(),
        }
    }

    /// Adds a result to the history. Records a conflict if the same action gave other outputs
    /// before.
    pub(crate) fn remember(
        &self,
        key: &ActionKey,
        row: &ActionRow,
        hashes: Option<ActionFieldHashes>,
        outputs: Vec<TreeEntry>,
    ) {
        // The history passes digests on to the rows of later actions, and to conflicts.
        let history = self.history().filter(|_| !row.is_private());
        let conflict = history.and_then(|mut history| history.remember(key, row, hashes, outputs));
        if let Some(conflict) = conflict {
            self.recorder.record(conflict);
        }
    }

    /// Queues a background read of an action's cached result, so that the execution that is about
    /// to replace it can be compared with it. Another node, or an earlier process, may have stored
    /// it.
    pub(crate) fn queue_replaced_result(&self, key: &ActionKey) {
        if self.history().is_some_and(|history| !history.knows(key)) {
            let mut results_to_read = lock(&self.results_to_read);
            if results_to_read.len() < MAX_RESULTS_TO_READ {
                results_to_read.push(key.clone());
                self.has_results_to_read.notify_one();
            }
        }
    }

    /// Reads the results for [`Self::queue_replaced_result`]. Never returns. A read that comes too
    /// late finds the new result, and only misses a conflict.
    pub(crate) async fn read_replaced_results(&self, instances: &Instances) {
        let read = |key: ActionKey| async move {
            let results = instances.get(&key.instance).action_cache;
            if let Ok(Some(result)) = results.get(key.action).await {
                let mut row = ActionRow { outcome: Outcome::Hit, ..ActionRow::default() };
                let outputs = result::fill(&mut row, key.action.function(), &result);
                self.remember(&key, &row, None, outputs);
            }
        };
        loop {
            self.has_results_to_read.notified().await;
            let results_to_read = std::mem::take(&mut *lock(&self.results_to_read));
            stream::iter(results_to_read).for_each_concurrent(CONCURRENT_COMPARISONS, read).await;
        }
    }

    /// Records the row of an action that ran, at once or after a comparison.
    pub(crate) fn record_uncached(
        &self,
        key: ActionKey,
        mut row: ActionRow,
        client: &Client,
        cause: MissCause,
    ) {
        if row.is_private() {
            row.make_private();
        }
        self.telemetry.report(&row, client);
        if !row.is_call() {
            self.mark_active(&row.invocation);
        }
        row.miss_reason = cause.reason;
        row.previous = cause.previous.map(digest_text).unwrap_or_default();
        row.changed_tool = cause.changed_tool.as_deref().unwrap_or_default().to_owned();
        // A client that names neither itself nor a target seldom uploads the action with its
        // result, so no comparison is tried for its uploads.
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

    fn mark_active(&self, invocation: &str) {
        let mut active = lock(&self.active);
        if active.len() < MAX_ACTIVE_INVOCATIONS && !active.contains(invocation) {
            active.insert(invocation.to_owned());
        }
    }

    /// Records the rows that wait for a comparison. After `stop` it reads nothing.
    pub(crate) async fn explain_waiting_rows(&self, instances: &Instances, stop: &Stop) {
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
        if self.unreadable_shapes.get(&row.shape).is_some() {
            return;
        }
        match compare_stored(&*instances.get(&key.instance).cas, previous, key.action).await {
            Ok(reason) => row.miss_reason = reason,
            Err(Error::Missing(digest)) if digest == key.action => {
                self.unreadable_shapes.insert(row.shape, ());
            }
            // The row keeps the reason "not known".
            Err(_) => {}
        }
    }
}

/// Fills in the columns that a result determines, and returns its outputs.
fn fill(key: &ActionKey, row: &mut ActionRow, result: &ActionResult) -> Vec<TreeEntry> {
    let outputs = result::fill(row, key.action.function(), result);
    if row.is_private() {
        row.make_private();
    }
    infer_target(&mut row.target, outputs.first().map(|output| output.name.as_str()));
    row.shape = shape(row, outputs.iter().map(|output| output.name.as_str()));
    outputs
}
