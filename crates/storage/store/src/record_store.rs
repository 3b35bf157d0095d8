//! The trait of the stores that keep action results and [named records](crate::Record).
//!
//! Every stored format keeps both as `ActionResult` messages under digests, so a store does not
//! tell them apart.

use std::{fmt, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_reapi::proto::reapi::ActionResult;

use crate::Result;

/// The results and records of one instance. They expire when unused, and before their blobs.
///
/// Stores and their layers implement these methods. Everyone else calls `get`, `put` and `delete`
/// on `dyn Records`, or uses an [`ActionCache`](crate::ActionCache).
///
/// A store does not check that the blobs exist; [`Complete`](crate::Complete) does. Every method
/// fails with [`Error::Unavailable`](crate::Error::Unavailable) on a fault, and a write with
/// [`Error::Full`](crate::Error::Full) if there is no space. A change is durable on return.
#[dyn_async]
pub trait Records: Send + Sync + fmt::Debug + fmt::Display + 'static {
    /// Reads a message. Counts as a use of it.
    async fn get_message(&self, section: Section, key: Digest)
    -> Result<Option<Arc<ActionResult>>>;

    /// Stores a message, replacing any older one.
    async fn put_message(&self, section: Section, key: Digest, message: ActionResult)
    -> Result<()>;

    /// Deletes a message, if there is one.
    async fn delete_message(&self, section: Section, key: Digest) -> Result<()>;
}

/// A separate key space within a store. The sections are part of the stored formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Section {
    /// Action results, by the digest of the action.
    Results,
    /// Pages of the index of finished logs.
    LogPages,
    /// All other named records. Stores call this section `asset`.
    Records,
}

impl Section {
    /// Every section, in the order of its discriminant.
    pub const ALL: [Self; 3] = [Self::Results, Self::LogPages, Self::Records];
}
