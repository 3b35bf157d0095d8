//! Batches a node's recorded rows into journal [`Segment`]s, and uploads them to the row archive.
//!
//! A node cannot know that a build has ended on another node, so it closes a segment when an
//! invocation goes quiet. The rows of a finished build thus reach the web UI promptly. Closed
//! segments wait in a bounded queue while the object store is unavailable; rows that do not fit are
//! counted as dropped.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bbb_lifecycle::{Stop, TaskGroup};
use bbb_rows::{AnyRow, Recorder, RowReceiver, RowTable, Timestamp};
use bytes::Bytes;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    archive::RowArchive,
    day::Day,
    error::{Result, blocking},
    keys::invocation_of,
    lines::encode_rows,
    segment::{Segment, schema_version},
};

/// How long rows gather in the recorder before the writer looks at them.
const LINGER: Duration = Duration::from_millis(200);

/// An invocation without new rows for this long may have ended.
const QUIET_AFTER: Duration = Duration::from_millis(800);

/// How long a row about a build or an action waits at most for its segment to be closed.
const MAX_BUILD_DELAY: Duration = Duration::from_secs(10);

/// The longest wait of any row.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// The most memory that the rows of one segment take.
const MAX_SEGMENT_BYTES: usize = 4 << 20;

const RETRY_AFTER: Duration = Duration::from_secs(2);

/// A segment that has waited this long is reported by [`RowWriter::backlog_warning`].
const REPORT_BACKLOG_AFTER: Duration = Duration::from_secs(5);

/// How long the last segments may delay the exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Appends rows to the row archive, as segments. Clones share one queue.
#[derive(Clone, Debug)]
pub struct RowWriter(Arc<WriterState>);

#[derive(Debug)]
struct WriterState {
    archive: RowArchive,
    recorder: Recorder,
    /// The random id in the names of this writer's segments.
    writer: u64,
    max_segment_bytes: usize,
    max_queued_bytes: usize,
    queue: Mutex<SegmentQueue>,
    queued: Notify,
}

#[derive(Debug, Default)]
struct SegmentQueue {
    segments: VecDeque<QueuedSegment>,
    bytes: usize,
    next_number: u32,
    /// Whether dropped rows were logged since the queue was last empty.
    has_overflowed: bool,
}

#[derive(Clone, Debug)]
struct QueuedSegment {
    /// Fixed before the first attempt, so a repeated write cannot duplicate rows.
    name: Segment,
    content: Bytes,
    rows: usize,
    since: Instant,
}

impl RowWriter {
    /// A writer that queues at most `max_queued_bytes` of compressed rows, and counts drops in
    /// `recorder`.
    pub fn new(archive: RowArchive, recorder: Recorder, max_queued_bytes: usize) -> Self {
        Self(Arc::new(WriterState {
            archive,
            recorder,
            writer: rand::random(),
            max_segment_bytes: MAX_SEGMENT_BYTES.min(max_queued_bytes / 2),
            max_queued_bytes,
            queue: Mutex::default(),
            queued: Notify::new(),
        }))
    }

    /// Writes the rows of `receiver` until `tasks` stops, and the remaining ones then.
    pub fn spawn_writer(&self, receiver: RowReceiver, tasks: &TaskGroup) {
        let row_writer = self.clone();
        let stop = tasks.stop();
        tasks.spawn("journal", async move {
            tokio::join!(
                row_writer.collect(&receiver, &stop),
                stop.until_requested(row_writer.upload())
            );
            if !matches!(timeout(SHUTDOWN_TIMEOUT, row_writer.flush()).await, Ok(Ok(()))) {
                let rows = row_writer.queued_rows();
                tracing::warn!(
                    id = "rows_lost_at_exit",
                    rows,
                    "Failed to store recorded rows before the exit; pages will lack them"
                );
            }
        });
    }

    /// Queues `rows` as segments.
    pub async fn append(&self, rows: Vec<AnyRow>) {
        let row_writer = self.clone();
        if let Err(error) = blocking(move || row_writer.split(rows)).await {
            tracing::error!(
                id = "rows_encoding_failed", %error,
                "Failed to encode recorded rows; pages will lack them. Please report this bug"
            );
        }
    }

    /// Stores all queued segments. They stay queued after an error.
    pub async fn flush(&self) -> Result<()> {
        loop {
            let Some(first) = self.queue().segments.front().cloned() else { return Ok(()) };
            self.0.archive.put(&first.name.key(), first.content.clone()).await?;
            let mut queue = self.queue();
            if queue.segments.pop_front_if(|front| front.name == first.name).is_some() {
                queue.bytes -= first.content.len();
                queue.has_overflowed &= queue.bytes > 0;
            }
        }
    }

