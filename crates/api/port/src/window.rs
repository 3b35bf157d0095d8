//! Decides the size of each connection's HTTP/2 flow-control window (RFC 9113, section 5.2). A
//! client sends one window for each round trip, and the node must have the memory to hold it.
//!
//! Every connection has [`MIN_WINDOW_BYTES`]. The *busy* ones, which receive data at the moment,
//! share the port's spare memory equally. While half of that memory is free, the others may have
//! more too, which spares their next upload a round trip.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bbb_sync::{Budget, Reservation};
use tokio::{sync::Notify, time::sleep};

use crate::inflow::Inflow;

/// The window that every connection has at least, in bytes. HTTP/2 allows no smaller initial
/// window. All windows are powers of two, so that they seldom change.
pub(crate) const MIN_WINDOW_BYTES: u64 = 64 << 10;

/// The largest window of a connection, in bytes.
const MAX_WINDOW_BYTES: u64 = 16 << 20;

/// The largest window of one stream, in bytes. A connection with a small window gives its streams
/// less.
pub const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// How often the window of a busy connection is reviewed.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// The memory that a port's connections share beyond their smallest windows.
#[derive(Debug)]
pub(crate) struct SpareMemory {
    pub(crate) budget: Budget,
    busy_connections: AtomicU64,
    /// Wakes the idle connections that have spare memory.
    became_scarce: Notify,
}

/// The window of one connection. Its memory is released on drop.
#[derive(Debug)]
pub(crate) struct Window {
    bytes: u64,
    memory: Reservation,
    spare: Arc<SpareMemory>,
    inflow: Arc<Inflow>,
    /// Whether `spare` counts the connection as busy.
    is_busy: bool,
}

impl SpareMemory {
    pub(crate) fn new(bytes: u64) -> Arc<Self> {
        let budget = Budget::new(bytes);
        Arc::new(Self { budget, busy_connections: AtomicU64::new(0), became_scarce: Notify::new() })
    }

    fn is_scarce(&self) -> bool {
        self.budget.free_bytes() < self.budget.total_bytes() / 2
    }
}

impl Window {
    pub(crate) fn new(spare: &Arc<SpareMemory>) -> Self {
        let mut window = Self {
            bytes: MIN_WINDOW_BYTES,
            memory: Reservation::default(),
            spare: Arc::clone(spare),
            inflow: Inflow::new(MIN_WINDOW_BYTES),
            is_busy: false,
        };
        let plenty_bytes = spare.budget.free_bytes().saturating_sub(spare.budget.total_bytes() / 2);
        window.grow(round_down(MIN_WINDOW_BYTES + plenty_bytes / 2));
        window
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn inflow(&self) -> &Arc<Inflow> {
        &self.inflow
    }

    /// Waits until the window should have another size, and returns that.
    pub(crate) async fn next_size(&mut self) -> u64 {
        loop {
            self.next_review().await;
            self.set_busy(self.inflow.is_busy());
            let wanted = self.wanted_bytes();
            if wanted != self.bytes {
                return wanted;
            }
        }
    }

    /// Does nothing if another connection has taken the memory meanwhile.
    pub(crate) fn grow(&mut self, bytes: u64) {
        let Some(memory) = self.spare.budget.try_reserve(bytes - self.bytes) else { return };
        self.memory.merge(memory);
        self.set_bytes(bytes);
        if self.spare.is_scarce() {
            self.spare.became_scarce.notify_waiters();
        }
    }

    /// Shrinks as far towards `bytes` as the data that has arrived meanwhile allows.
    pub(crate) fn shrink(&mut self, bytes: u64) {
        self.set_bytes(bytes.max(self.least_bytes()));
        self.memory.shrink_to(self.bytes - MIN_WINDOW_BYTES);
    }

    async fn next_review(&self) {
        let became_scarce = self.spare.became_scarce.notified();
        let has_spare = self.bytes > MIN_WINDOW_BYTES;
        tokio::select! {
            biased;
            () = self.inflow.became_busy() => {}
            () = became_scarce, if has_spare => {}
            () = sleep(REVIEW_INTERVAL), if self.is_busy || has_spare && self.spare.is_scarce() => {}
        }
    }

    fn wanted_bytes(&self) -> u64 {
        let SpareMemory { budget, busy_connections, .. } = &*self.spare;
        // One share stays free for the next connection that becomes busy.
        let share_bytes = budget.total_bytes() / (busy_connections.load(Relaxed) + 1);
        let fair_bytes = round_down(MIN_WINDOW_BYTES + if self.is_busy { share_bytes } else { 0 });
        if fair_bytes > self.bytes {
            fair_bytes.min(round_down(self.bytes + budget.free_bytes() / 2))
        } else if self.spare.is_scarce() {
            fair_bytes.max(self.least_bytes())
        } else {
            self.bytes
        }
    }

    /// Stalled calls must leave half of a smaller window to the others.
    fn least_bytes(&self) -> u64 {
        (2 * self.inflow.occupied_bytes()).next_power_of_two().min(self.bytes)
    }

    fn set_bytes(&mut self, bytes: u64) {
        self.bytes = bytes;
        self.inflow.set_window(bytes);
    }

    fn set_busy(&mut self, is_busy: bool) {
        match (std::mem::replace(&mut self.is_busy, is_busy), is_busy) {
            (false, true) => self.spare.busy_connections.fetch_add(1, Relaxed),
            (true, false) => self.spare.busy_connections.fetch_sub(1, Relaxed),
            _ => return,
        };
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        self.set_busy(false);
    }
}

/// The window of each stream of a connection. It leaves a quarter of the connection's window to the
/// other streams, or one call that waits for memory would starve the call that holds it.
pub(crate) fn stream_window_bytes(connection_window_bytes: u64) -> u32 {
    STREAM_WINDOW_BYTES.min(connection_window_bytes as u32 / 4 * 3)
}

/// The largest window within `bytes`.
fn round_down(bytes: u64) -> u64 {
    1 << bytes.min(MAX_WINDOW_BYTES).ilog2()
}
