//! An action cache layer that confines a client's results to its scope, such as a pull request,
//! while the client still reads the shared results.
//!
//! A scoped result is stored in the shared action cache, under a derived key that no action has.
//! Tiers, peers and expiry therefore need not know scopes, and a scope costs one more lookup.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;

use crate::{ActionCache, ActionResult, Provenance, Result};

/// Reads the results of a scope, then the shared ones, and writes only those of the scope.
#[derive(Debug)]
pub struct Scoped {
    shared: Arc<dyn ActionCache>,
    scope: Arc<str>,
    lifetime: Duration,
}

impl Scoped {
    /// The scope of rechecks, which execute cached actions again. No policy can give it to a
    /// client, because of the control character.
    pub const RECHECK: &str = "\trecheck";

    /// Wraps `shared`. The scope's own results are misses once their [`Provenance`] is older than
    /// `lifetime`.
    pub fn new(shared: Arc<dyn ActionCache>, scope: Arc<str>, lifetime: Duration) -> Self {
        Self { shared, scope, lifetime }
    }

    /// The key of the result of `action` in `scope`. Keys are stored, so the derivation must not
    /// change.
    pub fn key(scope: &str, action: Digest) -> Digest {
        // No protobuf message begins with 0, so no action has this digest.
        let size = action.size_bytes().to_le_bytes();
        let parts = [b"\0bbb scope 1\0", action.hash(), &size, scope.as_bytes()];
        Digest::of(action.function(), &parts.concat())
    }

    fn is_fresh(&self, result: &ActionResult) -> bool {
        Provenance::of(result).is_some_and(|provenance| {
            let now = UNIX_EPOCH.elapsed().unwrap_or_default();
            now.saturating_sub(Duration::from_millis(provenance.written_ms)) < self.lifetime
        })
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for Scoped {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        match self.shared.get(Self::key(&self.scope, action)).await? {
            Some(own) if self.is_fresh(&own) => Ok(Some(own)),
            _ => self.shared.get(action).await,
        }
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        self.shared.put(Self::key(&self.scope, action), result).await
    }
}

impl fmt::Display for Scoped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "scope {:?} of {}", self.scope, self.shared)
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;

    use super::*;
    use crate::{ResultRecords, conformance::MemoryRecords};

    fn result(exit_code: i32) -> ActionResult {
        let mut result = ActionResult { exit_code, ..ActionResult::default() };
        Provenance::default().attach(&mut result);
        result
    }

    #[tokio::test]
    async fn a_scope_reads_its_own_until_they_expire_and_writes_nowhere_else() {
        let shared: Arc<dyn ActionCache> = Arc::new(ResultRecords(MemoryRecords::default()));
        let scope = |name: &str, lifetime| Scoped::new(Arc::clone(&shared), name.into(), lifetime);
        let action = Digest::of(Function::Sha256, b"action");
        let code =
            async |cache: &dyn ActionCache| cache.get(action).await.unwrap().unwrap().exit_code;
        shared.put(action, result(1)).await.unwrap();
        scope("a", Duration::MAX).put(action, result(2)).await.unwrap();
        assert_eq!(code(&scope("a", Duration::MAX)).await, 2);
        assert_eq!(code(&scope("a", Duration::ZERO)).await, 1);
        assert_eq!(code(&scope("b", Duration::MAX)).await, 1);
        assert_eq!(code(&*shared).await, 1);
    }

    #[test]
    fn the_key_never_changes() {
        let key = Scoped::key("a", Digest::empty(Function::Sha256));
        assert_eq!(
            key.hex().as_str(),
            "90cdb449611f5cc4fb69f72eea9b36c0f2331434906b877d47a1f6acb477e01c"
        );
    }
}
