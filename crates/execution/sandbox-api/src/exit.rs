//! How a command has ended, and what it has used.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// How a command terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// It exited with this code. 127 and 126, with a line on its stderr, also stand for a program
    /// that was not found or could not be executed.
    Exited(i32),
    /// This signal killed it.
    Signaled(i32),
}

impl Status {
    /// The exit code as a shell reports it: 128 plus the signal number for a killed command.
    #[must_use]
    pub fn code(self) -> i32 {
        match self {
            Status::Exited(code) => code,
            Status::Signaled(signal) => 128 + signal,
        }
    }
}

/// The result of a command that exited or was killed. None of its processes remain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    /// The status of the main process.
    pub status: Status,
    /// Whether the command exceeded its timeout.
    pub timed_out: bool,
    /// Whether [`crate::Limits::memory_bytes`] killed one of its processes. Other out-of-memory
    /// kills are an [`crate::Error`].
    pub out_of_memory: bool,
    /// Set if the command may have had another result in a plain folder. It is then stopped early.
    pub overlay_effect: Option<OverlayEffect>,
    /// When the command was started, by the host's clock.
    pub started: SystemTime,
    /// Resource usage.
    pub usage: Usage,
}

impl Exit {
    /// Whether the command has exited with 0 within its timeout.
    #[must_use]
    pub fn has_passed(&self) -> bool {
        self.status.code() == 0 && !self.timed_out
    }
}

/// What a command has done that works differently in an overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverlayEffect {
    /// It tried to rename a directory of a lower layer, which fails with EXDEV.
    Rename,
    /// It linked a file of a lower layer. The link has another inode number.
    Link,
    /// It started a 32-bit program with a [`crate::TopLayer`], whose inode numbers need more bits.
    WideInodes,
    /// A call could not be looked at, or a signal has interrupted it meanwhile.
    Unknown,
}

/// The resource usage of all processes of an action.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// From the command's start to its end.
    pub wall: Duration,
    /// Processor time in user mode.
    pub user: Duration,
    /// Processor time in the kernel.
    pub system: Duration,
    /// The largest resident set of any one process, in bytes.
    pub max_rss_bytes: u64,
    /// The most memory that all processes had at one time, in bytes. Without cgroups it is measured
    /// only just after a kill for lack of memory.
    pub peak_memory_bytes: Option<u64>,
    /// Bytes read from block devices.
    pub read_bytes: u64,
    /// Bytes written to block devices.
    pub written_bytes: u64,
    /// Page faults without I/O.
    pub minor_faults: u64,
    /// Page faults with I/O.
    pub major_faults: u64,
    /// Context switches to wait for something.
    pub voluntary_switches: u64,
    /// Context switches forced by the scheduler.
    pub involuntary_switches: u64,
}
