//! Statistics of a node's persistent workers, for its metrics.

/// The processes at one moment, and counts of the actions so far that asked for a persistent
/// worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PersistentStats {
    /// Processes that start or work on a request.
    pub busy: usize,
    /// Processes that wait for a request.
    pub idle: usize,
    /// The resident memory of the idle ones.
    pub idle_bytes: u64,
    /// Actions that were the first request of a process.
    pub first_requests: u64,
    /// Actions that a process answered after earlier ones.
    pub later_requests: u64,
    /// Actions that ran as plain commands instead.
    pub one_shot_executions: u64,
}
