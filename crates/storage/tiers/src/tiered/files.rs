//! Implements `LocalFiles` for workers: pins a blob as a file in the local cache, fetching it first
//! if needed.

use std::{fmt, path::Path, sync::Arc};

use async_trait::async_trait;
use bbb_digest::Digest;
use bbb_disk::{LocalFile, LocalFiles};
use bbb_store::{Error, Result, Wanted};

use super::blobs::TieredCas;

/// The most attempts to pin a blob, which can be evicted between its fetch and the pin.
const ATTEMPTS: usize = 4;

pub(super) struct Files {
    local: Arc<dyn LocalFiles>,
    blobs: TieredCas,
}

impl Files {
    pub(super) fn new(local: Arc<dyn LocalFiles>, blobs: TieredCas) -> Self {
        Self { local, blobs }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl LocalFiles for Files {
    async fn pin(&self, digest: Digest, executable: bool) -> Result<Arc<dyn LocalFile>> {
        let full = |what: &str| {
            Err(Error::Full { size_bytes: digest.size_bytes(), what: what.to_owned() })
        };
        let mut was_late = false;
        for attempt in 0..ATTEMPTS {
            let completed = (attempt == 0).then(|| self.blobs.fetches.completed());
            match self.local.pin(digest, executable).await {
                Err(Error::Missing(_)) => {}
                Ok(file) if attempt > 0 => return Ok(Arc::new(FetchedFile(file))),
                pinned => return pinned,
            }
            let Some(reader) = self.blobs.begin(digest, Wanted::ALL, completed) else { continue };
            let is_late = reader.is_late;
            match reader.ended().await {
                Ok(true) => {}
                Ok(false) => return full("the local cache is full"),
                // The joined fetch may have missed a recent write, so fetch once more.
                Err(Error::Missing(_)) if is_late && !was_late => was_late = true,
                Err(error) => return Err(error),
            }
        }
        full("the local cache keeps evicting the fetched blob")
    }
}

/// A file that had to be fetched.
#[derive(Debug)]
struct FetchedFile(Arc<dyn LocalFile>);

#[deny(clippy::missing_trait_methods)]
impl LocalFile for FetchedFile {
    fn link(&self, to: &Path) -> Result<()> {
        self.0.link(to)
    }

    fn link_as_stored(&self, to: &Path) -> Result<()> {
        self.0.link_as_stored(to)
    }

    fn was_fetched(&self) -> bool {
        true
    }
}

impl fmt::Display for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tiered({}, {})", self.local, self.blobs.backing_store)
    }
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
