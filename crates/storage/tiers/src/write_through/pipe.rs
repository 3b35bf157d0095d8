//! The bounded channels through which `write_through` feeds a client's upload to both tiers, and
//! the timer that detects a slow client.

use std::{io, time::Duration};

use bbb_store::SourceStream;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::{
    sync::mpsc,
    time::{self, Instant},
};

/// The most pieces of a stream that are buffered for each tier.
const PIPE_PIECES: usize = 2;

/// The total time that an upload waits for the client per [`WINDOW_BYTES`] of input.
const CLIENT_WAIT_BUDGET: Duration = Duration::from_secs(5);
const WINDOW_BYTES: u64 = 8 << 20;

/// The rest of a stream, which goes only to the local cache.
pub(super) struct RemainingInput {
    pub(super) input: SourceStream,
    pub(super) local: mpsc::Sender<io::Result<Bytes>>,
}

impl RemainingInput {
    pub(super) async fn forward(mut self) {
        while let Some(piece) = self.input.next().await
            && self.local.send(piece).await.is_ok()
        {}
    }
}

/// A client's stream with its remaining wait budget.
pub(super) struct TimedInput {
    pub(super) input: SourceStream,
    wait_left: Duration,
    /// The bytes still to arrive before the wait budget is reset.
    window_bytes_left: u64,
}

/// The client has used up its wait budget, and the local cache still accepts its input.
pub(super) struct SlowClient;

impl TimedInput {
    pub(super) fn new(input: SourceStream) -> Self {
        Self { input, wait_left: CLIENT_WAIT_BUDGET, window_bytes_left: WINDOW_BYTES }
    }

    /// Returns the next piece. Waits without a limit if the pipe to the local cache is closed,
    /// because the upload could then not restart from a local copy.
    pub(super) async fn next(
        &mut self,
        local: &mpsc::Sender<io::Result<Bytes>>,
    ) -> Option<Result<io::Result<Bytes>, SlowClient>> {
        let began = Instant::now();
        let piece = match time::timeout(self.wait_left, self.input.next()).await {
            Ok(piece) => piece?,
            Err(_) if !local.is_closed() => return Some(Err(SlowClient)),
            Err(_) => self.input.next().await?,
        };
        self.wait_left = self.wait_left.saturating_sub(began.elapsed());
        self.window_bytes_left = self
            .window_bytes_left
            .saturating_sub(piece.as_ref().map_or(0, |piece| piece.len() as u64));
        if self.window_bytes_left == 0 {
            (self.wait_left, self.window_bytes_left) = (CLIENT_WAIT_BUDGET, WINDOW_BYTES);
        }
        Some(Ok(piece))
    }
}

/// Clones a piece. `io::Error` is not `Clone`, so an error keeps only its kind and message.
pub(super) fn clone_piece(piece: &io::Result<Bytes>) -> io::Result<Bytes> {
    match piece {
        Ok(bytes) => Ok(bytes.clone()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    }
}

pub(super) fn pipe() -> (mpsc::Sender<io::Result<Bytes>>, SourceStream) {
    let (sender, mut receiver) = mpsc::channel(PIPE_PIECES);
    (sender, stream::poll_fn(move |context| receiver.poll_recv(context)).boxed())
}
