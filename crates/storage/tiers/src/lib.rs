//! A node's storage: [`Tiered`] combines the local cache on disk with a backing store, the bucket or a peer.
//!
//! The crate also re-exports the traits (`bbb-store`), both stores (`bbb-disk`, `bbb-bucket`) and the logs (`bbb-logs`)
//! for code that assembles them. It knows nothing of gRPC or workers.

mod tiered;

pub use bbb_bucket::{
    Bucket, BucketError, BucketLocation, BucketSettings, BucketStats, LocationError,
    MIN_EXPIRE_AFTER, Mark, MarkError, Objects, RetentionFinding, RetentionKind, aws_endpoint,
    aws_region, inspection,
};
pub use bbb_disk::{
    Disk, DiskHealth, DiskSettings, DiskStats, ExternalEntries, ExternalEntry, ExternalPin,
    LocalFile, LocalFiles, OpenError, Reservation, SMALL_BLOB_BYTES, Synced, write_durably,
};
pub use bbb_logs::{
    ActionLogs, JournalFolder, LocalLogs, LogBytes, LogError, LogPiece, LogStores, Logs, PagesOf,
    Written,
};
pub use bbb_store::{
    ActionCache, ActionResult, Blob, Cas, CasExt, Complete, Content, Encoding, Error, Found,
    HashedFile, Instances, MAX_MESSAGE_BYTES, PinnedFile, READ_CHUNK_BYTES, Result, Source,
    SourceContent, Stores, Subtree, Totals, TreeCache, TreeError, Trees, Walk, Wanted,
    journal::{EntryName, JournalStore},
    zstd,
};
pub use tiered::{
    BackingStore, PendingEntries, PendingSince, PendingWriteBacks, Tiered, TieredSettings,
    WriteBackSettings,
};

/// The conformance suites of the traits and a bucket that fails on demand, for tests.
#[cfg(feature = "conformance")]
pub mod conformance {
    pub use bbb_bucket::{
        faulty::{Faults, Faulty},
        hostile,
    };
    pub use bbb_store::conformance::*;
}
