//! The folders of small objects that a node keeps in the bucket, or else in `--cache_dir`.

use std::sync::Arc;

use anyhow::Context as _;
use bbb_bucket::Bucket;
use bbb_disk::Disk;
use bbb_distrust::ShortcutBans;
use object_store::{ObjectStore, local::LocalFileSystem, prefix::PrefixStore};

/// The folder for tokens and distrusted writers, in the bucket or in `--cache_dir`. Garbage
/// collection and eviction skip it.
pub(crate) const ACCESS_FOLDER: &str = "access/v1";

/// The folders whose objects every node must obey, even one that has lost the bucket.
pub(super) const SHARED_FOLDERS: [&str; 2] = [ACCESS_FOLDER, ShortcutBans::FOLDER];

type FolderStore = Arc<dyn ObjectStore>;

/// The objects below `root` in the bucket, or without one in `--cache_dir`.
pub(super) fn object_folder(
    bucket: Option<&Arc<Bucket>>,
    disk: &Disk,
    root: &str,
) -> anyhow::Result<FolderStore> {
    if let Some(bucket) = bucket {
        return Ok(Arc::new(PrefixStore::new(bucket.objects(), bucket.key(root))));
    }
    let files = LocalFileSystem::new_with_prefix(disk.dir())?;
    Ok(Arc::new(PrefixStore::new(files.with_fsync(true).with_automatic_cleanup(true), root)))
}

/// The store of one of the [`SHARED_FOLDERS`]. If that is in the bucket, the second store is for
/// copies on the disk.
pub(crate) fn shared_folder(
    bucket: Option<&Arc<Bucket>>,
    disk: &Disk,
    root: &'static str,
) -> anyhow::Result<(FolderStore, Option<FolderStore>)> {
    debug_assert!(SHARED_FOLDERS.contains(&root));
    let on_disk = object_folder(None, disk, root)?;
    Ok(match bucket {
        Some(bucket) => (bucket.shared_folder(root), Some(on_disk)),
        None => (on_disk, None),
    })
}

pub(super) fn inventory_folder(
    bucket: Option<&Arc<Bucket>>,
    disk: &Disk,
) -> anyhow::Result<FolderStore> {
    object_folder(bucket, disk, bbb_inventory::FOLDER)
        .context("cannot use the folder for the inventory of tools (--cache_dir)")
}
