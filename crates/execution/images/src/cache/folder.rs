//! The on-disk layout of the image cache, with the marker that tells a complete image from one that
//! a crash has interrupted. All functions block.
//!
//! ```text
//! <hash>-<size>-<random>/root/       the tree; the name begins with the digest of the manifest
//! <hash>-<size>-<random>/complete    the marker, written once the tree is on the device
//! ```
//!
//! Names are never reused, so an image can be unpacked again while its previous folder is being
//! removed.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use bbb_digest::{Digest, Function};

/// The start of a marker, which the tree's size in bytes and its number of entries follow. Raise
/// the number whenever the same layers would give another tree: older trees are then removed.
const LAYOUT: &str = "image layout 2\n";

const MARKER: &str = "complete";

/// The folder of one image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ImageFolder(PathBuf);

/// The data in the folder name and the marker of a complete image.
pub(super) struct Marker {
    pub(super) manifest: Digest,
    pub(super) bytes: u64,
    pub(super) entries: u64,
    pub(super) written: SystemTime,
}

/// Creates the cache's folder if needed, and lists it.
pub(super) fn take_over(folder: &Path) -> io::Result<Vec<ImageFolder>> {
    fs::create_dir_all(folder)?;
    bbb_worker::stop_inheritance(folder)?;
    // Images have files and folders that everyone may write to, so other users must not reach them.
    fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
    fs::read_dir(folder)?.map(|entry| Ok(ImageFolder(entry?.path()))).collect()
}

impl ImageFolder {
    /// A new name in `folder`.
    pub(super) fn name(folder: &Path, manifest: Digest) -> Self {
        let random: u64 = bbb_sync::random();
        Self(folder.join(format!("{}-{}-{random:016x}", manifest.hex(), manifest.size_bytes())))
    }

    /// Creates the folder and opens it. `syncfs` on the result reports every write error from now
    /// on.
    pub(super) fn create(&self) -> io::Result<File> {
        fs::create_dir(&self.0)?;
        File::open(&self.0)
    }

    pub(super) fn root(&self) -> PathBuf {
        self.0.join("root")
    }

    pub(super) fn write_marker(&self, bytes: u64, entries: u64) -> io::Result<()> {
        bbb_disk::write_durably(
            &self.0.join(MARKER),
            format!("{LAYOUT}{bytes} {entries}\n").as_bytes(),
        )
    }

    /// Returns `None` unless the folder holds a complete image of this layout.
    pub(super) fn read_marker(&self) -> Option<Marker> {
        let mut name = self.0.file_name()?.to_str()?.split('-');
        let manifest = Digest::parse(Function::Sha256, name.next()?, name.next()?.parse().ok()?);
        let path = self.0.join(MARKER);
        let text = fs::read_to_string(&path).ok()?;
        let (bytes, entries) = text.strip_prefix(LAYOUT)?.strip_suffix('\n')?.split_once(' ')?;
        Some(Marker {
            manifest: manifest.ok()?,
            bytes: bytes.parse().ok()?,
            entries: entries.parse().ok()?,
            written: fs::metadata(&path).ok()?.modified().ok()?,
        })
    }

    /// Removes the folder, and logs a failure.
    pub(super) fn remove(&self) {
        if let Err(error) = self.remove_marker().and_then(|()| bbb_sandbox::remove_tree(&self.0)) {
            tracing::warn!(
                id = "image_removal_failed", path = %self.0.display(), %error,
                "Failed to remove an unpacked image; it still takes space in --cache_dir. Check the disk; a restart tries again"
            );
        }
    }

    /// Removes the marker durably before the tree, so that after a crash no half-removed tree looks
    /// complete.
    fn remove_marker(&self) -> io::Result<()> {
        use io::ErrorKind::{NotADirectory, NotFound};
        match fs::remove_file(self.0.join(MARKER)) {
            Ok(()) => File::open(&self.0)?.sync_all(),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
