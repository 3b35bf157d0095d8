//! The storage traits, the blob types that they exchange, and directory trees read through them.
//!
//! [`Cas`] stores blobs, [`ActionCache`] action results, and [`Records`] both results and named
//! values. A node's disk implements [`LocalStore`] and [`QueueStore`]; the bucket implements
//! [`BackingStores`].
//!
//! A *record* is a named value that expires like an action result, such as a remote asset or a
//! resolved image. A result's [`Provenance`] says who wrote it, and how.
//!
//! Every implementation serves only bytes whose hash was checked on the way in, never reports a
//! fault as a miss, and bounds every buffer. [`conformance`] tests these guarantees.
//!
//! The stores themselves are in `bbb-disk` and `bbb-bucket`; `bbb-tiers` combines them.

mod action_cache;
pub mod attributes;
mod backing;
mod blob;
mod blocking;
mod buffer;
mod cas;
mod closed;
mod complete;
mod error;
mod file_source;
mod instances;
mod local;
mod offline;
mod provenance;
mod queue;
mod read;
mod record_store;
mod records;
mod scoped;
mod segment;
mod source;
mod transfers;
mod trees;
mod trusted;
pub mod write_time;

pub mod bundle;
pub mod checked;
pub mod chunking;
pub mod conformance;
pub mod journal;
pub mod saved_tree;
pub mod zstd;

pub use action_cache::{ActionCache, ActionResult, ResultRecords};
pub use backing::{BackingStore, BackingStores, BucketIndex, SharedStore};
pub use blob::{Blob, Content, Encoding, FileGuard, PinnedFile, ReadOptions};
pub use blocking::{blocking, blocking_io};
pub use buffer::READ_CHUNK_BYTES;
pub use cas::{Cas, CasExt};
pub use closed::DenyAll;
pub use complete::Complete;
pub use error::{Error, Result};
pub use file_source::open_as_source;
pub use instances::{Instances, Stores};
pub use local::{GrowingBlob, LocalCache, LocalFiles, LocalStore, PinnedBlob, Spool};
pub use offline::WithOffline;
pub use provenance::{MadeWith, Provenance, ResolvedTag, Reused};
pub use queue::{EntryKind, OnAdded, QueueEntry, QueueStore, RetainedSpace};
pub use record_store::{Records, Section};
pub use records::{Namespace, Record, RecordName};
pub use scoped::Scoped;
pub use segment::segment;
pub use source::{HashedFile, Source, SourceContent, SourceStream};
pub use transfers::TransferPlan;
pub use trees::{
    CachedPages, MAX_MESSAGE_BYTES, PRESENCE_TTL, Subtree, Totals, TreeCache, TreeError,
    TreePresence, Trees, Walk,
};
pub use trusted::{TrustCutoff, Trusted, Withdrawal};
