//! Keeps an unmounted folder or a deleted bucket from looking like an empty cache. A miss is
//! reported only if the object `meta/version` was seen recently; otherwise the call fails as
//! unavailable. In format 1, only a starting node rewrites that object.

use std::io;

use bbb_bucket_layout::format::{Format, VERSION_NAME};
use bbb_store::{Error, Result};

use crate::format1::Format1;

impl Format1 {
    /// Call before reporting a miss. Once the bucket is upgraded to format 2, a lost version object
    /// is no error here, because `bbb-bucket` then restores it.
    pub(crate) async fn confirm_miss(&self) -> Result<()> {
        if self.format.has_version().await? || self.format.known() == Format::Two {
            return Ok(());
        }
        Err(self.on_lost_version())
    }

    /// Clears the existence cache, logs the loss, and returns the error that replaces a miss.
    pub fn on_lost_version(&self) -> Error {
        // Otherwise uploads of blobs that went with the bucket would be skipped as duplicates.
        self.existence.forget_all();
        let bucket = format!("bucket({})", self.settings.location);
        tracing::warn!(%bucket, "Bucket version object not found; returning UNAVAILABLE instead of cache misses. If the bucket was emptied on purpose, restart a node; otherwise look for a lifecycle rule, and restore the backup");
        Error::unavailable(self.lost_version(), io::ErrorKind::NotFound.into())
    }

    /// What to tell the operator about a lost version object.
    pub fn lost_version(&self) -> String {
        let location = &self.settings.location;
        format!(
            "bucket({location}) has lost meta/{VERSION_NAME}; if it was emptied on purpose, restart a node"
        )
    }
}
