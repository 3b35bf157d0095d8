//! The bounds of the table in which a node keeps the operations that it accepted from its clients.

/// Size limits of a node's table of operations.
#[derive(Clone, Copy, Debug)]
pub struct TableLimits {
    /// Maximum number of unfinished operations. Further submissions are refused.
    pub unfinished: usize,
    /// Maximum number of concurrent lookups.
    pub lookups: usize,
    /// Maximum number of finished operations. Above it, the oldest are forgotten.
    pub ended: usize,
    /// Maximum total size of retained results. Above it, the oldest are forgotten.
    pub ended_bytes: usize,
}

impl Default for TableLimits {
    fn default() -> Self {
        Self { unfinished: 200_000, lookups: 1_024, ended: 10_000, ended_bytes: 64 << 20 }
    }
}