    /// The rows that wait for the object store.
    pub fn queued_rows(&self) -> usize {
        self.queue().segments.iter().map(|segment| segment.rows).sum()
    }

    /// A sentence for users while the object store does not take this node's rows.
    pub fn backlog_warning(&self) -> Option<String> {
        let waited = self.queue().segments.front()?.since.elapsed();
        let seconds = waited.as_secs();
        (waited >= REPORT_BACKLOG_AFTER).then(|| {
            format!(
                "{} recorded rows have waited up to {seconds} s to be stored.",
                self.queued_rows()
            )
        })
    }

    async fn collect(&self, receiver: &RowReceiver, stop: &Stop) {
        let mut open = OpenSegment::default();
        while !stop.is_requested() {
            let due = open.due();
            tokio::select! {
                rows = receiver.next_batch(LINGER) => open.add(rows),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => open.add(receiver.take()),
                () = stop.requested() => {}
            }
            if open.bytes >= self.0.max_segment_bytes
                || open.due().is_some_and(|due| due <= Instant::now())
            {
                self.append(std::mem::take(&mut open).rows).await;
            }
        }
        open.add(receiver.take());
        self.append(open.rows).await;
    }

    async fn upload(&self) {
        loop {
            self.0.queued.notified().await;
            while let Err(error) = self.flush().await {
                tracing::debug!(%error, "Failed to store recorded rows; retrying");
                sleep(RETRY_AFTER).await;
            }
        }
    }

    /// Queues the rows of each day as one segment, or as several if they are too large.
    fn split(&self, rows: Vec<AnyRow>) -> Result<()> {
        let mut days = BTreeMap::<Day, (Vec<AnyRow>, usize)>::new();
        for row in rows {
            let day = Day::of(row.ts());
            let (rows, bytes) = days.entry(day).or_default();
            // The margin keeps a batch that just exceeds the limit in one segment.
            if *bytes >= 2 * self.0.max_segment_bytes {
                self.enqueue(day, &std::mem::take(rows))?;
                *bytes = 0;
            }
            *bytes += row.memory_bytes();
            rows.push(row);
        }
        days.into_iter().try_for_each(|(day, (rows, _))| self.enqueue(day, &rows))
    }

    fn enqueue(&self, day: Day, rows: &[AnyRow]) -> Result<()> {
        let content = encode_rows(rows)?;
        let mut queue = self.queue();
        if queue.bytes + content.len() > self.0.max_queued_bytes {
            if !std::mem::replace(&mut queue.has_overflowed, true) {
                tracing::warn!(
                    id = "rows_dropped",
                    "Recorded rows arrive faster than they are stored; dropping new ones. Check the bucket; a larger --memory bridges a longer outage"
                );
            }
            rows.iter().for_each(|row| self.0.recorder.count_dropped(row.table(), 1));
            return Ok(());
        }
        let name = Segment {
            written: Timestamp::now(),
            writer: self.0.writer,
            number: queue.next_number,
            day,
            tables: rows.iter().fold(0, |bits, row| bits | (1 << row.table() as u32)),
            schema: schema_version(),
        };
        queue.next_number = queue.next_number.wrapping_add(1);
        queue.bytes += content.len();
        queue.segments.push_back(QueuedSegment {
            name,
            content,
            rows: rows.len(),
            since: Instant::now(),
        });
        self.0.queued.notify_one();
        Ok(())
    }

    fn queue(&self) -> MutexGuard<'_, SegmentQueue> {
        bbb_sync::lock(&self.0.queue)
    }
}

/// Rows that are not queued yet.
#[derive(Default)]
struct OpenSegment {
    rows: Vec<AnyRow>,
    bytes: usize,
    /// When the first row reaches its longest wait.
    deadline: Option<Instant>,
    /// When the last row of each invocation was added.
    last_row_of: HashMap<String, Instant>,
}

impl OpenSegment {
    fn add(&mut self, rows: Vec<AnyRow>) {
        let now = Instant::now();
        let mut previous = None;
        for row in &rows {
            let invocation = invocation_of(row);
            let is_of_build = invocation.is_some() || row.table() == RowTable::Actions;
            let deadline = now + if is_of_build { MAX_BUILD_DELAY } else { MAX_DELAY };
            self.deadline = Some(self.deadline.map_or(deadline, |earlier| earlier.min(deadline)));
            self.bytes += row.memory_bytes();
            // Consecutive rows of one invocation need only one insert.
            if let Some(id) = invocation
                && previous.replace(id) != invocation
            {
                self.last_row_of.insert(id.to_owned(), now);
            }
        }
        self.rows.extend(rows);
    }

    /// When to close the segment; `None` while it is empty.
    fn due(&self) -> Option<Instant> {
        self.last_row_of.values().map(|&last| last + QUIET_AFTER).chain(self.deadline).min()
    }
}
