//! Discards the result of an action during which the disk lost writes, or another program deleted
//! from it.
//!
//! After a failed write-out, copied inputs, temporary files and outputs can read back as zeros
//! without any error.

use std::{path::Path, sync::Arc, time::Instant};

use bbb_disk::ExternalEntries;

use crate::error::Error;

/// The state of the disk before an action was staged.
#[derive(Clone, Debug)]
pub(crate) struct DiskDamageCheck {
    /// `None` on a worker without a disk store, where the check always passes.
    store: Option<Arc<dyn ExternalEntries>>,
    count: u64,
    began: Instant,
}

impl DiskDamageCheck {
    /// Starts counting on the file system of `store`, which has the worker's `folder`.
    pub(crate) fn from_now(store: Option<&Arc<dyn ExternalEntries>>, folder: &Path) -> Self {
        // Each time, because the folder may have been deleted and made again.
        store.inspect(|store| store.watch_listings(folder));
        let count = store.map_or(0, |store| store.damage_count());
        Self { store: store.cloned(), count, began: Instant::now() }
    }

    /// Whether another program may have come across the action's files.
    pub(crate) fn may_have_been_searched(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.may_have_been_searched(self.began))
    }

    /// Makes this check fail, and those of all running actions.
    pub(crate) fn report_deletion(&self) {
        self.store.iter().for_each(|store| store.report_deletion());
    }

    /// Fails if the store has noticed lost writes since.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.store.as_ref().is_some_and(|store| store.damage_count() != self.count) {
            return Err(Error::Unable(
                "the worker's disk lost writes or files during the action".into(),
            ));
        }
        Ok(())
    }
}
