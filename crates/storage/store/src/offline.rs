//! An action cache layer for clients whose actions are not permitted to use the network.
//!
//! The actions of these clients run without the network, even on a worker that gives it to all
//! other actions. They may then give another result, so it is stored under a separate key, which
//! only these clients look up.

use std::{fmt, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;

use crate::{ActionCache, ActionResult, Result, Scoped};

/// Looks up an action's usual result first, then the result of an execution without network access.
#[derive(Debug)]
pub struct WithOffline(pub Arc<dyn ActionCache>);

impl WithOffline {
    /// The cache key for the result of `action` without network access. Keys are stored, so the
    /// derivation must not change.
    pub fn key(action: Digest) -> Digest {
        // No policy can give a client this scope, because of the control character.
        Scoped::key("\toffline", action)
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for WithOffline {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        match self.0.get(action).await? {
            Some(result) => Ok(Some(result)),
            None => self.0.get(Self::key(action)).await,
        }
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        self.0.put(action, result).await
    }
}

impl fmt::Display for WithOffline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "with offline({})", self.0)
    }
}
