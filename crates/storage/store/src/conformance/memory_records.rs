//! Records in memory, for tests that have no disk and no bucket.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex},
};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_sync::lock;

use crate::{ActionResult, Records, Result, Section};

/// The records of one instance.
#[derive(Debug, Default)]
pub struct MemoryRecords(Mutex<HashMap<(Section, Digest), Arc<ActionResult>>>);

#[dyn_async]
impl Records for MemoryRecords {
    async fn get_message(
        &self,
        section: Section,
        key: Digest,
    ) -> Result<Option<Arc<ActionResult>>> {
        Ok(lock(&self.0).get(&(section, key)).cloned())
    }

    async fn put_message(
        &self,
        section: Section,
        key: Digest,
        message: ActionResult,
    ) -> Result<()> {
        lock(&self.0).insert((section, key), Arc::new(message));
        Ok(())
    }

    async fn delete_message(&self, section: Section, key: Digest) -> Result<()> {
        lock(&self.0).remove(&(section, key));
        Ok(())
    }
}

impl fmt::Display for MemoryRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn conforms() {
        crate::conformance::records(&MemoryRecords::default(), &MemoryRecords::default()).await;
    }
}
