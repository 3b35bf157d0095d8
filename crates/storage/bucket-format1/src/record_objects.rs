//! Reads, writes and deletes the records (action results, log pages, asset records) of format 1,
//! where each is one checksummed object.

use std::{io, sync::Arc};

use bbb_bucket_client::{retry::Failure, store::ReadRange};
use bbb_bucket_layout::{
    damage::{DamageAction, DamageHistory},
    keys::ObjectKind,
};
use bbb_digest::{Digest, InstanceName};
use bbb_store::{ActionResult, Error, Result};
use object_store::{PutPayload, path::Path};

use super::{
    format1::Format1,
    object::{MAX_RESULT_BYTES, decode_result, encode_result},
};

/// The memory reserved for reading a result. Few results are larger.
const EXPECTED_BYTES: u64 = 64 << 10;

impl Format1 {
    /// Writes a record.
    pub async fn put_record(
        &self,
        kind: ObjectKind,
        instance: &InstanceName,
        digest: Digest,
        message: &ActionResult,
    ) -> Result<()> {
        let key = self.keys.entry(kind, instance, digest);
        let object = self.encode_record(&key, message)?;
        let _memory = self.budget.writes.take(object.content_length() as u64).await?;
        let put = self.put(kind, &key, object).await;
        put.map_err(|failure| failure.into_error("writing the result of", digest))
    }

    /// Deletes a record.
    pub async fn delete_record(
        &self,
        kind: ObjectKind,
        instance: &InstanceName,
        digest: Digest,
    ) -> Result<()> {
        let deleted = self.store.delete(&self.keys.entry(kind, instance, digest)).await;
        deleted.map_err(|failure| failure.into_error("deleting the record", digest))
    }

    /// Reads a record, and renews it if half of its lifetime has passed. An expired record is a
    /// miss.
    pub async fn get_record(
        self: &Arc<Self>,
        kind: ObjectKind,
        instance: &InstanceName,
        action: Digest,
    ) -> Result<Option<Arc<ActionResult>>> {
        let key = self.keys.entry(kind, instance, action);
        let _memory = self.budget.reads.take(EXPECTED_BYTES).await?;
        let mut damage_history = DamageHistory::default();
        loop {
            let fetched = match self.store.get(&key, ReadRange::All, MAX_RESULT_BYTES, None).await {
                Ok(fetched) => fetched,
                Err(Failure::Missing) => return self.confirm_miss().await.map(|()| None),
                Err(failure) => return Err(failure.into_error("reading the result of", action)),
            };
            let damage = match decode_result(&key, &fetched.bytes) {
                Ok(result) => {
                    let is_alive = self.ensure_alive(kind, &fetched.meta).await?;
                    return Ok(is_alive.then(|| Arc::new(result)));
                }
                Err(damage) => damage.of_bytes(&fetched.bytes),
            };
            match damage_history.record(&damage) {
                DamageAction::ReadAgain => continue,
                DamageAction::GiveUp => {}
                DamageAction::Quarantine => self.quarantine(&key, &damage, &fetched.meta).await,
            }
            let source = io::Error::new(io::ErrorKind::InvalidData, damage);
            let what = format!("the result of {action} in the bucket is damaged");
            return Err(Error::unavailable(what, source));
        }
    }

    fn encode_record(&self, key: &Path, message: &ActionResult) -> Result<PutPayload> {
        let object = encode_result(key, message, self.settings.compress);
        if object.len() as u64 > MAX_RESULT_BYTES {
            let what = format!("results are limited to {MAX_RESULT_BYTES} bytes");
            return Err(Error::Full { size_bytes: object.len() as u64, what });
        }
        Ok(object.into())
    }
}
