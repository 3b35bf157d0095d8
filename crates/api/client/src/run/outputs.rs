//! Fetches the outputs that `--output` names. The command chooses what is inside a folder, so
//! nothing is written through a symlink in there.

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

use super::tree::SentFiles;
use crate::{
    destination::{Destination, ModeAndMtime, cannot_write},
    progress::Progress,
    remote_cas::RemoteCas,
};

/// A worker returns no more, but a few `Directory` messages can describe a tree of any size.
const MAX_ENTRIES: usize = 1 << 20;

/// What is still to be written.
#[derive(Default)]
struct Plan {
    /// A file that the command has left as it was sent is not written, because the user may have
    /// edited it meanwhile.
    sent: SentFiles,
    files: HashMap<Digest, Vec<Destination>>,
    symlinks: Vec<(PathBuf, String)>,
}

/// Writes the outputs with these paths, over what is there. Returns those that `result` lacks.
pub(super) async fn fetch<'a>(
    cas: &RemoteCas,
    result: &reapi::ActionResult,
    paths: &'a [String],
    sent: SentFiles,
) -> anyhow::Result<Vec<&'a str>> {
    let digest =
        |wire: &Option<_>| bbb_reapi::digest(Function::Sha256, &wire.clone().unwrap_or_default());
    let (mut plan, mut missing) = (Plan { sent, ..Plan::default() }, Vec::new());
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
            _ => missing.push(name.as_str()),
        }
    }
    cas.download(&plan.files, &Progress::new("Fetching")).await?;
    for (path, target) in plan.symlinks {
        remove_if_no_folder(&path)
            .and_then(|()| symlink(target, &path))
            .with_context(|| cannot_write(&path))?;
    }
    Ok(missing)
}

impl Plan {
    fn add_file(&mut self, path: PathBuf, digest: Digest, is_executable: bool) {
        if self.sent.get(&path) == Some(&(digest, is_executable)) {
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

fn remove_if_no_folder(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if !found.is_dir() => fs::remove_file(path),
        _ => Ok(()),
    }
}
