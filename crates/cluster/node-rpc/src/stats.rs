//! Counts this node's use of its peers' caches (reads, hits, fallbacks to the bucket, location
//! hints), for the metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::ZoneBytes;

/// Peer traffic since this node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerStats {
    /// Blob reads sent to peers, including partial reads.
    pub reads: u64,
    /// `BatchReadBlobs` calls, each of which carries one or more of the reads.
    pub read_batches: u64,
    /// Reads that the peer served.
    pub hits: u64,
    /// Reads that the peer answered with NOT_FOUND.
    pub misses: u64,
    /// Blob bytes received.
    pub bytes: u64,
    /// Interrupted reads that resumed from the bucket.
    pub resumed: u64,
    /// Calls that fell back to the bucket because a peer was unreachable, slow or failing.
    pub fallbacks: u64,
    /// Calls skipped because the peer's circuit breaker was open.
    pub skipped_by_breaker: u64,
    /// `Locate` calls to owners.
    pub locates: u64,
    /// Pending write-backs that were copied to another node.
    pub copies: u64,
    /// Hints delivered to owners.
    pub hints_sent: u64,
    /// Calls that carried hints.
    pub hint_calls: u64,
    /// Hints dropped because the queue was full or the call failed.
    pub hints_dropped: u64,
    /// Hints received.
    pub hints_received: u64,
    /// Hints currently cached.
    pub hints: u64,
    /// All bytes of the connections that this node opened.
    pub zone_bytes: ZoneBytes,
}

/// The live counters behind [`PeerStats`].
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) reads: AtomicU64,
    pub(crate) read_batches: AtomicU64,
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) resumed: AtomicU64,
    pub(crate) fallbacks: AtomicU64,
    pub(crate) skipped_by_breaker: AtomicU64,
    pub(crate) locates: AtomicU64,
    pub(crate) copies: AtomicU64,
    pub(crate) hints_sent: AtomicU64,
    pub(crate) hint_calls: AtomicU64,
    pub(crate) hints_dropped: AtomicU64,
    pub(crate) hints_received: AtomicU64,
}

impl Counters {
    pub(crate) fn stats(&self) -> PeerStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PeerStats {
            reads: read(&self.reads),
            read_batches: read(&self.read_batches),
            hits: read(&self.hits),
            misses: read(&self.misses),
            bytes: read(&self.bytes),
            resumed: read(&self.resumed),
            fallbacks: read(&self.fallbacks),
            skipped_by_breaker: read(&self.skipped_by_breaker),
            locates: read(&self.locates),
            copies: read(&self.copies),
            hints_sent: read(&self.hints_sent),
            hint_calls: read(&self.hint_calls),
            hints_dropped: read(&self.hints_dropped),
            hints_received: read(&self.hints_received),
            hints: 0,
            zone_bytes: ZoneBytes::default(),
        }
    }
}

pub(crate) fn add(counter: &AtomicU64, count: u64) {
    counter.fetch_add(count, Ordering::Relaxed);
}
