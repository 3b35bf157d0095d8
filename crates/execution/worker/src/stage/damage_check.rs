//! Discards the result of an action during which the disk lost writes, or another program deleted
//! from it.
//!
//! After a failed write-out, copied inputs, temporary files and outputs can read back as zeros
//! without any error.

use std::sync::Arc;

use bbb_disk::ExternalEntries;

use crate::error::{Error, RetryCause};

/// The store's count of lost writes before an action was staged. `None` on a worker without a disk
/// store, where the check always passes.
#[derive(Clone, Debug)]
pub struct DiskDamageCheck(Option<(Arc<dyn ExternalEntries>, u64)>);

impl DiskDamageCheck {
    /// Starts counting on the file system of `store`.
    pub(crate) fn from_now(store: Option<&Arc<dyn ExternalEntries>>) -> Self {
        Self(store.map(|store| (Arc::clone(store), store.damage_count())))
    }

    /// Fails if the store has noticed lost writes since.
    pub fn check(&self) -> Result<(), Error> {
        if self.0.as_ref().is_some_and(|(store, before)| store.damage_count() != *before) {
            return Err(Error::Retry(
                RetryCause::WorkerState,
                "the worker's disk lost writes or files during the action".into(),
            ));
        }
        Ok(())
    }
}
