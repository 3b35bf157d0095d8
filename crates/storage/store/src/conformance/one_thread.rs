//! Support for cancellation tests: a runtime with a single blocking thread that a test can stall.

use std::sync::mpsc;

/// Runs `test` on a runtime with one blocking thread.
pub fn run<T>(test: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.max_blocking_threads(1).enable_all().build().unwrap().block_on(test)
}

/// Occupies the blocking thread until the sender is dropped. Queued work then runs in FIFO order.
///
/// Returns once earlier work has ended. Otherwise a disk store's write loop that is still running
/// would pick up the test's writes, which are meant to stall.
#[must_use]
pub fn occupy_thread() -> mpsc::Sender<()> {
    let (release, released) = mpsc::channel();
    let (running, has_started) = mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || {
        drop(running);
        released.recv()
    });
    let _closed = has_started.recv();
    release
}
