//! Implements `LocalFiles` for workers: pins a blob as a file in the local cache, fetching it first
//! if needed.

use std::{fmt, path::Path, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{Error, LocalFiles, PinnedBlob, ReadOptions, Result};

use super::ReadThrough;

/// The most attempts to pin a blob, which can be evicted between its fetch and the pin.
const MAX_ATTEMPTS: usize = 4;

pub(crate) struct FetchingFiles {
    pub(crate) local: Arc<dyn LocalFiles>,
    pub(crate) read_through: ReadThrough,
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl LocalFiles for FetchingFiles {
    async fn pin(&self, digest: Digest, executable: bool) -> Result<Arc<dyn PinnedBlob>> {
        let full = |what: &str| {
            Err(Error::Full { size_bytes: digest.size_bytes(), what: what.to_owned() })
        };
        let mut has_retried = false;
        for attempt in 0..MAX_ATTEMPTS {
            // Note the count of completed fetches before looking. If it changes, the blob may be
            // cached by now, so `join_or_begin_fetch` returns `None` rather than start a fetch.
            let completed = (attempt == 0).then(|| self.read_through.fetches.completed());
            match self.local.pin(digest, executable).await {
                Err(Error::Missing(_)) => {}
                Ok(file) if attempt > 0 => return Ok(Arc::new(FetchedFile(file))),
                pinned => return pinned,
            }
            let Some(reader) =
                self.read_through.join_or_begin_fetch(digest, ReadOptions::ALL, completed)
            else {
                continue;
            };
            let has_joined = reader.has_joined;
            match reader.wait_until_cached().await {
                // The blob is cached, so the next attempt pins it.
                Ok(true) => {}
                Ok(false) => return full("the local cache is full"),
                // The joined fetch may have missed a recent write, so fetch once more.
                Err(Error::Missing(_)) if has_joined && !has_retried => has_retried = true,
                Err(error) => return Err(error),
            }
        }
        full("the local cache keeps evicting the fetched blob")
    }
}

/// A file that had to be fetched.
#[derive(Debug)]
struct FetchedFile(Arc<dyn PinnedBlob>);

#[deny(clippy::missing_trait_methods)]
impl PinnedBlob for FetchedFile {
    fn place_at(&self, path: &Path) -> Result<()> {
        self.0.place_at(path)
    }

    fn was_fetched(&self) -> bool {
        true
    }
}

impl fmt::Display for FetchingFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tiered({}, {})", self.local, self.read_through.backing_store)
    }
}

impl fmt::Debug for FetchingFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
