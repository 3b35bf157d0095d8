//! The life cycle of a container image after a worker has unpacked it into a folder.
//!
//! 1. The folder is added to the disk store, which counts its size and may evict it like a blob. A
//!    task *pins* the image to prevent that while it uses the files.
//! 2. The image enters the in-memory [`ImageTable`], where tasks find it by its manifest's digest.
//! 3. Its files are synced to the device. A marker file then records that the folder is complete.
//! 4. After a restart, only the folders with a marker are used again.
//!
//! An image is deleted when the disk store evicts it, the table is full, or it may be damaged.

use std::{fs::File, io, sync::Arc, time::SystemTime};

use bbb_digest::Digest;
use bbb_disk::ExternalEntries;
use bbb_sync::lock;

use super::{
    ImageTable, UnpackedImages, blocking,
    folder::ImageFolder,
    image::{FinishedTree, PinnedImage, UnpackedImage},
};
use crate::{ImageError, tree::read_accounts};

/// The most images in the table. The disk store limits only their total size, so the records of
/// many tiny images could otherwise fill the memory.
pub(super) const MAX_IMAGES: usize = 256;

/// One image may take the disk store's limit divided by this. The rest is for the image's layer
/// archives and for actions. Without a cap, an oversized image would evict everything else and then
/// still fail.
const IMAGE_SHARE_DIVISOR: u64 = 2;

impl UnpackedImages {
    /// The most space that one image may take.
    pub(super) fn max_image_bytes(&self) -> u64 {
        self.store.limit_bytes() / IMAGE_SHARE_DIVISOR
    }

    /// Pins an image, unless it is absent, is being evicted, or may be damaged.
    pub(super) fn pin(&self, table: &mut ImageTable, manifest: Digest) -> Option<PinnedImage> {
        let unpacked = Arc::clone(table.ready.get(&manifest)?);
        if unpacked.may_be_damaged(self.store.damage_count()) {
            self.discard(table, &unpacked);
            return None;
        }
        unpacked.pin()
    }

    /// Makes the disk store count the unpacked files, and delete them on eviction. The image is
    /// returned pinned, so that it survives until its first use.
    pub(super) async fn add_to_disk_store(
        self: &Arc<Self>,
        tree: FinishedTree,
    ) -> Result<PinnedImage, ImageError> {
        let images = Arc::downgrade(self);
        let folder = tree.folder.clone();
        let manifest = tree.manifest;
        let watch = Arc::clone(&tree.watch);
        let on_evict = move || {
            // The watch detects files that another program deletes. End it first, so that this
            // removal is not taken for damage.
            watch.end();
            if let Some(images) = images.upgrade() {
                lock(&images.table).forget(manifest, &folder);
            }
            folder.remove();
        };
        let space = self.store.add(tree.bytes, Box::new(on_evict)).await?;
        let evicted = || io::Error::other("the local cache evicted it at once").into();
        UnpackedImage::new(tree, space).pin().ok_or_else(evicted)
    }

    /// Adds an image, which the caller has pinned, to the table. Discards an earlier copy of the
    /// same image, or else the least recently used image if the table is full.
    pub(super) fn insert(&self, table: &mut ImageTable, unpacked: Arc<UnpackedImage>) {
        let mut displaced = table.ready.get(&unpacked.manifest());
        if displaced.is_none() && table.ready.len() >= MAX_IMAGES {
            displaced = table.ready.values().min_by_key(|image| image.last_used());
        }
        if let Some(displaced) = displaced.cloned() {
            self.discard(table, &displaced);
        }
        table.ready.insert(unpacked.manifest(), unpacked);
    }

    /// Takes an image out of the table, and removes its files once no task has the image pinned.
    fn discard(&self, table: &mut ImageTable, unpacked: &Arc<UnpackedImage>) {
        if !table.forget(unpacked.manifest(), unpacked.folder()) {
            return;
        }
        // This pin keeps the space counted until the files are gone. Pinning fails only if the disk
        // store is evicting the image, which removes the files anyway.
        let Some(space) = unpacked.space.pin() else { return };
        let unpacked = Arc::clone(unpacked);
        self.tasks.spawn_until_stop("image removal", async move {
            unpacked.wait_until_unpinned().await;
            unpacked.stop_watching_for_damage();
            remove(unpacked.folder().clone()).await;
            drop((unpacked, space));
        });
    }

