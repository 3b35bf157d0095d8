//! Writes a key that several nodes may write at once. Cloudflare R2 and Google Cloud Storage allow
//! one write a second per key, so a throttled write counts as done once another node's write has
//! landed.

use std::sync::OnceLock;

use object_store::{ObjectStoreExt as _, PutPayload, path::Path};

use crate::{
    answers::ServerFault,
    retry::{Failure, cause},
    stats::Request,
    store::BucketClient,
};

impl BucketClient {
    /// Writes an object that other nodes may be writing too, with equivalent content.
    ///
    /// After each 429, a HEAD reads the object's modification time. If the time has advanced since
    /// the first HEAD, the object is as new as this write would have made it.
    pub async fn put_shared(&self, key: &Path, object: PutPayload) -> Result<(), Failure> {
        let objects = &self.objects.store;
        let first_modified = OnceLock::new();
        let attempt = || async {
            let Err(error) = objects.put(key, object.clone()).await else { return Ok(()) };
            if cause::<ServerFault>(&error).is_none_or(|fault| fault.status != 429) {
                return Err(error);
            }
            self.counters.request(Request::Head);
            let modified = match objects.head(key).await {
                Ok(meta) => Some(meta.last_modified),
                Err(object_store::Error::NotFound { .. }) => None,
                Err(_) => return Err(error),
            };
            // `None`, no object, is less than any time.
            if modified > *first_modified.get_or_init(|| modified) { Ok(()) } else { Err(error) }
        };
        self.upload(Request::Put, object.content_length() as u64, attempt).await
    }
}
