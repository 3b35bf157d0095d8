//! Completeness checking for action results and asset records.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use bbb_digest::Digest;

use crate::{ActionCache, ActionResult, Cas, Error, Result, Trees, trees::TreeError};

/// An action cache layer that stores and serves a result only if all the blobs it references are in
/// the CAS. Serving a result counts as a use of those blobs.
pub struct Complete {
    results: Arc<dyn ActionCache>,
    cas: Arc<dyn Cas>,
    trees: Arc<Trees>,
    on_incomplete: Box<dyn Fn(Digest) + Send + Sync>,
}

impl Complete {
    /// Wraps `results`. `trees` must read from `cas`.
    pub fn new(results: Arc<dyn ActionCache>, cas: Arc<dyn Cas>, trees: Arc<Trees>) -> Self {
        Self { results, cas, trees, on_incomplete: Box::new(|_| ()) }
    }

    /// Calls `report` with each action whose result is withheld because a blob is missing.
    #[must_use]
    pub fn on_incomplete(self, report: impl Fn(Digest) + Send + Sync + 'static) -> Self {
        Self { on_incomplete: Box::new(report), ..self }
    }

    /// Lists the blobs that a result references and finds the missing ones. Counts as a use of the
    /// rest.
    async fn look_up(&self, action: Digest, result: &ActionResult) -> Result<Needs> {
        match self.trees.closure(action, result).await {
            Ok(needed) => {
                let missing = self.touch(&needed).await?;
                Ok(Needs { needed, missing })
            }
            Err(TreeError::Storage(Error::Missing(digest))) => {
                Ok(Needs { needed: vec![digest], missing: vec![digest] })
            }
            Err(TreeError::Storage(error)) => Err(error),
            Err(TreeError::Invalid { digest, invalid }) => {
                Err(Error::Unreadable { digest, what: invalid.to_string() })
            }
        }
    }

    /// Marks the blobs as used and returns the missing ones.
    async fn touch(&self, blobs: &[Digest]) -> Result<Vec<Digest>> {
        if blobs.is_empty() { Ok(Vec::new()) } else { self.cas.find_missing(blobs).await }
    }
}

struct Needs {
    needed: Vec<Digest>,
    missing: Vec<Digest>,
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for Complete {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        let Some(result) = self.results.get(action).await? else { return Ok(None) };
        match self.look_up(action, &result).await {
            Ok(Needs { missing, .. }) if missing.is_empty() => Ok(Some(result)),
            Ok(Needs { missing, .. }) => {
                tracing::debug!(%action, missing = missing.len(), "Result references missing blobs; reporting a miss");
                (self.on_incomplete)(action);
                Ok(None)
            }
            // A result with invalid messages can never be served, so treat it as a miss.
            Err(Error::Unreadable { digest, what }) => {
                tracing::warn!(%action, %digest, what, "Result is unreadable; reporting a miss");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        let Needs { needed, missing } = self.look_up(action, &result).await?;
        if !missing.is_empty() {
            return Err(Error::Incomplete(missing));
        }
        self.results.put(action, result).await?;
        // Touch the blobs again, so that an LRU store evicts the result before them. `get` detects
        // any blob that was lost in between.
        self.touch(&needed).await?;
        Ok(())
    }
}

impl fmt::Display for Complete {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "complete({})", self.results)
    }
}

impl fmt::Debug for Complete {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
