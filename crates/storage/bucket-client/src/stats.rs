//! Counts a node's requests to the bucket, their bytes and faults, and its garbage collection work,
//! for metrics and logs.

use std::sync::atomic::{AtomicU64, Ordering};

use super::attempts::Attempts;

/// The tier's counters since startup. Request counts include retries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BucketStats {
    /// Reads of an object or a range of one.
    pub get: u64,
    /// HEAD requests.
    pub head: u64,
    /// Writes of whole objects.
    pub put: u64,
    /// Writes of parts of objects.
    pub part: u64,
    /// Requests that create, complete or abort a multipart upload.
    pub multipart: u64,
    /// Deletions.
    pub delete: u64,
    /// Listings, by page where the store has pages.
    pub list: u64,
    /// Copies within the bucket.
    pub copy: u64,
    /// Body bytes received.
    pub bytes_in: u64,
    /// Body bytes sent.
    pub bytes_out: u64,
    /// Requests that were retried after a fault.
    pub retries: u64,
    /// Requests that ended in a fault: time-outs, server errors, broken connections.
    pub faults: u64,
    /// Objects found damaged.
    pub damaged: u64,
    /// Objects that were renewed, so that they do not expire.
    pub renewed: u64,
    /// Objects that this node listed during garbage collection.
    pub listed: u64,
    /// Objects that this node deleted during garbage collection.
    pub expired: u64,
    /// Deletion candidates that the final check found in use.
    pub spared: u64,
    /// Objects that the collector failed to check or delete.
    pub left: u64,
    /// Collection rounds that this node finished.
    pub rounds: u64,
}

impl BucketStats {
    /// All requests.
    pub const fn requests(&self) -> u64 {
        self.get
            + self.head
            + self.put
            + self.part
            + self.multipart
            + self.delete
            + self.list
            + self.copy
    }
}

/// The kinds of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`BucketStats` describes each")]
pub enum Request {
    Get,
    Head,
    Put,
    Part,
    Multipart,
    Delete,
    List,
    Copy,
}

impl Request {
    /// The value of the label `op`.
    pub(super) const fn name(self) -> &'static str {
        ["get", "head", "put", "part", "multipart", "delete", "list", "copy"][self as usize]
    }
}

/// The live counters behind [`BucketStats`].
#[derive(Debug, Default)]
#[expect(missing_docs, reason = "`BucketStats` describes each")]
pub struct Counters {
    requests: [AtomicU64; 8],
    pub attempts: Attempts,
    pub bytes_in: AtomicU64,
    pub bytes_out: AtomicU64,
    pub retries: AtomicU64,
    pub faults: AtomicU64,
    pub damaged: AtomicU64,
    pub renewed: AtomicU64,
    pub listed: AtomicU64,
    pub expired: AtomicU64,
    pub spared: AtomicU64,
    pub left: AtomicU64,
    pub rounds: AtomicU64,
}

impl Counters {
    /// Counts a request.
    pub fn request(&self, request: Request) {
        add(&self.requests[request as usize], 1);
    }

    /// The current values.
    pub fn stats(&self) -> BucketStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let of = |request: Request| read(&self.requests[request as usize]);
        BucketStats {
            get: of(Request::Get),
            head: of(Request::Head),
            put: of(Request::Put),
            part: of(Request::Part),
            multipart: of(Request::Multipart),
            delete: of(Request::Delete),
            list: of(Request::List),
            copy: of(Request::Copy),
            bytes_in: read(&self.bytes_in),
            bytes_out: read(&self.bytes_out),
            retries: read(&self.retries),
            faults: read(&self.faults),
            damaged: read(&self.damaged),
            listed: read(&self.listed),
            expired: read(&self.expired),
            spared: read(&self.spared),
            left: read(&self.left),
            rounds: read(&self.rounds),
            renewed: read(&self.renewed),
        }
    }
}

/// Adds to a counter.
pub fn add(counter: &AtomicU64, count: u64) {
    counter.fetch_add(count, Ordering::Relaxed);
}
