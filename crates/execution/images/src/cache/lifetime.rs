//! The life cycle of an unpacked image: it is counted in the disk store, synced to the device,
//! restored after a restart, and removed when it is evicted or may be damaged.

use std::{
    fs::File,
    io,
    sync::{Arc, atomic::Ordering},
    time::SystemTime,
};

use bbb_digest::Digest;
use bbb_disk::ExternalEntries;
use bbb_sync::lock;

use super::{
    ImageTable, UnpackedImages, blocking,
    folder::ImageFolder,
    image::{FinishedTree, PinnedImage, UnpackedImage},
};
use crate::{ImageError, tree::read_accounts};

/// The most images in the table. The store's limit alone would not bound the memory of tiny ones.
pub(super) const MAX_IMAGES: usize = 256;

/// An image may take this fraction of the store's limit. The rest is for its packed layers and for
/// actions, and an oversized image cannot evict everything before it fails.
const IMAGE_SHARE: u64 = 2;

impl UnpackedImages {
    /// The most space that one image may take.
    pub(super) fn max_image_bytes(&self) -> u64 {
        self.store.limit_bytes() / IMAGE_SHARE
    }

    /// Pins an image, unless it is absent, is being evicted, or may be damaged.
    pub(super) fn pin(&self, table: &mut ImageTable, manifest: Digest) -> Option<PinnedImage> {
        let unpacked = Arc::clone(table.ready.get(&manifest)?);
        if unpacked.is_suspect(self.store.damage_count()) {
            self.retire(table, &unpacked);
            return None;
        }
        unpacked.pin()
    }

    /// Makes a tree an entry of the store.
    pub(super) async fn adopt(
        self: &Arc<Self>,
        tree: FinishedTree,
    ) -> Result<PinnedImage, ImageError> {
        let images = Arc::downgrade(self);
        let folder = tree.folder.clone();
        let manifest = tree.manifest;
        let watch = Arc::clone(&tree.watch);
        let on_evict = move || {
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

    /// Adds a pinned image to the table, in place of the least recently used one if the table is
    /// full.
    pub(super) fn insert(&self, table: &mut ImageTable, unpacked: Arc<UnpackedImage>) {
        let mut surplus = table.ready.get(&unpacked.tree.manifest);
        if surplus.is_none() && table.ready.len() >= MAX_IMAGES {
            surplus = table.ready.values().min_by_key(|image| image.last_used());
        }
        if let Some(surplus) = surplus.cloned() {
            self.retire(table, &surplus);
        }
        table.ready.insert(unpacked.tree.manifest, unpacked);
    }

    /// Takes an image out of the table, and removes its files when its last pin is gone.
    fn retire(&self, table: &mut ImageTable, unpacked: &Arc<UnpackedImage>) {
        if !table.forget(unpacked.tree.manifest, &unpacked.tree.folder) {
            return;
        }
        // Without a pin, eviction is removing the files already.
        let Some(space) = unpacked.space.pin() else { return };
        let unpacked = Arc::clone(unpacked);
        self.tasks.spawn_until_stop("image removal", async move {
            unpacked.unpinned().await;
            unpacked.tree.watch.end();
            remove(unpacked.tree.folder.clone()).await;
            drop((unpacked, space));
        });
    }

    /// Writes a new image to the device and then its marker, or retires it if writes were lost.
    /// `sync_fd` was opened before the first write.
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
                tracing::warn!(manifest = %unpacked.tree.manifest, %error, "Failed to sync an unpacked image; its next action unpacks it again. Check the disk of --cache_dir");
                return self.retire(&mut table, &unpacked);
            }
            self.pin(&mut table, unpacked.tree.manifest)
        };
        let Some(pinned) = pinned.filter(|pinned| Arc::ptr_eq(pinned.unpacked(), &unpacked)) else {
            return;
        };
        unpacked.tree.is_synced.store(true, Ordering::Relaxed);
        let entries = unpacked.tree.watch.entries();
        let write = move || pinned.unpacked().tree.folder.write_marker(pinned.bytes(), entries);
        if let Err(error) = blocking(write).await.flatten() {
            tracing::warn!(manifest = %unpacked.tree.manifest, %error, "Failed to mark an unpacked image as complete; it is unpacked again after a restart");
        }
    }

    /// Adopts the complete images among `found`, the oldest first, and then removes the other
    /// folders.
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
            match self.adopt(tree).await {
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
    /// Removes an image if it is the one in `folder`, and not a later copy. Returns whether it was.
    fn forget(&mut self, manifest: Digest, folder: &ImageFolder) -> bool {
        let is_listed = self.ready.get(&manifest).is_some_and(|image| image.tree.folder == *folder);
        is_listed && self.ready.remove(&manifest).is_some()
    }
}

/// Removes a folder on a blocking thread.
pub(super) async fn remove(folder: ImageFolder) {
    if let Err(error) = blocking(move || folder.remove()).await {
        tracing::error!(%error, "Removal of an unpacked image did not finish; it still takes space in --cache_dir");
    }
}

/// Reads a complete image of the previous process, with the time of its marker. `None` also if it
/// has lost files. Blocks.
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
        accounts: read_accounts(&folder.root()).ok()?,
        folder,
        damage_count: 0,
        is_synced: true.into(),
    };
    Some((marker.written, tree))
}
