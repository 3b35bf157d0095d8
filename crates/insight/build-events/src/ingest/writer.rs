//! Batches the events of one stream into chunks, to save bucket requests. It redacts and stores
//! each chunk, and then returns the acknowledgements for Bazel. While the stream is silent it
//! writes heartbeats, so that other nodes do not take the build for abandoned.

use std::{
    io,
    ops::Range,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::{Duration, UNIX_EPOCH},
};

use bbb_sync::spawn_blocking;
use bbb_sync::{Throttle, lock, with_causes};
use bytes::Bytes;
use prost::Message as _;
use tokio::time::Instant;

use super::{
    reader::{ReceivedEvent, StreamError},
    stats::IngestStats,
};
use crate::{
    builds::ABANDONED_AFTER,
    chunk,
    error::Error,
    filter::Filtered,
    keys::{BuildKey, StreamTag, UNFINALIZED_BUILD_MARKERS},
    maintenance::BuildMaintenance,
    proto::{Chunk, Response, StreamId},
    redact::{Redaction, Redactor},
    sender::Sender,
};

/// The size at which a chunk is stored at once.
const CHUNK_BYTES: usize = 1 << 20;
/// How long the first events of a stream wait for more. The wait is short, because the build's URL
/// that Bazel prints works only once they are stored.
const FIRST_LINGER: Duration = Duration::from_millis(250);
/// Later events wait for a tenth of the stream's age, within these bounds, to save requests.
const LINGER: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(4);
/// How often a silent stream rewrites an empty object, its *heartbeat*, to show that it is open.
const HEARTBEAT: Duration = Duration::from_secs(30);
/// The longest invocation id, build id and project id.
const MAX_ID_BYTES: usize = 256;

/// Consecutive events that are durable.
#[derive(Clone, Debug)]
pub struct Acks {
    stream: StreamId,
    sequences: Range<u64>,
}

impl Acks {
    /// One encoded `PublishBuildToolEventStreamResponse` for each event. Bazel accepts no
    /// cumulative acknowledgement.
    pub fn responses(self) -> impl Iterator<Item = Vec<u8>> {
        let mut response = Response { stream: Some(self.stream), sequence: 0 };
        self.sequences.map(move |sequence| {
            response.sequence = sequence;
            response.encode_to_vec()
        })
    }
}

/// What the writers of a node share.
pub(super) struct WriterContext {
    maintenance: BuildMaintenance,
    redaction: Arc<Redaction>,
    warnings: Throttle,
    pub stats: Mutex<IngestStats>,
}

impl WriterContext {
    pub(super) fn new(maintenance: BuildMaintenance, redaction: Arc<Redaction>) -> Self {
        Self { maintenance, redaction, warnings: Throttle::default(), stats: Mutex::default() }
    }
}

pub(super) struct ChunkWriter<'a> {
    context: &'a WriterContext,
    key: BuildKey,
    stream: StreamId,
    /// The one that is stored. Acknowledgements repeat the client's.
    build_id: String,
    project_id: String,
    sender: Option<Sender>,
    redactor: Redactor,
    opened: Instant,
    /// When the last chunk or heartbeat was flushed.
    flushed: Option<Instant>,
    batch: Option<EventBatch>,
    /// An event that does not continue the batch, and starts the next one.
    out_of_order: Option<ReceivedEvent>,
    /// Tells this attempt's chunks from those of other attempts with the invocation id. Chosen with
    /// the first chunk.
    tag: Option<StreamTag>,
    /// Whether the build's marker was written: the empty object that lists it as not yet finalized.
    has_marker: bool,
    /// Whether the event that ends the stream was flushed.
    finished: bool,
}

struct EventBatch {
    sequences: Range<u64>,
    requests: Vec<Filtered>,
    bytes: usize,
    started: Instant,
    ends_stream: bool,
}

impl<'a> ChunkWriter<'a> {
    pub(super) fn new(
        context: &'a WriterContext,
        sender: Option<Sender>,
        call: Option<String>,
        first: ReceivedEvent,
    ) -> Result<Self, StreamError> {
        let stream = first.stream.clone();
        if stream.invocation_id.trim().is_empty() {
            return Err(StreamError::Invalid("stream_id.invocation_id is empty"));
        }
        let build_id = call.unwrap_or_else(|| stream.build_id.clone());
        let ids = [&stream.invocation_id, &stream.build_id, &build_id, &first.project_id];
        if ids.iter().any(|id| id.len() > MAX_ID_BYTES) {
            return Err(StreamError::Invalid(
                "an invocation, build or project id exceeds 256 bytes",
            ));
        }
        let mut writer = Self {
            context,
            key: BuildKey::new(&stream.invocation_id),
            stream,
            build_id,
            project_id: first.project_id.clone(),
            sender,
            redactor: Redactor::new(&context.redaction),
            opened: Instant::now(),
            flushed: None,
            batch: None,
            out_of_order: None,
            tag: None,
            has_marker: false,
            finished: false,
        };
        writer.push(first);
        Ok(writer)
    }

    /// Refuses a stream for the build of another sender.
    pub(super) async fn check_sender(&self) -> Result<(), StreamError> {
        let Some(sender) = &self.sender else { return Ok(()) };
        let belongs_to_other_sender =
            self.context.maintenance.builds().belongs_to_other_sender(&self.key, sender).await;
        if belongs_to_other_sender { Err(StreamError::Foreign) } else { Ok(()) }
    }

