//! Checks that the bucket is still the one that was opened, before a miss is reported.
//!
//! An unmounted folder looks like an empty bucket, and so does a deleted bucket in the answer to a
//! HEAD. Clients would rebuild and upload everything. Reads and existence checks therefore report a
//! miss only if the version object was seen recently: `meta/version`, which a starting node writes
//! if it is missing. In format 2 a running node does so too: a bucket that takes the write exists, and has been emptied.

use std::{io, time::Duration};

use bbb_store::{Error, Result};
use object_store::ObjectStoreExt as _;

use super::{
    Bucket,
    format::VERSION_NAME,
    retry::{self, Failure},
    stats::Request,
};

impl Bucket {
    /// Checks that the bucket answers within `deadline`, with retries, and is still the one that was opened.
    /// Returns the problem otherwise.
    pub async fn problem(&self, deadline: Duration) -> Option<String> {
        let key = self.keys.meta(VERSION_NAME);
        // This bypasses the limit on concurrent requests: a busy bucket is not a failing one.
        let head = || self.store.objects.store.head(&key);
        match retry::run(deadline, &self.store.counters, Request::Head, 0, head).await {
            Ok(_) => None,
            Err(Failure::Missing) => match self.packs() {
                Some(packs) => packs.restore_version().await.err().map(|it| it.to_string()),
                None => Some(self.lost_version()),
            },
            Err(failure) => Some(failure.to_string()),
        }
    }

    fn lost_version(&self) -> String {
        format!("{self} has lost meta/{VERSION_NAME}; if it was emptied on purpose, restart a node")
    }

    /// Checks the bucket's identity. Call before reporting a miss.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the version object is gone or the bucket does not answer.
    pub(super) async fn confirm_miss(&self) -> Result<()> {
        let is_there = self.format.confirm().await.map_err(|failure| {
            Error::unavailable(format!("reading meta/{VERSION_NAME}"), io::Error::other(failure))
        })?;
        if is_there {
            return Ok(());
        }
        if let Some(packs) = self.packs() {
            return packs.restore_version().await.map_err(|failure| {
                Error::unavailable(
                    format!("writing meta/{VERSION_NAME}"),
                    io::Error::other(failure),
                )
            });
        }
        // Otherwise uploads of blobs that went with the bucket would be skipped as duplicates.
        self.existence.forget_all();
        tracing::warn!(bucket = %self, "Bucket version object not found; returning UNAVAILABLE instead of cache misses. If the bucket was emptied on purpose, restart a node");
        Err(Error::unavailable(self.lost_version(), io::ErrorKind::NotFound.into()))
    }
}
