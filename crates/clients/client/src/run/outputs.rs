//! Fetches the outputs that `--output` names. Only a symlink that was above an output before the
//! call is followed. No file is replaced that has changed here during the call.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    time::SystemTime,
};

use bbb_digest::Function;
use bbb_reapi::proto::reapi;
use bbb_store::HashedFile;

use super::{digests::Stamp, scan::SentFiles};
use crate::{
    file_tree::{EntryKind, Tree, TreeEntry, TreeReader, TreeWriter, ensure_distinct},
    progress::Progress,
    remote_cas::RemoteCas,
};

/// A worker returns no more entries in a folder.
const MAX_ENTRIES: usize = 1 << 20;

/// The paths of the outputs before the call.
#[derive(Default)]
pub(super) struct EarlierFiles {
    /// The absolute path of each output that is not inside another one.
    locations: HashMap<PathBuf, PathBuf>,
    /// The files and symlinks at and below those paths.
    stamps: HashMap<PathBuf, Stamp>,
}

/// The outputs that were not fetched.
pub(super) struct NotFetched {
    /// The command has left nothing at these paths.
    pub(super) missing: Vec<String>,
    /// These files have changed here during the call, and stay.
    pub(super) edited: Vec<String>,
}

impl EarlierFiles {
    /// Call it before the checkout is scanned.
    pub(super) fn at(paths: &[String]) -> Self {
        let mut earlier = Self::default();
        for path in paths.iter().map(Path::new) {
            if !paths.iter().any(|outer| path != outer && path.starts_with(outer)) {
                earlier.locations.extend(locate(path).map(|location| (path.to_owned(), location)));
            }
        }
        let mut pending = Vec::from_iter(earlier.locations.values().cloned());
        while let Some(path) = pending.pop() {
            match stamp_unless_folder(&path) {
                Some(stamp) => drop(earlier.stamps.insert(path, stamp)),
                None => pending.extend(
                    path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()),
                ),
            }
        }
        earlier
    }

    /// Whether something else than a folder is at `path` that was not there before the call.
    fn is_edited(&self, path: &Path) -> bool {
        stamp_unless_folder(path).is_some_and(|now| self.stamps.get(path) != Some(&now))
    }
}

/// Writes the outputs with these paths, over what is there.
pub(super) async fn fetch(
    cas: &RemoteCas,
    result: &reapi::ActionResult,
    paths: &[String],
    (sent, earlier): (SentFiles, EarlierFiles),
) -> anyhow::Result<NotFetched> {
    let progress = Progress::new("Fetching");
    let reader = TreeReader { cas, known: &HashMap::new(), progress: &progress };
    let mut missing = Vec::new();
    let mut writer = TreeWriter::new(earlier.locations.values().cloned());
    let mut entries = Tree::new();
    for name in paths {
        let Some(listed) = list(&reader, result, name).await? else {
            missing.push(name.clone());
            continue;
        };
        let Some(location) = earlier.locations.get(Path::new(name)) else { continue };
        for (path, entry) in listed {
            // If the command has left a file as it was sent, the user may have edited it.
            if let EntryKind::File { digest, is_executable } = entry.kind
                && sent.get(&path) == Some(&(digest, is_executable))
            {
                continue;
            }
            entries.insert(location.iter().chain(path.strip_prefix(name)?).collect(), entry);
        }
    }
    cas.download(&writer.stage(&entries)?, &progress).await?;

    let now = SystemTime::now();
    let mut edited = Vec::<PathBuf>::new();
    entries.retain(|path, entry| {
        entry.modified = Some(now);
        if edited.last().is_some_and(|above| path.starts_with(above)) {
            return false;
        }
        let is_edited = earlier.is_edited(path);
        if is_edited && !holds(path, &entry.kind) {
            edited.push(path.clone());
        }
        !is_edited
    });
    writer.write_all(&entries)?;
    ensure_distinct(&entries)?;
    let here = std::env::current_dir().unwrap_or_default();
    let shown = |path: &PathBuf| path.strip_prefix(&here).unwrap_or(path).display().to_string();
    Ok(NotFetched { missing, edited: edited.iter().map(shown).collect() })
}

/// The entries of the output `name`, or `None` if the command has left nothing there.
async fn list(
    reader: &TreeReader<'_>,
    result: &reapi::ActionResult,
    name: &str,
) -> anyhow::Result<Option<Tree>> {
    let digest =
        |wire: &Option<_>| bbb_reapi::digest(Function::Sha256, &wire.clone().unwrap_or_default());
    if let Some(file) = result.output_files.iter().find(|file| file.path == name) {
        let entry = TreeEntry::file(digest(&file.digest)?, file.is_executable);
        return Ok(Some([(name.into(), entry)].into()));
    }
    let Some(folder) = result.output_directories.iter().find(|folder| folder.path == name) else {
        return Ok(None);
    };
    let root = digest(&folder.root_directory_digest)?;
    reader.list(Path::new(name), root, MAX_ENTRIES + 1).await.map(Some)
}

/// The absolute form of `path`, with the symlinks above it resolved.
fn locate(path: &Path) -> Option<PathBuf> {
    path.ancestors().skip(1).find_map(|parent| {
        let folder = Path::new(".").join(parent).canonicalize().ok()?;
        Some(folder.join(path.strip_prefix(parent).ok()?))
    })
}

/// Whether the file or symlink at `path` has the content of `kind` already.
fn holds(path: &Path, kind: &EntryKind) -> bool {
    match kind {
        EntryKind::File { digest, .. } => {
            HashedFile::hash(Function::Sha256, path).is_ok_and(|file| file.digest() == *digest)
        }
        EntryKind::Symlink(target) => path.read_link().is_ok_and(|found| found == *target),
        EntryKind::Folder => false,
    }
}

fn stamp_unless_folder(path: &Path) -> Option<Stamp> {
    let stat = rustix::fs::lstat(path).ok()?;
    (!rustix::fs::FileType::from_raw_mode(stat.st_mode).is_dir()).then(|| Stamp::of(&stat))
}
