//! Receives the event streams of the Build Event Service, and stores them in chunks. The gRPC
//! service calls [`Ingest::receive`].
//!
//! Bazel sends again what was not acknowledged, to whichever node it reaches. So an event is
//! acknowledged once it is durable, and a node needs to know nothing of a stream's past.
//! An error here would replace the exit code of the build: events that cannot be parsed or stored
//! are counted and acknowledged.

mod reader;
mod stats;
mod writer;

use std::{sync::Arc, time::Duration};

use bbb_lifecycle::TaskGroup;
use bbb_sync::{Budget, lock};
use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use self::{
    reader::EventReader,
    writer::{ChunkWriter, WriterContext},
};
pub use self::{
    reader::{MessagePiece, StreamError},
    stats::{ACK_LAG_BOUNDS, IngestStats},
    writer::Acks,
};
use crate::{maintenance::BuildMaintenance, redact::Redaction, sender::Sender};

/// How many chunks' acknowledgements wait for a client that does not read them.
const MAX_UNREAD_ACKS: usize = 4096;
/// How long a *busy* stream, one that buffers enough to need the shared memory, collects events
/// before it stores them. The time is short because other streams may be waiting for that memory.
const LINGER_WITH_SHARED_MEMORY: Duration = Duration::from_millis(250);

/// The receiving side of the Build Event Service, without its transport.
#[derive(Clone)]
pub struct Ingest {
    context: Arc<WriterContext>,
    memory: Budget,
    tasks: TaskGroup,
}

impl Ingest {
    /// Stores events among the builds of `maintenance`. Busy streams share `memory_bytes`. Streams
    /// run in `tasks`, and end with [`StreamError::Stopping`] when that group stops.
    pub fn new(
        maintenance: BuildMaintenance,
        redaction: Arc<Redaction>,
        memory_bytes: u64,
        tasks: &TaskGroup,
    ) -> Self {
        Self {
            context: Arc::new(WriterContext::new(maintenance, redaction)),
            memory: Budget::new(memory_bytes.max(2 * reader::BUSY_STREAM_BYTES)),
            tasks: tasks.clone(),
        }
    }

    /// Serves one `PublishBuildToolEventStream` call. Every event is acknowledged, in order, unless
    /// the response stream ends with an error. With a `sender`, the build of another sender is
    /// refused.
    pub fn receive(
        &self,
        sender: Option<Sender>,
        requests: BoxStream<'static, Result<MessagePiece, StreamError>>,
    ) -> BoxStream<'static, Result<Acks, StreamError>> {
        self.receive_in_call(sender, None, requests)
    }

    /// Like [`Self::receive`]. If a `call` of `run` has started the build, the call's id is stored
    /// as the build id.
    pub fn receive_in_call(
        &self,
        sender: Option<Sender>,
        call: Option<String>,
        requests: BoxStream<'static, Result<MessagePiece, StreamError>>,
    ) -> BoxStream<'static, Result<Acks, StreamError>> {
        let (acks, mut responses) = mpsc::channel(MAX_UNREAD_ACKS);
        let ingest = self.clone();
        // As a task, the stream stores its last events even if the client is gone.
        self.tasks.spawn("build events", async move {
            lock(&ingest.context.stats).open_streams += 1;
            let reader = EventReader::new(requests, ingest.memory.clone());
            let result = ingest.run(sender, call, reader, &acks).await;
            lock(&ingest.context.stats).open_streams -= 1;
            if let Err(error) = result {
                ingest.tasks.stop().until_requested(acks.send(Err(error))).await;
            }
        });
        stream::poll_fn(move |task| responses.poll_recv(task)).boxed()
    }

    /// The counters since the start.
    pub fn stats(&self) -> IngestStats {
        lock(&self.context.stats).clone()
    }

    async fn run(
        &self,
        sender: Option<Sender>,
        call: Option<String>,
        mut reader: EventReader,
        acks: &mpsc::Sender<Result<Acks, StreamError>>,
    ) -> Result<(), StreamError> {
        let stop = self.tasks.stop();
        let first = stop.until_requested(reader.next()).await.ok_or(StreamError::Stopping)?;
        let Some(first) = first? else { return Ok(()) };
        let mut writer = ChunkWriter::new(&self.context, sender, call, first)?;
        writer.check_sender().await?;
        loop {
            let ended = tokio::select! {
                biased;
                () = stop.requested() => Err(StreamError::Stopping),
                ended = collect(&mut reader, &mut writer) => ended,
            };
            let stored = writer.flush().await;
            reader.release();
            if let Some(stored) = stored {
                stop.until_requested(acks.send(Ok(stored))).await;
            }
            // `Ok(false)` means that more events can follow. Anything else is the end of the stream
            // or an error.
            if ended != Ok(false) {
                writer.close();
                return ended.map(drop);
            }
        }
    }
}

/// Moves events to `writer` until it is time to flush. Returns whether the stream has ended.
async fn collect(
    reader: &mut EventReader,
    writer: &mut ChunkWriter<'_>,
) -> Result<bool, StreamError> {
    let started = Instant::now();
    while !writer.must_flush() {
        let mut due = writer.due();
        if let Some(since) = reader.busy_since().filter(|_| writer.has_events()) {
            due = due.min(since.max(started) + LINGER_WITH_SHARED_MEMORY);
        }
        tokio::select! {
            biased;
            event = reader.next() => match event? {
                Some(event) => writer.push(event),
                None => return Ok(true),
            },
            () = sleep_until(due) => break,
        }
    }
    Ok(false)
}
