//! Listens for the signals that start a node's shutdown.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The signals that end a node: SIGTERM and SIGINT.
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

/// The signal handlers could not be installed.
#[derive(Debug, thiserror::Error)]
#[error("cannot install signal handlers")]
pub struct SignalsError(#[from] io::Error);

impl Signals {
    /// Installs handlers that replace the signals' default actions.
    ///
    /// # Errors
    /// If the operating system refuses.
    pub fn listen() -> Result<Self, SignalsError> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}
