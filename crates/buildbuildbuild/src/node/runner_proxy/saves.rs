//! Gives a worker the saves of `run` through the code of `cache save` and `cache restore`.

use std::{path::Path, time::Duration};

use bbb_client::{FolderCache, SavedFolder};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::Stop;
use bbb_worker::{SaveStore, StoredSave};
use tokio::{runtime::Handle, time::timeout};

/// This also bounds how long a stopping worker waits for an upload.
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(30);

/// The saves that the caller of one call reaches.
pub(super) struct CallerSaves {
    cache: FolderCache,
    runtime: Handle,
    stop: Stop,
}

impl CallerSaves {
    pub(super) fn new(cache: FolderCache, stop: Stop) -> Self {
        Self { cache, runtime: Handle::current(), stop }
    }

    fn block_on<T>(&self, transfer: impl Future<Output = anyhow::Result<T>>) -> Result<T, String> {
        let limited =
            async { self.stop.until_requested(timeout(TRANSFER_TIMEOUT, transfer)).await };
        let ended = self.runtime.block_on(limited).ok_or("the worker is stopping")?;
        ended.map_err(|_| "its transfer takes too long")?.map_err(|error| format!("{error:#}"))
    }
}

#[dyn_async]
impl SaveStore for CallerSaves {
    async fn refusal(&self) -> Option<String> {
        self.cache.refusal().await
    }

    async fn find(&self, key: &str) -> Result<Option<StoredSave>, String> {
        let found = self.cache.find(key).await.map_err(|error| format!("{error:#}"))?;
        Ok(found.map(stored))
    }

    fn upload(
        &self,
        key: String,
        folder: &Path,
        description: String,
    ) -> Result<(StoredSave, u64), String> {
        let (saved, sent_bytes) = self.block_on(self.cache.save(key, folder, description))?;
        Ok((stored(saved), sent_bytes))
    }

    fn download(&self, save: &StoredSave, folder: &Path, max_items: usize) -> Result<(), String> {
        let StoredSave { digests, content_bytes, description } = save.clone();
        let saved = SavedFolder { digests, content_bytes, description };
        self.block_on(self.cache.mirror(&saved, folder, max_items))
    }
}

fn stored(SavedFolder { digests, content_bytes, description }: SavedFolder) -> StoredSave {
    StoredSave { digests, content_bytes, description }
}
