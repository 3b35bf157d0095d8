//! Checks that the bucket is still the one that was opened, before a miss is reported.
//!
//! An unmounted folder looks like an empty bucket, and so does a deleted bucket in the answer to a
//! HEAD. Clients would rebuild and upload everything. Reads therefore report a
//! miss only if the version object was seen recently: `meta/version`, which a node writes again if
//! it is missing. If that write succeeds, the bucket still exists and was only emptied, so the miss
//! is real.

use std::time::Duration;

use bbb_bucket_client::{
    retry::{self, Failure},
    stats::Request,
};
use bbb_bucket_layout::format::VERSION_NAME;
use bbb_store::Result;
use object_store::ObjectStoreExt as _;

use super::{Bucket, bucket::unavailable};

impl Bucket {
    /// Checks that the bucket answers within `deadline`, with retries, and is still the one that
    /// was opened. Returns the problem otherwise.
    pub async fn problem(&self, deadline: Duration) -> Option<String> {
        let key = self.keys.meta(VERSION_NAME);
        // This bypasses the limit on concurrent requests: a busy bucket is not a failing one.
        let head = || self.store.objects.store.head(&key);
        let counters = &self.store.counters;
        match retry::run(deadline, counters, Request::Head, /* body_bytes */ 0, head).await {
            Ok(_) => None,
            Err(Failure::Missing) => {
                self.packs.restore_version().await.err().map(|it| it.to_string())
            }
            Err(failure) => Some(failure.to_string()),
        }
    }

    /// Checks the bucket's identity. Call before reporting a miss.
    ///
    /// # Errors
    /// `Error::Unavailable` if the bucket is gone or does not answer.
    pub(super) async fn confirm_miss(&self) -> Result<()> {
        let failed = |verb, failure| unavailable(&format!("{verb} meta/{VERSION_NAME}"), failure);
        if self.version.has_version().await.map_err(|failure| failed("reading", failure))? {
            return Ok(());
        }
        self.packs.restore_version().await.map_err(|failure| failed("writing", failure))
    }
}
