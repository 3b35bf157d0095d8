//! Writes an object of format 1 so that garbage collection cannot undo the write. A delete of an
//! expired object under the same key may be in flight (see `lifetime`), so the write is confirmed
//! afterwards, and repeated if needed.

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::keys::ObjectKind;
use object_store::{PutPayload, path::Path};

use super::format1::Format1;

/// How often an object is written if a delete meant for its expired predecessor removes it.
const MAX_WRITES: u32 = 3;

impl Format1 {
    /// Runs `write`, which makes an object visible, and checks that no concurrent delete removed
    /// it. Returns `false` if the object must be written again.
    pub(super) async fn write_and_confirm<F>(
        &self,
        kind: ObjectKind,
        key: &Path,
        write: F,
    ) -> Result<bool, Failure>
    where
        F: Future<Output = Result<(), Failure>>,
    {
        let Some(lifetime) = self.lifetime() else { return write.await.map(|()| true) };
        let begun = lifetime.begin_write();
        write.await?;
        lifetime.end_write(kind, key, begun).await
    }

    /// Writes a whole object, sharing one request with this node's concurrent writes of the same
    /// key.
    pub(super) async fn put(
        &self,
        kind: ObjectKind,
        key: &Path,
        object: PutPayload,
    ) -> Result<(), Failure> {
        let send = |object| self.put_until_it_survives(kind, key, object);
        self.writes.write(kind, key, object, self.settings.deadline, send).await
    }

    /// Repeats a write if a concurrent delete removed the object.
    async fn put_until_it_survives(
        &self,
        kind: ObjectKind,
        key: &Path,
        object: PutPayload,
    ) -> Result<(), Failure> {
        // The confirmation waits until the pending delete has ended, so the second write normally
        // stays.
        for _ in 0..MAX_WRITES {
            let put = async {
                // All objects of a blob are equivalent, so another node's write may stand for this
                // one.
                match kind {
                    ObjectKind::Blob => self.store.put_shared(key, object.clone()).await,
                    ObjectKind::Result | ObjectKind::Log | ObjectKind::Asset => {
                        self.store.put(key, object.clone()).await
                    }
                }
            };
            if self.write_and_confirm(kind, key, put).await? {
                return Ok(());
            }
        }
        Err(Failure::unknown("the object was deleted each time that it was written"))
    }
}
