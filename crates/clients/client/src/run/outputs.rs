//! Fetches the outputs that `--output` names. The command chooses what is inside a folder, so
//! nothing is written through a symlink in there. Nor is a file replaced that has changed here
//! during the call.

use std::{
    collections::HashMap,
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::Context as _;
use bbb_action_diff::read_directory;
use bbb_digest::{Digest, Function};
use bbb_reapi::proto::reapi;
use bbb_store::HashedFile;

use super::{digests::Stamp, scan::SentFiles};
use crate::{
    destination::{Destination, ModeAndMtime, cannot_write, ensure_distinct},
    progress::Progress,
    remote_cas::RemoteCas,
};

/// A worker returns no more, but a few `Directory` messages can describe a tree of any size.
const MAX_ENTRIES: usize = 1 << 20;

/// The files and symlinks at the paths of the outputs, before the call.
#[derive(Default)]
pub(super) struct EarlierFiles(HashMap<PathBuf, Stamp>);

/// The outputs that were not fetched.
#[derive(Default)]
pub(super) struct NotFetched {
    /// The command has left nothing at these paths.
    pub(super) missing: Vec<String>,
    /// These files have changed here during the call, and stay.
    pub(super) edited: Vec<String>,
}

/// What is still to be written.
#[derive(Default)]
struct Plan {
    /// A file that the command has left as it was sent is not written, because the user may have
    /// edited it meanwhile.
    sent: SentFiles,
    earlier: EarlierFiles,
    files: HashMap<Digest, Vec<Destination>>,
    symlinks: Vec<(PathBuf, String)>,
    not_fetched: NotFetched,
}

impl EarlierFiles {
    /// Call it before the checkout is scanned.
    pub(super) fn at(paths: &[String]) -> Self {
        let mut stamps = HashMap::new();
        let mut pending = Vec::from_iter(paths.iter().map(PathBuf::from));
        while let Some(path) = pending.pop() {
            match stamp_unless_folder(&path) {
                Some(stamp) => drop(stamps.insert(path, stamp)),
                None => pending
                    .extend(path.read_dir().into_iter().flatten().flatten().map(|it| it.path())),
            }
        }
        Self(stamps)
    }
}

/// Writes the outputs with these paths, over what is there.
pub(super) async fn fetch(
    cas: &RemoteCas,
    result: &reapi::ActionResult,
    paths: &[String],
    (sent, earlier): (SentFiles, EarlierFiles),
) -> anyhow::Result<NotFetched> {
    let digest =
        |wire: &Option<_>| bbb_reapi::digest(Function::Sha256, &wire.clone().unwrap_or_default());
    let mut plan = Plan { sent, earlier, ..Plan::default() };
    for name in paths {
        let path = Path::new(name);
        let file = result.output_files.iter().find(|it| it.path == *name);
        let folder = result.output_directories.iter().find(|it| it.path == *name);
        if paths.iter().any(|outer| outer != name && path.starts_with(outer))
            && (file.is_some() || folder.is_some())
        {
            continue;
        }
        if let Some(parent) = path.parent().filter(|_| file.is_some() || folder.is_some()) {
            fs::create_dir_all(parent).with_context(|| cannot_write(parent))?;
        }
        match (file, folder) {
            (Some(file), _) => {
                plan.add_file(path.into(), digest(&file.digest)?, file.is_executable);
            }
            (_, Some(folder)) => {
                plan.add_folder(cas, path, digest(&folder.root_directory_digest)?).await?;
            }
            _ => plan.not_fetched.missing.push(name.clone()),
        }
    }
    cas.download(&plan.files, &Progress::new("Fetching")).await?;
    ensure_distinct(plan.files.values().flatten())?;
    for (path, target) in std::mem::take(&mut plan.symlinks) {
        if path.read_link().is_ok_and(|it| it == Path::new(&target)) || plan.keeps_edit(&path) {
            continue;
        }
        remove_if_no_folder(&path)
            .and_then(|()| symlink(target, &path))
            .with_context(|| cannot_write(&path))?;
    }
    Ok(plan.not_fetched)
}

impl Plan {
    /// Whether something else than a folder is at `path` that was not there before the call.
    fn is_edited(&self, path: &Path) -> bool {
        stamp_unless_folder(path).is_some_and(|now| self.earlier.0.get(path) != Some(&now))
    }

    fn keeps_edit(&mut self, path: &Path) -> bool {
        let is_edited = self.is_edited(path);
        self.not_fetched.edited.extend(is_edited.then(|| path.display().to_string()));
        is_edited
    }

    fn add_file(&mut self, path: PathBuf, digest: Digest, is_executable: bool) {
        let is_equal =
            || HashedFile::hash(Function::Sha256, &path).is_ok_and(|it| it.digest() == digest);
        if self.sent.get(&path) == Some(&(digest, is_executable))
            || self.is_edited(&path) && is_equal()
            || self.keeps_edit(&path)
        {
            return;
        }
        let mode = if is_executable { 0o755 } else { 0o644 };
        let mode_and_mtime = Some(ModeAndMtime { mode, modified: SystemTime::now() });
        self.files.entry(digest).or_default().push(Destination { path, mode_and_mtime });
    }

    /// Creates the folders of a tree, and plans its other entries.
    async fn add_folder(
        &mut self,
        cas: &RemoteCas,
        path: &Path,
        root: Digest,
    ) -> anyhow::Result<()> {
        let mut pending = vec![(path.to_owned(), root)];
        let mut entries = 0;
        while let Some((path, digest)) = pending.pop() {
            if self.keeps_edit(&path) {
                continue;
            }
            let directory = read_directory(cas, digest).await?;
            entries += directory.names().count();
            anyhow::ensure!(entries <= MAX_ENTRIES, "it has more than {MAX_ENTRIES} entries");
            remove_if_no_folder(&path)
                .and_then(|()| fs::create_dir_all(&path))
                .with_context(|| cannot_write(&path))?;
            for node in directory.files {
                self.add_file(path.join(node.name.as_str()), node.digest, node.is_executable);
            }
            let links = directory.symlinks.into_iter();
            self.symlinks.extend(links.map(|node| (path.join(node.name.as_str()), node.target)));
            let below = directory.directories.into_iter();
            pending.extend(below.map(|node| (path.join(node.name.as_str()), node.digest)));
        }
        Ok(())
    }
}

fn stamp_unless_folder(path: &Path) -> Option<Stamp> {
    let stat = rustix::fs::lstat(path).ok()?;
    (!rustix::fs::FileType::from_raw_mode(stat.st_mode).is_dir()).then(|| Stamp::of(&stat))
}

fn remove_if_no_folder(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if !found.is_dir() => fs::remove_file(path),
        _ => Ok(()),
    }
}
