//! Measures an upload's throughput, so that `write` can choose between streaming the upload into
//! the store and spooling it to disk first.
//!
//! `Cas::put` holds memory until its last byte and cannot release it halfway, so only fast uploads
//! are streamed.

use std::{collections::VecDeque, time::Duration};

use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::message::{WriteMessage, next};
use crate::wire::Requests;

/// The lowest rate of a fast upload. It fills a part of a bucket upload in two seconds.
const FAST_BYTES_PER_SECOND: u64 = 4 << 20;

/// The rate is first measured over this many bytes, which stay in memory meanwhile.
pub(super) const FIRST_SAMPLE_BYTES: u64 = 1 << 20;

/// The rate of a spooled upload is measured again over each sample of this many bytes.
const SAMPLE_BYTES: u64 = 8 << 20;

/// A message counts as at least this many bytes of [`FIRST_SAMPLE_BYTES`], which bounds their
/// number.
const MIN_MESSAGE_BYTES: u64 = 1 << 10;

/// Messages that have been received and not yet processed.
pub(super) struct BufferedMessages {
    pub(super) messages: VecDeque<WriteMessage>,
    /// How the call's stream ended after `messages`, if it did.
    pub(super) end: Option<Result<(), Status>>,
}

impl BufferedMessages {
    pub(super) fn new(first: WriteMessage) -> Self {
        Self { messages: [first].into(), end: None }
    }

    /// Whether the last message of the upload has arrived.
    pub(super) fn is_complete(&self) -> bool {
        self.messages.back().is_some_and(|message| message.finish_write)
    }

    /// Receives the start of an upload, until it is complete or has shown its rate. Returns whether
    /// it is fast. `waited` is the time that the first message took.
    pub(super) async fn receive_first_sample(
        &mut self,
        requests: &mut Requests,
        waited: Duration,
    ) -> bool {
        let counted = |message: &WriteMessage| MIN_MESSAGE_BYTES.max(message.data.len() as u64);
        let began = Instant::now();
        let deadline = began + max_fast_duration(FIRST_SAMPLE_BYTES).saturating_sub(waited);
        let mut bytes: u64 = self.messages.iter().map(counted).sum();
        while bytes < FIRST_SAMPLE_BYTES && !self.is_complete() {
            match timeout_at(deadline, next(requests)).await {
                Ok(Ok(Some(message))) => {
                    bytes += counted(&message);
                    self.messages.push_back(message);
                }
                Ok(end) => {
                    self.end = Some(end.map(drop));
                    return false;
                }
                Err(_) => return false,
            }
        }
        waited + began.elapsed() <= max_fast_duration(bytes)
    }
}

/// Measures the rate of a spooled upload.
pub(super) struct ThroughputMeter {
    since: Instant,
    bytes: u64,
}

impl ThroughputMeter {
    pub(super) fn new() -> Self {
        Self { since: Instant::now(), bytes: 0 }
    }

    /// Counts received bytes. Returns true if they complete a fast sample.
    pub(super) fn count(&mut self, bytes: u64) -> bool {
        self.bytes += bytes;
        if self.bytes < SAMPLE_BYTES {
            return false;
        }
        let sample = std::mem::replace(self, Self::new());
        sample.since.elapsed() <= max_fast_duration(sample.bytes)
    }
}

/// The time that `bytes` take at [`FAST_BYTES_PER_SECOND`].
fn max_fast_duration(bytes: u64) -> Duration {
    Duration::from_micros(bytes * 1_000_000 / FAST_BYTES_PER_SECOND)
}
