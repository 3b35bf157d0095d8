//! Finds blobs whose object answers HEAD but has lost its body, and moves them aside
//! (`quarantine.rs`) so that clients upload them again.
//!
//! Ceph 19.2.1 leaves a large object in that state after a copy onto itself. Each rebuild of the
//! index would list the blob again.

use bbb_bucket_client::{
    retry::Failure,
    store::{Fetched, ReadRange},
};
use bbb_bucket_layout::damage::Damage;
use bbb_store::Result;
use object_store::ObjectMeta;

use super::read::BlobObject;

impl BlobObject {
    /// Reads a part of the object. [`Failure::Missing`] includes a lost body.
    pub(super) async fn get_part(
        &self,
        part: ReadRange,
        limit_bytes: u64,
    ) -> Result<Fetched, Failure> {
        let store = &self.bucket.store;
        match store.get(&self.key, part.clone(), limit_bytes, None).await {
            Err(Failure::Missing) => {}
            fetched => return fetched,
        }
        let meta = store.head(&self.key).await?;
        // The object may have been written after the first request.
        let fetched = store.get(&self.key, part, limit_bytes, None).await;
        if matches!(fetched, Err(Failure::Missing)) {
            self.quarantine_if_unchanged(&meta).await;
        }
        fetched
    }

    /// Call after a GET has missed an object that existed as `before`. If the same version still
    /// exists, it was there throughout and its body is lost.
    pub(super) async fn quarantine_if_unchanged(&self, before: &ObjectMeta) {
        if let Ok(now) = self.bucket.store.head(&self.key).await
            && (&now.e_tag, now.last_modified) == (&before.e_tag, before.last_modified)
        {
            let damage = Damage::new("HEAD finds the object, but GET does not");
            self.bucket.quarantine(&self.key, &damage, &now).await;
        }
    }
}
