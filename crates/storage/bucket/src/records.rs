//! Implements `Records` (action results, log pages, asset records) for one instance, in whichever
//! format the bucket has.
//!
//! A node may not have noticed an upgrade yet. So it checks the format after each read and write in
//! format 1.

use std::{fmt, sync::Arc};

use bbb_bucket_format1::RecordObjects;
use bbb_bucket_packs::ReadOutcome;
use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionResult, Records, Result, Section};

use super::Bucket;

/// The records of one instance.
#[derive(Clone, Debug)]
pub(super) struct BucketRecords {
    bucket: Arc<Bucket>,
    instance: InstanceName,
    /// The records in format 1, which is in use while `bucket.packs()` is `None`.
    objects: RecordObjects,
}

impl BucketRecords {
    pub(super) fn new(bucket: &Arc<Bucket>, instance: &InstanceName) -> Self {
        let objects = RecordObjects::new(&bucket.format1, instance);
        Self { bucket: Arc::clone(bucket), instance: instance.clone(), objects }
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Records for BucketRecords {
    async fn get_message(
        &self,
        section: Section,
        key: Digest,
    ) -> Result<Option<Arc<ActionResult>>> {
        let kind = section.into();
        // The rare paths are boxed, because each hit allocates and moves this future.
        let packs = match self.bucket.packs() {
            Some(packs) => packs,
            None => {
                let message = Box::pin(self.objects.read(kind, key)).await?;
                Box::pin(self.bucket.confirm_format()).await?;
                let Some(packs) = self.bucket.packs() else {
                    return Ok(message);
                };
                packs
            }
        };
        let found = packs.records(kind, &self.instance).get(key).await;
        let message =
            match found.map_err(|failure| failure.into_error("reading the result of", key))? {
                None => None,
                Some(ReadOutcome::Packed(message)) => Some(message),
                // The record predates the upgrade, and is still an object of format 1. If that is
                // gone but the bucket is not, its index entry is dropped.
                Some(ReadOutcome::Loose(entry)) => {
                    let message = Box::pin(self.objects.read(kind, key)).await?;
                    if message.is_none() {
                        Box::pin(self.bucket.confirm_miss()).await?;
                        Box::pin(packs.discard(entry)).await;
                    }
                    message
                }
            };
        Ok(message)
    }

    async fn put_message(
        &self,
        section: Section,
        key: Digest,
        message: ActionResult,
    ) -> Result<()> {
        let kind = section.into();
        if let Some(packs) = self.bucket.packs() {
            return packs.records(kind, &self.instance).put(key, message).await;
        }
        self.objects.put(kind, key, &message).await?;
        self.bucket.index_loose_object(kind, &self.instance, key, /* exists */ true).await
    }

    async fn delete_message(&self, section: Section, key: Digest) -> Result<()> {
        let kind = section.into();
        if let Some(packs) = self.bucket.packs() {
            let deleted = packs.records(kind, &self.instance).delete(key).await;
            return deleted.map_err(|failure| failure.into_error("deleting the record", key));
        }
        self.objects.delete(kind, key).await?;
        self.bucket.index_loose_object(kind, &self.instance, key, /* exists */ false).await
    }
}

impl fmt::Display for BucketRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]", self.bucket, self.instance)
    }
}
