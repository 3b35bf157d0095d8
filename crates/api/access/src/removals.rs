//! Lets an administrator remove one action cache entry, for all clients and in all scopes.
//!
//! No store can list the scopes that have a result. So a removal stores two results: a *tombstone*
//! replaces the shared result, and a *marker* under a derived key has the time of the removal. A
//! scope's own result is a miss unless it is newer than that marker. Neither names a writer, so
//! distrusting an administrator or a node brings nothing back.

use std::{fmt, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionCache, ActionResult, Provenance, Result, Scoped};

/// The scope of tombstones and markers. The name is part of stored data, so it must not change. No
/// policy can give it to a client, because of the control character.
const REMOVED_SCOPE: &str = "\tremoved";

/// The removals of one instance.
#[derive(Clone, Debug)]
pub struct Removals {
    /// The results without a scope.
    pub(crate) shared: Arc<dyn ActionCache>,
}

/// An action cache layer that hides the results of one scope that were removed, or replaced by a
/// later shared result.
#[derive(Debug)]
pub(crate) struct WithoutRemoved {
    pub(crate) scoped: Scoped,
    pub(crate) scope: Arc<str>,
    pub(crate) removals: Removals,
}

impl Removals {
    /// Whether a result of this writer stands for a removal. The node's action cache must report it
    /// as a miss.
    pub fn is_tombstone(writer: &Provenance) -> bool {
        writer.scope == REMOVED_SCOPE
    }

    /// Removes all present results of `key`, and returns whether there was a shared one. Later
    /// results count again.
    ///
    /// # Errors
    /// If the store fails or is read-only. The removal may then be partial, and can be repeated.
    pub async fn remove(&self, key: Digest) -> Result<bool> {
        let found = self.shared.get(key).await?;
        let mut marker = ActionResult::default();
        Provenance::default().attach(&mut marker);
        self.shared.put(Scoped::key(REMOVED_SCOPE, key), marker).await?;
        // The exit code is part of the stored format, so that no reader takes this for a success.
        let mut tombstone = ActionResult { exit_code: 1, ..ActionResult::default() };
        Provenance {
            scope: REMOVED_SCOPE.to_owned(),
            may_replace: true,
            has_replaced: true,
            ..Provenance::default()
        }
        .attach(&mut tombstone);
        self.shared.put(key, tombstone).await?;
        Ok(found.is_some())
    }

    /// Whether `key` was removed after `result` was written.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn is_removed(&self, key: Digest, result: &ActionResult) -> Result<bool> {
        let written_ms = |result| Provenance::of(result).map_or(0, |it| it.written_ms);
        let marker = self.shared.get(Scoped::key(REMOVED_SCOPE, key)).await?;
        Ok(marker.as_deref().is_some_and(|marker| written_ms(result) <= written_ms(marker)))
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for WithoutRemoved {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        let Some(result) = self.scoped.get(action).await? else { return Ok(None) };
        // `scoped` can also return the shared result, which the tombstone covers. Only the scope's
        // own results need the marker.
        let own = Provenance::of(&result).filter(|writer| {
            *writer.reused.as_ref().map_or(&writer.scope, |reused| &reused.scope) == *self.scope
        });
        let Some(own) = own else { return Ok(Some(result)) };
        let removals = &self.removals;
        let (is_removed, shared) =
            tokio::try_join!(removals.is_removed(action, &result), removals.shared.get(action))?;
        let is_replaced = (shared.as_deref().and_then(Provenance::of))
            .is_some_and(|shared| shared.may_replace && shared.written_ms > own.written_ms);
        if is_removed || is_replaced {
            return Ok(shared);
        }
        Ok(Some(result))
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        self.scoped.put(action, result).await
    }
}

impl fmt::Display for WithoutRemoved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.scoped.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use bbb_store::{ResultRecords, conformance::MemoryRecords};

    use super::*;

    #[tokio::test]
    async fn the_stored_form_never_changes() {
        let removals = Removals { shared: Arc::new(ResultRecords(MemoryRecords::default())) };
        let key = Digest::empty(Function::Sha256);
        assert!(!removals.remove(key).await.unwrap());
        let marker = [b"\0bbb scope 1\0", key.hash(), &[0; 8], b"\tremoved"].concat();
        for (key, scope, exit_code) in
            [(key, "\tremoved", 1), (Digest::of(Function::Sha256, &marker), "", 0)]
        {
            let stored = removals.shared.get(key).await.unwrap().unwrap();
            let writer = Provenance::of(&stored).unwrap();
            assert_eq!((&*writer.scope, stored.exit_code), (scope, exit_code));
            assert_ne!(writer.written_ms, 0);
        }
    }
}
