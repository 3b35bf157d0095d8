//! The last step of `cache restore`: writes a cache entry's files as tar would extract them. Only
//! files that differ from the local ones are downloaded, and files outside the entry stay.

use std::path::PathBuf;

use anyhow::Context as _;
use bbb_store::attributes::PERMISSIONS;
use rustix::{
    fs::Mode,
    process::{geteuid, umask},
};

use super::{
    INVALID_ENTRY, RestoreConflict, contents::Contents, paths::RestoreLocations, scan::TreeScan,
};
use crate::{
    file_tree::{EntryKind, Tree, TreeEntry, TreeWriter},
    progress::Progress,
    remote_cas::RemoteCas,
};

/// The context of an error after which some files are those of the entry, and others are not.
#[derive(Debug, thiserror::Error)]
#[error("the entry is restored only in part")]
pub(super) struct PartlyWritten;

/// Files get only the `allowed` permissions. Returns how many files got a new content.
///
/// # Errors
/// A [`RestoreConflict`] if a folder with files is in the place of a file or link, and
/// [`PartlyWritten`] if a file was replaced.
pub(super) async fn write(
    cas: &RemoteCas,
    Contents { tree: contents, places }: &Contents,
    locations: &RestoreLocations,
    local: &TreeScan,
    allowed: u32,
    progress: &Progress,
) -> anyhow::Result<usize> {
    // As with tar, the umask does not apply to the saved modes for root.
    let allowed = if geteuid().is_root() { PERMISSIONS } else { allowed };
    let mut entries = Vec::new();
    let mut is_changed = Vec::new();
    for (relative, saved) in contents {
        let path = locations.of(relative).context(INVALID_ENTRY)?;
        let is_folder = local.metadata.get(relative).is_some_and(|found| found.is_dir());
        if is_folder && saved.kind != EntryKind::Folder && path.read_dir()?.next().is_some() {
            anyhow::bail!(RestoreConflict(format!(
                "the entry has a file or link in the place of the folder {relative:?}, which is not empty"
            )));
        }
        let mut entry = saved.clone();
        entry.mode = saved.mode.map(|mode| mode & allowed);
        entry.hard_link = original_of(saved, contents).and_then(|original| locations.of(original));
        is_changed.push(match &saved.kind {
            EntryKind::File { digest, .. } => local.files.get(relative) != Some(digest),
            EntryKind::Symlink(_) | EntryKind::Folder => true,
        });
        entries.push((path, entry));
    }
    let mut writer = TreeWriter::new(locations.roots());
    let changed = entries.iter().zip(is_changed).filter(|(_, is_changed)| *is_changed);
    let downloads = writer.stage(changed.map(|((path, entry), _)| (path, entry)))?;
    cas.download_bundled(&downloads, places, progress).await?;
    writer.write_all(&Tree::from_iter(entries)).context(PartlyWritten)?;
    Ok(downloads.values().map(Vec::len).sum())
}

/// The path that `item` is a hard link to, unless a later save has put another file there.
fn original_of<'a>(item: &TreeEntry, contents: &'a Tree) -> Option<&'a PathBuf> {
    let (path, original) = contents.get_key_value(item.hard_link.as_ref()?)?;
    (TreeEntry { hard_link: None, ..item.clone() } == *original).then_some(path)
}

/// The umask can be read only by setting it. No other thread creates files meanwhile.
pub(super) fn allowed_by_umask() -> u32 {
    let mask = umask(Mode::RWXG | Mode::RWXO);
    umask(mask);
    // A mode has 16 bits on macOS.
    PERMISSIONS & !(u64::from(mask.bits()) as u32)
}
