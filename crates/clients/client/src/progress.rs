//! The progress bar of the `cache` subcommands' transfers. It is drawn on stderr, if that is a
//! terminal.

use std::{
    io::{self, IsTerminal as _, Write as _},
    sync::Mutex,
    time::{Duration, Instant},
};

use bbb_platform::decimal::format_bytes;
use bbb_sync::lock;

const WIDTH: u64 = 30;
const REDRAW_EVERY: Duration = Duration::from_millis(100);

/// Counts the bytes of a transfer. The default draws nothing.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// `None` if no bar is drawn.
    label: Option<&'static str>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    done_bytes: u64,
    total_bytes: u64,
    last_drawn: Option<Instant>,
}

impl Progress {
    pub(crate) fn new(label: &'static str) -> Self {
        Self { label: io::stderr().is_terminal().then_some(label), state: Mutex::default() }
    }

    /// Adds to the bytes that are to be moved.
    pub(crate) fn expect_bytes(&self, bytes: u64) {
        lock(&self.state).total_bytes += bytes;
    }

    pub(crate) fn advance(&self, bytes: u64) {
        let mut state = lock(&self.state);
        state.done_bytes += bytes;
        let Some(label) = self.label else { return };
        if state.last_drawn.is_some_and(|last_drawn| last_drawn.elapsed() < REDRAW_EVERY) {
            return;
        }
        state.last_drawn = Some(Instant::now());
        let filled = (state.done_bytes * WIDTH / state.total_bytes.max(1)).min(WIDTH);
        let bar = "#".repeat(filled as usize) + &"-".repeat((WIDTH - filled) as usize);
        let [done, total] = [state.done_bytes, state.total_bytes].map(format_bytes);
        let _closed = write!(io::stderr(), "\r\x1b[K{label} [{bar}] {done} of {total}");
    }

    pub(crate) fn done_bytes(&self) -> u64 {
        lock(&self.state).done_bytes
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if lock(&self.state).last_drawn.is_some() {
            let _closed = write!(io::stderr(), "\r\x1b[K");
        }
    }
}
