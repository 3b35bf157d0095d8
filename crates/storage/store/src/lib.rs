//! The storage traits, [`Cas`] and [`ActionCache`], the blob types they exchange, and directory trees read through them.
//!
//! Every implementation promises that it serves no byte whose hash was not checked on the way in, never reports a
//! fault as a miss, and bounds every buffer. The `conformance` feature has the test suite for these promises.
//!
//! The stores themselves are in `bbb-disk` and `bbb-bucket`; `bbb-tiers` combines them.

mod action_cache;
mod blob;
mod blocking;
mod buffer;
mod cas;
mod complete;
mod error;
mod instances;
mod read;
mod segment;
mod source;
mod trees;
mod trusted;

pub mod checked;
#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
pub mod journal;
pub mod zstd;

pub use action_cache::{ActionCache, ActionResult};
pub use blob::{Blob, Content, Encoding, FileGuard, PinnedFile, Wanted};
pub use blocking::blocking;
pub use cas::{Cas, CasExt};
pub use complete::Complete;
pub use error::{Error, Result};
pub use instances::{Instances, Stores};
pub use read::READ_CHUNK_BYTES;
pub use segment::segment;
pub use source::{HashedFile, Source, SourceContent, SourceStream};
pub use trees::{
    Found, KeptPages, MAX_MESSAGE_BYTES, SEEN_FOR, Subtree, Totals, TreeCache, TreeError, Trees,
    Walk,
};
pub use trusted::{TrustCutoff, Trusted};