    /// Adds an event. Not to be called while [`Self::must_flush`] holds.
    pub(super) fn push(&mut self, event: ReceivedEvent) {
        let batch = self.batch.get_or_insert_with(|| EventBatch {
            sequences: event.sequence..event.sequence,
            requests: Vec::new(),
            bytes: 0,
            started: Instant::now(),
            ends_stream: false,
        });
        if event.sequence != batch.sequences.end {
            self.out_of_order = Some(event);
            return;
        }
        if event.request.malformed || event.request.shortened {
            let mut stats = lock(&self.context.stats);
            stats.malformed_events += u64::from(event.request.malformed);
            stats.shortened_events += u64::from(event.request.shortened);
        }
        batch.sequences.end += 1;
        batch.bytes += event.memory_bytes();
        batch.ends_stream = event.ends_stream;
        batch.requests.push(event.request);
    }

    pub(super) fn has_events(&self) -> bool {
        self.batch.is_some()
    }

    pub(super) fn must_flush(&self) -> bool {
        let is_full = |batch: &EventBatch| batch.bytes >= CHUNK_BYTES || batch.ends_stream;
        self.out_of_order.is_some() || self.batch.as_ref().is_some_and(is_full)
    }

    /// When to flush at the latest.
    pub(super) fn due(&self) -> Instant {
        match (&self.batch, self.flushed) {
            (_, None) => self.opened + FIRST_LINGER,
            (None, Some(flushed)) => flushed + HEARTBEAT,
            (Some(EventBatch { started, .. }), Some(_)) => {
                *started + ((*started - self.opened) / 10).clamp(LINGER.start, LINGER.end)
            }
        }
    }

    /// Stores the collected events, or else a heartbeat if one is due.
    /// The events are acknowledged even if they could not be stored.
    pub(super) async fn flush(&mut self) -> Option<Acks> {
        let WriterContext { maintenance, warnings, stats, .. } = self.context;
        let store = &maintenance.builds().store;
        let Some(EventBatch { sequences, requests, started, ends_stream, .. }) = self.batch.take()
        else {
            if self.due() <= Instant::now() {
                // At worst the build shows as abandoned until its next event.
                let _ = store.put_or_spool(&self.key.heartbeat(), Bytes::new()).await;
                self.flushed = Some(Instant::now());
            }
            return None;
        };
        let events = requests.len() as u64;
        if let Err(error) = self.store(&sequences, requests).await {
            store.dropped_events.fetch_add(events, Relaxed);
            if warnings.admit().is_some() {
                let error = with_causes(&error);
                tracing::warn!(
                    id = "events_dropped",
                    error,
                    events,
                    "Failed to store build events; dropping them, so the build's pages stay incomplete. Check the bucket and the disk of --cache_dir"
                );
            }
        }
        lock(stats).count_chunk(events, started.elapsed());
        if ends_stream {
            self.finished = true;
            maintenance.finalize_after(&self.key, Duration::ZERO);
        } else if sequences.start == 1 {
            maintenance.record_start(&self.key);
        }
        self.flushed = Some(Instant::now());
        if let Some(event) = self.out_of_order.take() {
            self.push(event);
        }
        Some(Acks { stream: self.stream.clone(), sequences })
    }

    /// Ends the stream. An unfinished build is abandoned unless the client resumes it.
    pub(super) fn close(self) {
        if !self.finished {
            self.context.maintenance.finalize_after(&self.key, ABANDONED_AFTER + LINGER.end);
        }
    }

    async fn store(&mut self, sequences: &Range<u64>, requests: Vec<Filtered>) -> io::Result<()> {
        let mut chunk = Chunk {
            stream: Some(StreamId { build_id: self.build_id.clone(), ..self.stream.clone() }),
            project_id: self.project_id.clone(),
            received_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
            first_sequence: sequences.start,
            events: Vec::new(),
            sender: self.sender.as_ref().map(Sender::stored),
        };
        let mut redactor = self.redactor.clone();
        let (bytes, chunk, redactor) = spawn_blocking(move || {
            chunk.events = chunk::redact(requests, &mut redactor);
            (chunk::encode(&chunk), chunk, redactor)
        })
        .await?;
        self.redactor = redactor;
        let tag = self.open(&chunk).await.map_err(io::Error::other)?;
        drop(chunk);
        let path = self.key.chunk(&tag, sequences.start, sequences.end - 1);
        let store = &self.context.maintenance.builds().store;
        store.put_or_spool(&path, bytes?.into()).await.map_err(io::Error::other)
    }

    /// Prepares for the first chunk of the connection, and returns the tag of its attempt.
    async fn open(&mut self, head: &Chunk) -> Result<StreamTag, Error> {
        if let (Some(tag), true) = (&self.tag, self.has_marker) {
            return Ok(tag.clone());
        }
        let builds = self.context.maintenance.builds();
        // Maintenance finds builds by their markers, so no chunk may precede the marker.
        let marker = self.key.marker(UNFINALIZED_BUILD_MARKERS);
        let (marked, tag) = tokio::join!(
            builds.store.put_or_spool(&marker, Bytes::new()),
            builds.stream_of(&self.key, head),
        );
        self.has_marker = marked.is_ok();
        let tag = self.tag.get_or_insert(tag);
        marked.map(|()| tag.clone())
    }
}
