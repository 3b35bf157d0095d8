//! Detects that the folder of a `file://` bucket was unmounted or replaced, so that this is an
//! error and not an empty cache. The folder is recognised by an empty marker file with a random
//! name in `v1/meta/id`.
//!
//! The name distinguishes the bucket from another one at the same path, such as one that a node
//! created below the mount point while the network file system was not mounted. Device and inode
//! numbers cannot do that, because they change with a remount. If they and the time of creation are
//! unchanged, though, the folder was only emptied, and the node writes the marker again.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::SystemTime,
};

use object_store::Result;
use uuid::Uuid;

pub(super) const FOLDER: &str = "v1/meta/id";

/// The folder is no longer the bucket that the node opened.
#[derive(Debug, thiserror::Error)]
#[error(
    "the bucket folder is unmounted, deleted or replaced ({} is missing); mount it again, or restart the node if it was replaced on purpose",
    .0.display()
)]
pub(crate) struct FolderGone(PathBuf);

/// Identifies a folder for as long as it stays mounted.
#[derive(Debug, PartialEq, Eq)]
struct Inode {
    device: u64,
    number: u64,
    created: SystemTime,
}

/// `None` on a file system without times of creation, where the numbers alone could be another
/// folder's.
fn inode(folder: &Path) -> Option<Inode> {
    let found = fs::metadata(folder).ok()?;
    Some(Inode { device: found.dev(), number: found.ino(), created: found.created().ok()? })
}

/// Only this user can enter a new folder. An existing one keeps its mode.
fn create_private(root: &Path) -> io::Result<()> {
    root.parent().map_or(Ok(()), fs::create_dir_all)?;
    DirBuilder::new().recursive(true).mode(0o700).create(root)
}

/// The marker file that was found or created at startup.
#[derive(Debug)]
pub(super) struct FolderIdentity {
    root: PathBuf,
    inode: Option<Inode>,
    marker: PathBuf,
    was_missing: AtomicBool,
}

impl FolderIdentity {
    /// Adopts the folder's marker or creates one. Nodes that start together may each create one;
    /// all are valid.
    pub(super) fn open(root: &Path) -> io::Result<Self> {
        create_private(root)?;
        let folder = root.join(FOLDER);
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
        Ok(Self {
            root: root.to_owned(),
            inode: inode(root),
            marker,
            was_missing: AtomicBool::new(false),
        })
    }

    fn find_or_restore(&self) -> io::Result<bool> {
        if self.marker.try_exists()? {
            return Ok(true);
        }
        if self.inode.is_none() || inode(&self.root) != self.inode {
            return Ok(false);
        }
        // One by one, so that a root that is deleted meanwhile is not created again.
        let folders: Vec<_> =
            self.marker.ancestors().skip(1).take_while(|it| *it != self.root).collect();
        for folder in folders.into_iter().rev() {
            let _may_exist = fs::create_dir(folder);
        }
        Ok(File::create(&self.marker).is_ok())
    }

    /// Fails with [`FolderGone`] as the source if the marker is missing.
    pub(super) async fn check(self: &Arc<Self>) -> Result<()> {
        let failed = |source| object_store::Error::Generic { store: "folder", source };
        let identity = Arc::clone(self);
        let exists = bbb_sync::spawn_blocking(move || identity.find_or_restore()).await?;
        if exists.map_err(|error| failed(error.into()))? {
            if self.was_missing.swap(false, Relaxed) {
                tracing::info!("Bucket folder is back");
            }
            return Ok(());
        }
        let error = FolderGone(self.marker.clone());
        if !self.was_missing.swap(true, Relaxed) {
            tracing::error!(
                id = "bucket_folder_gone", %error,
                "Bucket folder disappeared; calls that need it return UNAVAILABLE. Mount it again, or restart the node if it was replaced on purpose"
            );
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
