//! Small values that all nodes of a bucket share, stored as `<prefix>/v1/meta/<name>`. They never
//! expire.

use bbb_store::Result;
use bbb_sync::lock;
use bytes::Bytes;

use super::{Bucket, bucket::unavailable};

/// The largest value that is read.
const MAX_VALUE_BYTES: u64 = 4096;

impl Bucket {
    /// Reads a shared setting, or returns `None` if there is none. `name` consists of letters,
    /// digits and `-`.
    ///
    /// # Errors
    /// `Error::Unavailable` on any fault.
    pub async fn read_setting(&self, name: &'static str) -> Result<Option<Bytes>> {
        let previous = lock(&self.last_read_settings).get(name).cloned();
        let read = self.store.get_confirmed(&self.keys.meta(name), MAX_VALUE_BYTES, previous).await;
        let value = read.map_err(|failure| unavailable("reading a setting", failure))?;
        if let Some(value) = &value {
            lock(&self.last_read_settings).insert(name, value.clone());
        }
        Ok(value)
    }

    /// Replaces a shared setting. The last writer wins.
    ///
    /// # Errors
    /// `Error::Unavailable` on any fault. The value may have been written.
    pub async fn write_setting(&self, name: &str, value: Bytes) -> Result<()> {
        let written = self.store.put(&self.keys.meta(name), value.into()).await;
        written.map_err(|failure| unavailable("writing a setting", failure))
    }
}
