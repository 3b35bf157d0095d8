//! Reads the records (action results, log pages, asset records) of format 1, where each is one
//! checksummed object.

use std::{io, sync::Arc};

use bbb_bucket_client::{retry::Failure, store::ReadRange};
use bbb_bucket_layout::{
    damage::{DamageAction, DamageHistory},
    keys::ObjectKind,
};
use bbb_digest::{Digest, InstanceName};
use bbb_store::{ActionResult, Error, Result};

use super::{
    format1::Format1,
    object::{MAX_RESULT_BYTES, decode_result},
};

/// The memory reserved for reading a result. Few results are larger.
const EXPECTED_BYTES: u64 = 64 << 10;

impl Format1 {
    /// Reads a record. `None` if its object is missing.
    pub async fn get_record(
        &self,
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
                Err(Failure::Missing) => return Ok(None),
                Err(failure) => return Err(failure.into_error("reading the result of", action)),
            };
            let damage = match decode_result(&key, &fetched.bytes) {
                Ok(result) => return Ok(Some(Arc::new(result))),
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
}
