//! Decides when a failed verification means a damaged object, and moves that object to
//! `meta/quarantine` for inspection. Later reads report a miss, so that clients upload it again.

use std::sync::Arc;

use object_store::{ObjectMeta, ObjectStoreExt as _, path::Path};

use super::{
    Bucket,
    existence_cache::ObjectId,
    object::Damage,
    retry::Failure,
    stats::{Request, add},
};

/// How often an object is read before a reader gives up on it.
const MAX_READS: u32 = 4;

/// The failed verifications of one read.
#[derive(Debug, Default)]
pub(super) struct DamageHistory {
    last: Option<Damage>,
    reads: u32,
}

/// What to do after a failed verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DamageAction {
    /// Retry, because the bytes may have been corrupted in transit.
    ReadAgain,
    /// Every read was corrupt in a different way. This node or the network is faulty, and the
    /// object's state is unknown.
    GiveUp,
    /// Two consecutive reads had the same corruption, so the stored object is damaged.
    Quarantine,
}

impl DamageHistory {
    /// Records a failed verification and decides what to do.
    pub(super) fn note(&mut self, damage: &Damage) -> DamageAction {
        self.reads += 1;
        let is_same = self.last.as_ref() == Some(damage);
        self.last = Some(damage.clone());
        if is_same {
            DamageAction::Quarantine
        } else if self.reads < MAX_READS {
            DamageAction::ReadAgain
        } else {
            DamageAction::GiveUp
        }
    }
}

impl Bucket {
    /// Quarantines a damaged object, unless it was rewritten meanwhile. If that fails, the object's
    /// next reader tries again.
    pub(super) async fn quarantine(
        self: &Arc<Self>,
        key: &Path,
        damage: &Damage,
        meta: &ObjectMeta,
    ) {
        add(&self.store.counters.damaged, 1);
        self.existence.bar_damaged(ObjectId::of(key));
        tracing::warn!(%key, %damage, size_bytes = meta.size, "Bucket object is damaged; moving it to quarantine");
        match self.move_to_quarantine(key, meta).await {
            Ok(()) | Err(Failure::Missing) => {}
            Err(error) => {
                tracing::warn!(%key, %error, "Failed to quarantine a damaged object; it stays in place");
            }
        }
    }

    async fn move_to_quarantine(&self, key: &Path, meta: &ObjectMeta) -> Result<(), Failure> {
        let quarantine_key = self.keys.quarantine_key(key);
        // The copy is only for diagnosis. The object must be deleted even without one.
        if let Err(error) = self.store.copy(key, &quarantine_key).await {
            tracing::warn!(%key, %error, "Failed to copy a damaged object to quarantine; deleting it anyway");
        }
        // Every attempt checks the object first. After a lost answer, a client may have uploaded it again.
        let objects = &self.store.objects.store;
        let delete_if_unchanged = || async {
            let now = objects.head(key).await?;
            if now.e_tag == meta.e_tag && now.last_modified == meta.last_modified {
                self.store.counters.request(Request::Delete);
                objects.delete(key).await?;
            }
            Ok(())
        };
        self.store.run(Request::Head, 0, delete_if_unchanged).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantines_only_after_the_same_damage_twice() {
        let damage = |what: &str| Damage::new(what);
        let mut damage_history = DamageHistory::default();
        assert_eq!(damage_history.note(&damage("a")), DamageAction::ReadAgain);
        assert_eq!(damage_history.note(&damage("b")), DamageAction::ReadAgain);
        assert_eq!(damage_history.note(&damage("b")), DamageAction::Quarantine);
        let mut damage_history = DamageHistory::default();
        for what in ["a", "b", "a"] {
            assert_eq!(damage_history.note(&damage(what)), DamageAction::ReadAgain);
        }
        assert_eq!(damage_history.note(&damage("c")), DamageAction::GiveUp);
    }
}
