//! Keeps the exec roots of finished actions on the disk for debugging, as
//! [`Settings::keep`](crate::Settings::keep) selects.
//!
//! The whole folder of the action is kept. Overlay layers are first merged into its subfolder
//! `root`, so that the user finds the files in the same place however they were staged.
//!
//! Each kept root is registered with the disk store as an [`ExternalEntry`]. It thus counts against
//! the store's limit and is evicted in LRU order together with blobs.

use std::{
    collections::HashMap,
    fs, io,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Weak},
};

use bbb_disk::{ExternalEntries, ExternalEntry, ExternalPin};
use bbb_lifecycle::TaskGroup;
use bbb_sandbox_api::{ExecRoot, ExecRootView, FileKind, Origin, remove_tree};
use bbb_store::Error as Storage;
use bbb_sync::{lock, with_causes};

use crate::{
    error::{Error, blocking, blocking_io},
    folder::{parts::FolderPart, scratch::measure_with_links_in_full},
    run::FinishedCommand,
};

/// A worker's kept exec roots and their space in the store.
#[derive(Debug)]
pub(crate) struct KeptRoots {
    external_entries: Arc<dyn ExternalEntries>,
    /// The store's entry for each kept root. The map needs no bound of its own, because every root
    /// takes disk space, which the store limits.
    by_path: Mutex<HashMap<PathBuf, ExternalEntry>>,
}

impl KeptRoots {
    /// Starts accounting. A background task registers the roots that an earlier process left in
    /// `folder`.
    pub(crate) fn start(
        folder: PathBuf,
        external_entries: Arc<dyn ExternalEntries>,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let roots = Arc::new(Self { external_entries, by_path: Mutex::default() });
        let task_roots = Arc::clone(&roots);
        tasks.spawn_until_stop("kept exec roots", async move {
            if let Err(error) = task_roots.register_existing(&folder).await {
                tracing::warn!(
                    id = "kept_roots_uncounted",
                    error = with_causes(&error),
                    "Failed to account for some kept exec roots; disk use may exceed --cache_size. Delete those that you no longer need, and restart the node"
                );
            }
        });
        roots
    }

    /// Reserves space for the roots in `folder`, and removes those that do not fit.
    async fn register_existing(self: &Arc<Self>, folder: &Path) -> Result<(), Error> {
        let paths = match fs::read_dir(folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.and_then(|entries| {
                entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<_>>>()
            }),
        };
        for path in paths.map_err(|error| Error::fault("list kept exec roots", error))? {
            if self.reserve_space(&path, &path).await?.is_none() {
                blocking_io("remove a kept exec root", move || remove_tree(&path)).await?;
            }
        }
        Ok(())
    }

    /// Reserves space for the folder `from`, which will move to `path`. Returns a pin that prevents
    /// eviction, or `None` if the store is full.
    async fn reserve_space(
        self: &Arc<Self>,
        from: &Path,
        path: &Path,
    ) -> Result<Option<ExternalPin>, Error> {
        let from = from.to_owned();
        let usage =
            blocking_io("measure an exec root", move || measure_with_links_in_full(&from)).await?;
        let external_entry =
            match self.external_entries.add(usage.bytes, self.on_eviction(path.to_owned())).await {
                Ok(external_entry) => external_entry,
                Err(Storage::Full { .. }) => return Ok(None),
                Err(error) => return Err(Error::storage("reserve space for an exec root", error)),
            };
        let pin = external_entry.pin();
        if pin.is_some() {
            let replaced = lock(&self.by_path).insert(path.to_owned(), external_entry);
            drop(replaced);
        }
        Ok(pin)
    }

    /// The eviction callback for the exec root at `path`.
    fn on_eviction(self: &Arc<Self>, path: PathBuf) -> Box<dyn FnOnce() + Send> {
        let roots = Arc::downgrade(self);
        Box::new(move || {
            if let Err(error) = remove_tree(&path) {
                tracing::warn!(
                    id = "kept_root_removal_failed", path = %path.display(), %error,
                    "Failed to remove a kept exec root; check it for mounts and immutable files, and delete it to free its space"
                );
            }
            let removed =
                Weak::upgrade(&roots).and_then(|roots| lock(&roots.by_path).remove(&path));
            drop(removed);
        })
    }
}

impl FinishedCommand {
    /// Marks the action's folder as kept, and returns the path that it will be moved to when its
    /// last reference is dropped. Returns `None`, and keeps nothing, if the store is full. Without
    /// `roots`, the folder does not count against the store's limit.
    pub(crate) async fn keep(
        &self,
        roots: Option<&Arc<KeptRoots>>,
    ) -> Result<Option<PathBuf>, Error> {
        let folder = Arc::clone(&self.prepared.folder);
        if let root @ ExecRoot::Overlay { .. } = &self.prepared.root {
            let view = ExecRootView::new(root, &self.mount_point);
            let folder = Arc::clone(&folder);
            blocking("keep the exec root", move || {
                let to = folder.part(FolderPart::Root);
                if let Err(error) = merge_layers(&view, &to) {
                    tracing::warn!(
                        id = "kept_root_incomplete", path = %to.display(), %error,
                        "Failed to merge overlay layers; the kept exec root is incomplete. Fix the cause and run the action again"
                    );
                }
                // The files of the upper layer are now linked into the merged folder.
                let layers = [FolderPart::Upper, FolderPart::Work, FolderPart::Lower];
                let removed =
                    layers.into_iter().try_for_each(|part| remove_tree(&folder.part(part)));
                removed.map_err(|error| Error::fault("remove the layers of an exec root", error))
            })
            .await?;
        }
        let mut space_pin = None;
        if let Some(roots) = roots {
            // Release the space that was reserved for the running command's writes, so that the
            // folder does not count twice.
            folder.space_claim().release_all().await;
            space_pin = roots.reserve_space(folder.path(), folder.kept_path()).await?;
            if space_pin.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(folder.keep(space_pin).to_owned()))
    }
}

/// Recreates the merged view in `to`. Blocks.
fn merge_layers(view: &ExecRootView, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    let mut modes = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(at) = pending.pop() {
        let entries = view.list(&at).map_err(io::Error::other)?;
        for (name, entry) in entries.unwrap_or_default() {
            let path = at.join(name);
            let new = to.join(&path);
            match entry.kind {
                // Inputs are copied, because lower layers are shared: a hard link would change the
                // link count that other actions see.
                FileKind::File if matches!(entry.origin, Origin::Lower(_)) => {
                    fs::copy(entry.origin.path(), &new)?;
                    fs::File::open(new)?.set_modified(entry.modified)?;
                }
                FileKind::File => fs::hard_link(entry.origin.path(), new)?,
                FileKind::Link(target) => symlink(target, new)?,
                FileKind::Folder => {
                    fs::create_dir(&new)?;
                    modes.push((new, entry.mode));
                    pending.push(path);
                }
                FileKind::Special => {}
            }
        }
    }
    // Set modes last, children first, because a mode may deny access to the folder.
    for (path, mode) in modes.into_iter().rev() {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}
