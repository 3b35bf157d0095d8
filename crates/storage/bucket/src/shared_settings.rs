//! Small values that all nodes of a bucket share, stored as `<prefix>/v1/meta/<name>`. They never
//! expire.

use std::io;

use bbb_bucket_client::{retry::Failure, store::ReadRange};
use bbb_store::{Error, Result};
use bytes::Bytes;

use super::Bucket;

/// The largest value that is read.
const MAX_VALUE_BYTES: u64 = 4096;

impl Bucket {
    /// Reads a shared setting, or returns `None` if there is none. `name` consists of letters,
    /// digits and `-`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] on any fault.
    pub async fn read_setting(&self, name: &str) -> Result<Option<Bytes>> {
        match self.store.get(&self.keys.meta(name), ReadRange::All, MAX_VALUE_BYTES, None).await {
            Ok(fetched) => Ok(Some(fetched.bytes)),
            Err(Failure::Missing) => Ok(None),
            Err(failure) => Err(Error::unavailable("reading a setting", io::Error::other(failure))),
        }
    }

    /// Replaces a shared setting. The last writer wins.
    ///
    /// # Errors
    /// [`Error::Unavailable`] on any fault. The value may have been written.
    pub async fn write_setting(&self, name: &str, value: Bytes) -> Result<()> {
        let written = self.store.put(&self.keys.meta(name), value.into()).await;
        written
            .map_err(|failure| Error::unavailable("writing a setting", io::Error::other(failure)))
    }
}
