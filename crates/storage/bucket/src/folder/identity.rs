//! Recognizes a bucket folder by an empty file with a random name in `meta/id`.
//!
//! The name distinguishes the bucket from another one at the same path, such as one that a node created below the mount
//! point while the network file system was not mounted. Device and inode numbers cannot do that,
//! because they change with a remount.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use object_store::Result;
use uuid::Uuid;

use crate::keys::Keys;

/// The folder is no longer the bucket that the node opened.
#[derive(Debug, thiserror::Error)]
#[error(
    "the bucket folder is unmounted, deleted or replaced ({} is missing); mount it again, or restart the node to use the folder as it is",
    .0.display()
)]
pub(crate) struct FolderGone(PathBuf);

/// The marker file that was found or created at startup.
#[derive(Debug)]
pub(super) struct Identity {
    marker: PathBuf,
    was_missing: AtomicBool,
}

impl Identity {
    /// Adopts the folder's marker or creates one. Nodes that start together may each create one; all are valid.
    pub(super) fn open(root: &Path) -> io::Result<Self> {
        let folder = root.join(Keys::new(&Default::default()).meta("id").as_ref());
        fs::create_dir_all(&folder)?;
        let marker = match fs::read_dir(&folder)?.next() {
            Some(entry) => entry?.path(),
            None => {
                let marker = folder.join(Uuid::new_v4().simple().to_string());
                File::create(&marker)?;
                for created in marker.ancestors().take_while(|path| path.starts_with(root)) {
                    File::open(created)?.sync_all()?;
                }
                marker
            }
        };
        Ok(Self { marker, was_missing: AtomicBool::new(false) })
    }

    /// Fails with [`FolderGone`] as the source if the marker is missing.
    pub(super) async fn check(self: &Arc<Self>) -> Result<()> {
        let failed = |source| object_store::Error::Generic { store: "folder", source };
        let identity = Arc::clone(self);
        let exists = bbb_sync::spawn_blocking(move || identity.marker.try_exists()).await?;
        if exists.map_err(|error| failed(error.into()))? {
            if self.was_missing.swap(false, Relaxed) {
                tracing::info!("Bucket folder is back");
            }
            return Ok(());
        }
        let error = FolderGone(self.marker.clone());
        if !self.was_missing.swap(true, Relaxed) {
            tracing::error!(%error, "Bucket folder disappeared; calls that need it return UNAVAILABLE. Mount it again");
        }
        Err(failed(error.into()))
    }

    /// Runs a read, and discards its outcome if it may have come from another folder.
    pub(super) async fn check_after<T>(
        self: &Arc<Self>,
        read: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let outcome = read.await;
        self.check().await?;
        outcome
    }

    /// Runs a write only in the right folder, and fails it if the folder disappeared meanwhile.
    pub(super) async fn check_around<T>(
        self: &Arc<Self>,
        write: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.check().await?;
        self.check_after(write).await
    }
}
