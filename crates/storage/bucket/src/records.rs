//! Implements `Records` (action results, log pages, asset records) for one instance.

use std::sync::Arc;

use bbb_bucket_packs::ReadOutcome;
use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionResult, Records, Result, Section};

use super::stores::InstanceStore;

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Records for InstanceStore {
    async fn get_message(
        &self,
        section: Section,
        key: Digest,
    ) -> Result<Option<Arc<ActionResult>>> {
        let kind = section.into();
        let packs = &self.bucket.packs;
        let found = packs.records(kind, &self.instance).get(key).await;
        let message =
            match found.map_err(|failure| failure.into_error("reading the result of", key))? {
                None => None,
                Some(ReadOutcome::Packed(message)) => Some(message),
                // The record predates an upgrade, and is still an object of format 1. If that is
                // gone but the bucket is not, its index entry is dropped. This rare path is boxed,
                // because each hit allocates and moves the future.
                Some(ReadOutcome::Loose(entry)) => {
                    let read = self.bucket.format1.get_record(kind, &self.instance, key);
                    let message = Box::pin(read).await?;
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
        self.bucket.packs.records(section.into(), &self.instance).put(key, message).await
    }

    async fn delete_message(&self, section: Section, key: Digest) -> Result<()> {
        let deleted = self.bucket.packs.records(section.into(), &self.instance).delete(key).await;
        deleted.map_err(|failure| failure.into_error("deleting the record", key))
    }
}
