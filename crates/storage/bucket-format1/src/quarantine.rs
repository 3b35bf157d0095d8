//! Moves a damaged object to `meta/quarantine` for inspection. Later reads report a miss, so that
//! clients upload it again.

use bbb_bucket_client::{
    retry::Failure,
    stats::{Request, add},
};
use bbb_bucket_layout::damage::Damage;
use object_store::{ObjectMeta, ObjectStoreExt as _, path::Path};

use super::format1::Format1;

impl Format1 {
    /// Quarantines a damaged object, unless it was rewritten meanwhile. If that fails, the object's
    /// next reader tries again.
    pub(super) async fn quarantine(&self, key: &Path, damage: &Damage, meta: &ObjectMeta) {
        add(&self.store.counters.damaged, 1);
        tracing::warn!(
            id = "object_damaged", %key, %damage, size_bytes = meta.size,
            "Bucket object is damaged; moving it to quarantine. If this repeats, look for a program that changes objects in the bucket"
        );
        match self.move_to_quarantine(key, meta).await {
            Ok(()) | Err(Failure::Missing) => {}
            Err(error) => {
                tracing::warn!(
                    id = "quarantine_failed", %key, %error,
                    "Failed to quarantine a damaged object; it stays in place, and its reads fail. Grant s3:DeleteObject, or delete the object"
                );
            }
        }
    }

    async fn move_to_quarantine(&self, key: &Path, meta: &ObjectMeta) -> Result<(), Failure> {
        let quarantine_key = self.keys.quarantine_key(key);
        // The copy is only for diagnosis. The object must be deleted even without one.
        if let Err(error) = self.store.copy(key, &quarantine_key).await {
            tracing::warn!(
                id = "quarantine_failed", %key, %error,
                "Failed to copy a damaged object to quarantine; deleting it anyway. Check that the node may write below meta/quarantine"
            );
        }
        // Every attempt checks the object first. After a lost answer, a client may have uploaded it
        // again.
        let objects = &self.store.objects.store;
        let delete_if_unchanged = || async {
            let now = objects.head(key).await?;
            if now.e_tag == meta.e_tag && now.last_modified == meta.last_modified {
                self.store.counters.request(Request::Delete);
                objects.delete(key).await?;
            }
            Ok(())
        };
        self.store.run(Request::Head, /* body_bytes */ 0, delete_if_unchanged).await
    }
}
