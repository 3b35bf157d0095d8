//! Records in memory, for tests that have no disk and no bucket.

use std::{collections::HashMap, fmt, sync::Mutex};

use async_trait::async_trait;
use bbb_sync::lock;

use crate::{Namespace, Record, RecordName, Records, Result};

/// The records of one instance.
#[derive(Debug, Default)]
pub struct MemoryRecords(Mutex<HashMap<(Namespace, RecordName), Record>>);

#[async_trait]
impl Records for MemoryRecords {
    async fn get(&self, namespace: Namespace, name: &RecordName) -> Result<Option<Record>> {
        Ok(lock(&self.0).get(&(namespace, name.clone())).cloned())
    }

    async fn put(&self, namespace: Namespace, name: &RecordName, record: Record) -> Result<()> {
        lock(&self.0).insert((namespace, name.clone()), record);
        Ok(())
    }

    async fn put_if_absent(
        &self,
        namespace: Namespace,
        name: &RecordName,
        record: Record,
    ) -> Result<bool> {
        let mut records = lock(&self.0);
        let before = records.len();
        records.entry((namespace, name.clone())).or_insert(record);
        Ok(records.len() > before)
    }

    async fn delete(&self, namespace: Namespace, name: &RecordName) -> Result<()> {
        lock(&self.0).remove(&(namespace, name.clone()));
        Ok(())
    }

    async fn list(&self, namespace: Namespace, prefix: &str) -> Result<Vec<RecordName>> {
        let records = lock(&self.0);
        let names = records.keys().filter(|(of, _)| *of == namespace).map(|(_, name)| name.clone());
        let mut names: Vec<_> = names.filter(|name| name.to_string().starts_with(prefix)).collect();
        names.sort_by_cached_key(RecordName::to_string);
        Ok(names)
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
