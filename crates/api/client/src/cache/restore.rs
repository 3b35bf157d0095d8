//! Writes a tree into a folder, and downloads only the directories and files that differ from what is there.
//!
//! The tree is not trusted. Its names are single path segments, each folder on the way is made a real one, files are
//! renamed into place, and links come last. So nothing is written outside the folder.

use std::{
    collections::{HashMap, HashSet},
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_reapi::Directory;
use bbb_store::MAX_MESSAGE_BYTES;

use super::scan::Scan;
use crate::{
    blobs::{Blobs, Destination, cannot_write},
    progress::Progress,
};

/// A small tree can name the same directory so often that it would never end.
const MAX_ENTRIES: usize = 5_000_000;

/// What is left to do once the folders exist.
#[derive(Default)]
struct Plan {
    files: HashMap<Digest, Vec<Destination>>,
    links: Vec<(PathBuf, String)>,
    entries: usize,
}

/// Restores the tree `root`, which was saved from `paths`. Other files stay. Returns how many files it wrote.
pub(super) async fn tree(
    blobs: &Blobs,
    root: Digest,
    folder: &Path,
    paths: &[String],
    progress: &Progress,
) -> anyhow::Result<usize> {
    fs::create_dir_all(folder).with_context(|| cannot_write(folder))?;
    let folder = folder.canonicalize()?;
    let local = Scan::of(&folder, paths)?;
    let mut plan = Plan::default();
    let mut level = vec![(folder, root)];
    while !level.is_empty() {
        level.retain(|(path, digest)| local.folders.get(path) != Some(digest));
        let directories = read(blobs, level.iter().map(|it| it.1).collect(), progress).await?;
        for (path, digest) in std::mem::take(&mut level) {
            level.extend(plan.add(&path, &directories[&digest], &local)?);
        }
    }
    blobs.download(&plan.files, progress).await?;
    for (path, target) in &plan.links {
        link(path, target).with_context(|| cannot_write(path))?;
    }
    Ok(plan.files.values().map(Vec::len).sum())
}

async fn read(
    blobs: &Blobs,
    digests: HashSet<Digest>,
    progress: &Progress,
) -> anyhow::Result<HashMap<Digest, Directory>> {
    let is_small = |digest: &Digest| digest.size_bytes() <= MAX_MESSAGE_BYTES;
    anyhow::ensure!(digests.iter().all(is_small), "the entry has a folder that is too large");
    let size_bytes = digests.iter().map(Digest::size_bytes).sum();
    progress.expect_bytes(size_bytes);
    let messages = blobs.read(digests).await?;
    progress.advance(size_bytes);
    let parse = |(digest, bytes): (Digest, Vec<u8>)| {
        Ok((digest, Directory::decode(Function::Sha256, &bytes).context("the entry is not valid")?))
    };
    messages.into_iter().map(parse).collect()
}

impl Plan {
    /// Plans the files and links of one folder, makes its subfolders, and returns those.
    fn add(
        &mut self,
        folder: &Path,
        directory: &Directory,
        local: &Scan,
    ) -> anyhow::Result<Vec<(PathBuf, Digest)>> {
        self.entries += directory.names().count();
        anyhow::ensure!(self.entries <= MAX_ENTRIES, "the entry has over {MAX_ENTRIES} files");
        for file in &directory.files {
            let path = folder.join(file.name.as_str());
            if local.files.get(&path) != Some(&(file.digest, file.is_executable)) {
                let destination = Destination { path, is_executable: file.is_executable };
                self.files.entry(file.digest).or_default().push(destination);
            }
        }
        let links = directory.symlinks.iter();
        self.links.extend(links.map(|it| (folder.join(it.name.as_str()), it.target.clone())));
        let make = |child: &bbb_reapi::DirectoryNode| {
            let path = folder.join(child.name.as_str());
            if !path.symlink_metadata().is_ok_and(|it| it.is_dir()) {
                let made = remove(&path).and_then(|()| fs::create_dir(&path));
                made.with_context(|| cannot_write(&path))?;
            }
            Ok((path, child.digest))
        };
        directory.directories.iter().map(make).collect()
    }
}

fn link(path: &Path, target: &str) -> io::Result<()> {
    // Where names ignore case, an earlier link `A` has replaced the folder `a`.
    for folder in path.ancestors().skip(1) {
        if folder.symlink_metadata()?.is_symlink() {
            return Err(io::Error::other("a folder above it has become a symbolic link"));
        }
    }
    if path.read_link().is_ok_and(|current| current.as_os_str() == target) {
        return Ok(());
    }
    remove(path)?;
    symlink(target, path)
}

fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
