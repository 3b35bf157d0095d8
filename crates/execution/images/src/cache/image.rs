//! The record of one unpacked image, and [`PinnedImage`], the guard that keeps it from eviction
//! while a task uses it.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use bbb_digest::Digest;
use bbb_disk::{ExternalEntry, ExternalPin, TreeWatch};
use bbb_sync::lock;
use tokio::{sync::watch, time::Instant};

use super::folder::ImageFolder;
use crate::accounts::Accounts;

/// An unpacked image that is not evicted until this value and its clones are dropped.
#[derive(Clone)]
pub struct PinnedImage(Arc<Pin>);

struct Pin {
    // Dropped before the receiver, so that a removal that waited for the pin frees the space at
    // once.
    _space: ExternalPin,
    _user: watch::Receiver<()>,
    unpacked: Arc<UnpackedImage>,
}

/// A complete tree and its space in the store. Dropping it leaves the files.
pub(super) struct UnpackedImage {
    pub(super) tree: FinishedTree,
    root: PathBuf,
    pub(super) space: ExternalEntry,
    /// Each pin holds a receiver.
    users: watch::Sender<()>,
    last_used: Mutex<Instant>,
}

/// A tree with all layers applied.
pub(super) struct FinishedTree {
    pub(super) manifest: Digest,
    pub(super) folder: ImageFolder,
    pub(super) bytes: u64,
    pub(super) accounts: Accounts,
    /// Notices when another program deletes from the tree. Must be ended before we remove the
    /// folder.
    pub(super) watch: Arc<TreeWatch>,
    /// The store's count of lost writes before the tree's first byte was written.
    pub(super) damage_count: u64,
    /// Whether the tree is known to be on the device, where later lost writes do not affect it.
    pub(super) is_synced: AtomicBool,
}

impl PinnedImage {
    /// The root of the image's tree, which must not be changed.
    pub fn path(&self) -> &Path {
        &self.0.unpacked.root
    }

    /// The space that the tree takes on the disk.
    pub fn bytes(&self) -> u64 {
        self.0.unpacked.tree.bytes
    }

    /// Resolves Docker's `USER[:GROUP]`, each a name or a number, to a user id and a group id.
    /// Without a group, the user's primary group applies, or 0 for a number that the image does not
    /// list.
    ///
    /// # Errors
    /// A message for the client, if the image lacks a name or a number is out of range.
    pub fn user(&self, spec: &str) -> Result<(u32, u32), String> {
        self.0.unpacked.tree.accounts.resolve(spec)
    }

    /// The defaults for the variables of a command that runs as `uid`: those of the `image`, and
    /// `HOME`.
    pub(crate) fn environment(
        &self,
        uid: u32,
        image: &[(String, String)],
    ) -> Vec<(String, String)> {
        self.0.unpacked.tree.accounts.environment(uid, image)
    }

    pub(super) fn unpacked(&self) -> &Arc<UnpackedImage> {
        &self.0.unpacked
    }
}

impl UnpackedImage {
    pub(super) fn new(tree: FinishedTree, space: ExternalEntry) -> Arc<Self> {
        Arc::new(Self {
            root: tree.folder.root(),
            tree,
            space,
            users: watch::Sender::new(()),
            last_used: Mutex::new(Instant::now()),
        })
    }

    /// The digest of the image's manifest, which identifies the image.
    pub(super) const fn manifest(&self) -> Digest {
        self.tree.manifest
    }

    pub(super) const fn folder(&self) -> &ImageFolder {
        &self.tree.folder
    }

    /// The number of entries in the image's directories.
    pub(super) fn entry_count(&self) -> u64 {
        self.tree.watch.entries()
    }

    /// Records that all files have reached the device.
    pub(super) fn set_synced(&self) {
        self.tree.is_synced.store(true, Ordering::Relaxed);
    }

    /// Must precede the removal of the folder, which would otherwise count as damage.
    pub(super) fn stop_watching_for_damage(&self) {
        self.tree.watch.end();
    }

    /// Pins the image and marks it as used. Returns `None` if it is being evicted.
    pub(super) fn pin(self: &Arc<Self>) -> Option<PinnedImage> {
        let space = self.space.pin()?;
        *lock(&self.last_used) = Instant::now();
        let pin = Pin { _space: space, _user: self.users.subscribe(), unpacked: Arc::clone(self) };
        Some(PinnedImage(Arc::new(pin)))
    }

    /// Whether the tree may have lost files or read back wrong, given the store's current count of
    /// lost writes.
    pub(super) fn may_be_damaged(&self, damage_count: u64) -> bool {
        self.tree.watch.is_suspect()
            || !self.tree.is_synced.load(Ordering::Relaxed)
                && self.tree.damage_count != damage_count
    }

    pub(super) fn last_used(&self) -> Instant {
        *lock(&self.last_used)
    }

    /// Waits until no pin is left.
    pub(super) async fn wait_until_unpinned(&self) {
        self.users.closed().await;
    }
}

impl fmt::Debug for PinnedImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PinnedImage").field(&self.path()).finish()
    }
}
