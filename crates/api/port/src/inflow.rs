//! Tracks how the calls of one HTTP/2 connection use its flow-control window: how fast they read,
//! and how much of it they occupy with data that they have not read yet.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_sync::lock;
use h2::{FlowControl, StreamId};
use tokio::{sync::Notify, time::Instant};

/// A connection whose calls read this much within [`BURST`] is busy. That is half of the smallest
/// window of a stream.
const BURST_BYTES: usize = 24 << 10;
const BURST: Duration = Duration::from_millis(250);

/// How long a connection counts as busy after a burst. It exceeds the round trip of a long link.
const BUSY_FOR: Duration = Duration::from_secs(1);

/// Waiting calls may occupy their connection's window divided by this.
const WAITING_DIVISOR: u64 = 2;

/// A call that receives at most this many bytes may always wait.
const NEGLIGIBLE_BYTES: u64 = 1 << 10;

/// The incoming data of one connection.
#[derive(Debug)]
pub(crate) struct Inflow {
    state: Mutex<State>,
    became_busy: Notify,
}

#[derive(Debug)]
struct State {
    window_bytes: u64,
    /// The streams whose requests are still being read.
    streams: HashMap<StreamId, FlowControl>,
    /// What the calls that wait for memory may receive.
    waiting_bytes: u64,
    burst_began: Instant,
    burst_bytes: usize,
    busy_until: Instant,
    last_heard: Instant,
}

impl Inflow {
    pub(crate) fn new(window_bytes: u64) -> Arc<Self> {
        let now = Instant::now();
        let state = State {
            window_bytes,
            streams: HashMap::new(),
            waiting_bytes: 0,
            burst_began: now,
            burst_bytes: 0,
            busy_until: now,
            last_heard: now,
        };
        Arc::new(Self { state: Mutex::new(state), became_busy: Notify::new() })
    }

    pub(crate) fn set_window(&self, bytes: u64) {
        lock(&self.state).window_bytes = bytes;
    }

    pub(crate) fn add_stream(&self, stream: FlowControl) {
        let mut state = lock(&self.state);
        state.streams.insert(stream.stream_id(), stream);
        state.last_heard = Instant::now();
    }

    pub(crate) fn remove_stream(&self, id: StreamId) {
        lock(&self.state).streams.remove(&id);
    }

    /// Records that a call has read `bytes`.
    pub(crate) fn record_read(&self, bytes: usize) {
        let (mut state, now) = (lock(&self.state), Instant::now());
        state.last_heard = now;
        if now > state.burst_began + BURST {
            (state.burst_began, state.burst_bytes) = (now, 0);
        }
        state.burst_bytes += bytes;
        if state.burst_bytes >= BURST_BYTES {
            if state.busy_until <= now {
                self.became_busy.notify_one();
            }
            state.busy_until = now + BUSY_FOR;
        }
    }

    pub(crate) fn is_busy(&self) -> bool {
        Instant::now() < lock(&self.state).busy_until
    }

    pub(crate) async fn became_busy(&self) {
        self.became_busy.notified().await;
    }

    pub(crate) fn record_sign_of_life(&self) {
        lock(&self.state).last_heard = Instant::now();
    }

    /// When the last call, data or pong arrived, or the client last took data that had to wait.
    pub(crate) fn last_heard(&self) -> Instant {
        lock(&self.state).last_heard
    }

    /// How much of the window holds unread data, or is promised to waiting calls.
    pub(crate) fn occupied_bytes(&self) -> u64 {
        let state = lock(&self.state);
        let unread_bytes: usize = state.streams.values().map(FlowControl::used_capacity).sum();
        state.waiting_bytes.max(unread_bytes as u64)
    }

    /// Tells the client of all that the calls have read. h2 does that only as a call reads more, so
    /// a stream whose window has shrunk to nothing would wait forever.
    pub(crate) fn send_window_updates(&self) {
        for stream in lock(&self.state).streams.values_mut() {
            let _nothing_to_exceed = stream.release_capacity(0);
        }
    }
}

/// Bounds the unread data of one connection's calls that wait for memory. Every HTTP/2 request has
/// it as an extension.
///
/// That data occupies the flow-control window. If it filled the window, calls that hold memory
/// could not receive data and would never release their memory. One call may always wait.
#[derive(Clone, Debug)]
pub struct WaitBudget(pub(crate) Arc<Inflow>);

/// A waiting call's part of the window, released on drop. The default is empty.
#[derive(Debug, Default)]
pub struct WaitPermit(Option<(Arc<Inflow>, u64)>);

impl WaitBudget {
    /// Admits a waiting call that may receive `bytes`, if the budget allows.
    pub fn admit(&self, bytes: u64) -> Option<WaitPermit> {
        if bytes <= NEGLIGIBLE_BYTES {
            return Some(WaitPermit::default());
        }
        let mut state = lock(&self.0.state);
        let fits = state.waiting_bytes + bytes <= state.window_bytes / WAITING_DIVISOR;
        (fits || state.waiting_bytes == 0).then(|| {
            state.waiting_bytes += bytes;
            WaitPermit(Some((Arc::clone(&self.0), bytes)))
        })
    }
}

impl Drop for WaitPermit {
    fn drop(&mut self) {
        if let Some((inflow, bytes)) = &self.0 {
            lock(&inflow.state).waiting_bytes -= bytes;
        }
    }
}