    /// Syncs a new image to the device and then writes its marker. Discards the image if the sync
    /// fails. `syncfs` reports the write errors since its descriptor was opened, so `sync_fd` must
    /// be older than the image's files.
    pub(super) async fn sync_and_mark(
        self: Arc<Self>,
        unpacked: Arc<UnpackedImage>,
        sync_fd: File,
    ) {
        let synced = {
            let _one_at_a_time = self.syncing.lock().await;
            blocking(move || Ok(rustix::fs::syncfs(sync_fd)?)).await.flatten()
        };
        let pinned = {
            let mut table = lock(&self.table);
            if let Err(error) = synced {
                tracing::warn!(
                    id = "image_sync_failed", manifest = %unpacked.manifest(), %error,
                    "Failed to sync an unpacked image; its next action unpacks it again. Check the disk of --cache_dir"
                );
                return self.discard(&mut table, &unpacked);
            }
            self.pin(&mut table, unpacked.manifest())
        };
        // During the sync, the image may have been evicted or replaced by a new copy.
        let Some(pinned) = pinned.filter(|pinned| Arc::ptr_eq(pinned.unpacked(), &unpacked)) else {
            return;
        };
        unpacked.set_synced();
        let entries = unpacked.entry_count();
        let write = move || pinned.unpacked().folder().write_marker(pinned.bytes(), entries);
        if let Err(error) = blocking(write).await.flatten() {
            tracing::warn!(
                id = "image_mark_failed", manifest = %unpacked.manifest(), %error,
                "Failed to mark an unpacked image as complete; it is unpacked again after a restart. Check the disk of --cache_dir"
            );
        }
    }

    /// At startup, takes over the folders that the previous process has left. Complete images are
    /// added oldest first, so that the oldest are evicted first. All other folders are removed.
    pub(super) async fn restore(self: Arc<Self>, found: Vec<ImageFolder>) {
        let mut complete = Vec::new();
        let mut leftovers = Vec::new();
        for folder in found {
            let read = folder.clone();
            let store = Arc::clone(&self.store);
            match blocking(move || read_complete(read, &*store)).await {
                Ok(Some((written, tree))) if tree.bytes <= self.max_image_bytes() => {
                    complete.push((written, tree));
                }
                _ => leftovers.push(folder),
            }
        }
        complete.sort_by_key(|(written, _)| *written);
        for (_, tree) in complete {
            let folder = tree.folder.clone();
            match self.add_to_disk_store(tree).await {
                Ok(pinned) => self.insert(&mut lock(&self.table), Arc::clone(pinned.unpacked())),
                Err(_) => leftovers.push(folder),
            }
        }
        self.is_restored.send_replace(true);
        for folder in leftovers {
            remove(folder).await;
        }
    }
}

impl ImageTable {
    /// Removes the entry for `manifest`, unless the image was unpacked again and the entry now
    /// names another folder than `folder`. Returns whether an entry was removed.
    fn forget(&mut self, manifest: Digest, folder: &ImageFolder) -> bool {
        let is_listed = self.ready.get(&manifest).is_some_and(|image| image.folder() == folder);
        is_listed && self.ready.remove(&manifest).is_some()
    }
}

/// Removes a folder on a blocking thread.
pub(super) async fn remove(folder: ImageFolder) {
    if let Err(error) = blocking(move || folder.remove()).await {
        tracing::error!(
            id = "image_removal_failed", %error,
            "Removal of an unpacked image did not finish; it still takes space in --cache_dir. Check the disk; a restart tries again"
        );
    }
}

/// Reads a complete image of the previous process, with the time of its marker. `None` if the
/// folder has no marker, is unreadable, or has lost files since the marker counted them. Blocks.
fn read_complete(
    folder: ImageFolder,
    store: &dyn ExternalEntries,
) -> Option<(SystemTime, FinishedTree)> {
    let marker = folder.read_marker()?;
    let watch =
        store.watch_tree(&folder.root()).ok().filter(|it| it.entries() == marker.entries)?;
    let tree = FinishedTree {
        watch: Arc::new(watch),
        manifest: marker.manifest,
        bytes: marker.bytes,
        // The image's users and groups.
        accounts: read_accounts(&folder.root()).ok()?,
        folder,
        // The disk's count of lost writes matters only for files that are not synced yet.
        damage_count: 0,
        is_synced: true.into(),
    };
    Some((marker.written, tree))
}
