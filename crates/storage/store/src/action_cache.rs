//! The trait that every action cache layer implements, and its implementation over a store of
//! records.

use std::{fmt, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;

pub use bbb_reapi::proto::reapi::ActionResult;

use crate::{Records, Result, Section};

/// Stores action results by action digest.
///
/// The [`Complete`](crate::Complete) layer ensures that a served result's outputs are in the CAS.
#[dyn_async]
pub trait ActionCache: Send + Sync + fmt::Debug + fmt::Display + 'static {
    /// The result of an action, if one is known. Counts as a use of it.
    ///
    /// # Errors
    /// [`Error::Unavailable`](crate::Error::Unavailable) on any fault.
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>>;

    /// Stores a result, replacing any older one. The result is durable on return.
    ///
    /// # Errors
    /// [`Error::Incomplete`](crate::Error::Incomplete) if referenced blobs are missing,
    /// [`Error::Full`](crate::Error::Full) if there is no space,
    /// [`Error::Unavailable`](crate::Error::Unavailable) on any other fault.
    async fn put(&self, action: Digest, result: ActionResult) -> Result<()>;
}

/// Adapts [`Section::Results`] of a record store to the [`ActionCache`] trait.
#[derive(Debug)]
pub struct ResultRecords<R>(pub R);

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl<R: Records> ActionCache for ResultRecords<R> {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        self.0.get_message(Section::Results, action).await
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        self.0.put_message(Section::Results, action, result).await
    }
}

impl<R: Records> fmt::Display for ResultRecords<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
