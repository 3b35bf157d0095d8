//! A bounded buffer between the code that makes rows and the writer of the row archive. Recording
//! never waits for the receiver, and wakes it once per batch, not once per row.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::any_row::{AnyRow, RowTable};
use crate::column::Timestamp;

/// Rows are handed over at this size at the latest. The rest of the buffer is for times when the
/// receiver is slow.
const MAX_BATCH_BYTES: usize = 2 << 20;

/// The sending end. Clones share one buffer. The default records nothing.
#[derive(Clone, Debug, Default)]
pub struct Recorder(Option<Arc<RecorderState>>);

/// The receiving end of a [`Recorder`].
#[derive(Debug)]
pub struct RowReceiver(Arc<RecorderState>);

#[derive(Debug)]
struct RecorderState {
    node: String,
    max_bytes: usize,
    /// A batch of this size is handed over at once.
    batch_bytes: usize,
    buffer: Mutex<RowBuffer>,
    grown: Notify,
}

#[derive(Debug, Default)]
struct RowBuffer {
    rows: Vec<AnyRow>,
    bytes: usize,
    /// The number of dropped rows, indexed by `RowTable`.
    dropped: [u64; RowTable::ALL.len()],
}

impl Recorder {
    /// A recorder for the node with this name, which buffers at most `max_bytes` of rows.
    pub fn new(node: impl Into<String>, max_bytes: usize) -> (Self, RowReceiver) {
        let shared = Arc::new(RecorderState {
            node: node.into(),
            max_bytes,
            batch_bytes: max_bytes.div_ceil(4).min(MAX_BATCH_BYTES),
            buffer: Mutex::default(),
            grown: Notify::new(),
        });
        (Self(Some(Arc::clone(&shared))), RowReceiver(shared))
    }

    /// A recorder that discards all rows without counting them.
    pub fn off() -> Self {
        Self(None)
    }

    /// Whether rows are kept. Callers skip the work of making a row otherwise.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Adds a row, or counts it as dropped if the buffer is full. Fills in `ts` and `node` if they
    /// are empty.
    pub fn record(&self, row: impl Into<AnyRow>) {
        if let Some(shared) = &self.0 {
            shared.push(row.into());
        }
    }

    /// Counts rows that were lost before or after this buffer.
    pub fn count_dropped(&self, table: RowTable, rows: u64) {
        if let Some(shared) = &self.0 {
            shared.lock().dropped[table as usize] += rows;
        }
    }

    /// The rows of one table that were dropped since the start.
    pub fn dropped(&self, table: RowTable) -> u64 {
        self.0.as_ref().map_or(0, |shared| shared.lock().dropped[table as usize])
    }

    /// The rows of all tables that were dropped since the start.
    pub fn dropped_total(&self) -> u64 {
        self.0.as_ref().map_or(0, |shared| shared.lock().dropped.iter().sum())
    }
}

impl RowReceiver {
    /// Waits for a row, then for `linger` or until a batch is full, and takes all rows.
    /// Dropping the future loses none.
    pub async fn next_batch(&self, linger: Duration) -> Vec<AnyRow> {
        self.wait_for_bytes(1).await;
        let _ = tokio::time::timeout(linger, self.wait_for_bytes(self.0.batch_bytes)).await;
        self.take()
    }

    /// Takes all buffered rows, in the order in which they were recorded.
    pub fn take(&self) -> Vec<AnyRow> {
        let mut buffer = self.0.lock();
        buffer.bytes = 0;
        std::mem::take(&mut buffer.rows)
    }

    async fn wait_for_bytes(&self, bytes: usize) {
        while self.0.lock().bytes < bytes {
            self.0.grown.notified().await;
        }
    }
}

impl RecorderState {
    fn push(&self, mut row: AnyRow) {
        let (ts, node) = row.ts_and_node();
        if *ts == Timestamp::default() {
            *ts = Timestamp::now();
        }
        if node.is_empty() {
            node.clone_from(&self.node);
        }
        let bytes = row.memory_bytes();
        let mut buffer = self.lock();
        let before = buffer.bytes;
        if before + bytes > self.max_bytes {
            buffer.dropped[row.table() as usize] += 1;
            return;
        }
        buffer.bytes += bytes;
        buffer.rows.push(row);
        drop(buffer);
        // The receiver waits for a first row, and then for a full batch.
        if before == 0 || (before < self.batch_bytes && before + bytes >= self.batch_bytes) {
            self.grown.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, RowBuffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
