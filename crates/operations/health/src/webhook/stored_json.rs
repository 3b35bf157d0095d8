//! A value that the webhook's poster keeps in a file, so that it outlasts a restart.

use std::path::PathBuf;

use bbb_lifecycle::TaskGroup;
use bbb_sync::spawn_blocking;
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;

/// The value. A task of its own writes each change, because a disk that hangs must not delay the
/// message about that disk.
pub(super) struct StoredJson<T>(watch::Sender<T>);

impl<T> StoredJson<T>
where
    T: Clone + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    /// Begins with the default if `file` cannot be read.
    pub(super) fn open(file: PathBuf, tasks: &TaskGroup) -> Self {
        let stored =
            std::fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let (value, changes) = watch::channel(stored.unwrap_or_default());
        tasks.spawn_until_stop("webhook file", Self::write_changes(file, changes));
        Self(value)
    }

    pub(super) fn get(&self) -> T {
        self.0.borrow().clone()
    }

    pub(super) fn set(&self, new: T) {
        self.0.send_if_modified(|value| std::mem::replace(value, new) != *value);
    }

    async fn write_changes(file: PathBuf, mut changes: watch::Receiver<T>) {
        while changes.changed().await.is_ok() {
            let content = serde_json::to_vec(&*changes.borrow_and_update()).unwrap_or_default();
            let file = file.clone();
            let written = spawn_blocking(move || bbb_disk::write_durably(&file, &content)).await;
            if let Ok(Err(error)) = written {
                tracing::info!(
                    %error,
                    "Failed to record the webhook's messages; a restart may repeat or delay some"
                );
            }
        }
    }
}
