//! Reads, writes and deletes the records (action results, log pages, asset records) of one instance
//! in format 1, where each is one checksummed object.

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

/// The records of one instance.
#[derive(Clone, Debug)]
pub struct RecordObjects {
    bucket: Arc<Format1>,
    instance: InstanceName,
}

impl RecordObjects {
    /// Writes a record.
    pub async fn put(
        &self,
        kind: ObjectKind,
        digest: Digest,
        message: &ActionResult,
    ) -> Result<()> {
        let key = self.key(kind, digest);
        let object = self.encode(&key, message)?;
        let _memory = self.bucket.budget.writes.take(object.content_length() as u64).await?;
        let put = self.bucket.put(kind, &key, object).await;
        put.map_err(|failure| failure.into_error("writing the result of", digest))
    }

    /// Deletes a record.
    pub async fn delete(&self, kind: ObjectKind, digest: Digest) -> Result<()> {
        let deleted = self.bucket.store.delete(&self.key(kind, digest)).await;
        deleted.map_err(|failure| failure.into_error("deleting the record", digest))
    }

    /// Creates the handle for one instance. Sends no request.
    pub fn new(bucket: &Arc<Format1>, instance: &InstanceName) -> Self {
        Self { bucket: Arc::clone(bucket), instance: instance.clone() }
    }

    fn key(&self, kind: ObjectKind, digest: Digest) -> Path {
        self.bucket.keys.entry(kind, &self.instance, digest)
    }

    /// Reads a record, and renews it if half of its lifetime has passed. An expired record is a
    /// miss.
    pub async fn read(
        &self,
        kind: ObjectKind,
        action: Digest,
    ) -> Result<Option<Arc<ActionResult>>> {
        let key = self.key(kind, action);
        let _memory = self.bucket.budget.reads.take(EXPECTED_BYTES).await?;
        let mut damage_history = DamageHistory::default();
        loop {
            let fetched =
                match self.bucket.store.get(&key, ReadRange::All, MAX_RESULT_BYTES, None).await {
                    Ok(fetched) => fetched,
                    Err(Failure::Missing) => {
                        return self.bucket.confirm_miss().await.map(|()| None);
                    }
                    Err(failure) => return Err(failure.into_error("reading the result of", action)),
                };
            let damage = match decode_result(&key, &fetched.bytes) {
                Ok(result) => {
                    let is_alive = self.bucket.ensure_alive(kind, &fetched.meta).await?;
                    return Ok(is_alive.then(|| Arc::new(result)));
                }
                Err(damage) => damage.of_bytes(&fetched.bytes),
            };
            match damage_history.record(&damage) {
                DamageAction::ReadAgain => continue,
                DamageAction::GiveUp => {}
                DamageAction::Quarantine => {
                    self.bucket.quarantine(&key, &damage, &fetched.meta).await;
                }
            }
            let source = io::Error::new(io::ErrorKind::InvalidData, damage);
            let what = format!("the result of {action} in the bucket is damaged");
            return Err(Error::unavailable(what, source));
        }
    }

    fn encode(&self, key: &Path, message: &ActionResult) -> Result<PutPayload> {
        let object = encode_result(key, message, self.bucket.settings.compress);
        if object.len() as u64 > MAX_RESULT_BYTES {
            let what = format!("results are limited to {MAX_RESULT_BYTES} bytes");
            return Err(Error::Full { size_bytes: object.len() as u64, what });
        }
        Ok(object.into())
    }
}
