//! Implements `Records` (action results, log pages, asset records) for one instance, in whichever
//! format the bucket has.
//!
//! A node may not have noticed an upgrade yet. So it checks the format after each read and write in
//! format 1.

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
        // The rare paths are boxed, because each hit allocates and moves this future.
        let read_object = || Box::pin(self.bucket.format1.get_record(kind, &self.instance, key));
        let packs = match self.bucket.packs() {
            Some(packs) => packs,
            None => {
                let message = read_object().await?;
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
                    let message = read_object().await?;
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
        self.bucket.format1.put_record(kind, &self.instance, key, &message).await?;
        self.bucket.index_loose_object(kind, &self.instance, key, /* exists */ true).await
    }

    async fn delete_message(&self, section: Section, key: Digest) -> Result<()> {
        let kind = section.into();
        if let Some(packs) = self.bucket.packs() {
            let deleted = packs.records(kind, &self.instance).delete(key).await;
            return deleted.map_err(|failure| failure.into_error("deleting the record", key));
        }
        self.bucket.format1.delete_record(kind, &self.instance, key).await?;
        self.bucket.index_loose_object(kind, &self.instance, key, /* exists */ false).await
    }
}
