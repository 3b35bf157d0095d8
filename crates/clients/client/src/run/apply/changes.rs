//! Decides which changes of `--apply` are made in the checkout. Whatever they say, none is made in
//! a git folder or at a path that git ignores. Only what is still as it was sent is replaced or
//! removed, which is checked after the download and right before the change.

use std::{
    collections::{HashMap, HashSet},
    fs::Metadata,
    io::{self, ErrorKind},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bbb_digest::Digest;
use bbb_git::{ObjectId, mode};

use super::SentCheckout;
use crate::{
    file_tree::{EntryKind, TreeEntry, TreeWriter, with_executable_bits},
    run::scan::{hash, split},
};

/// A path in the checkout and its new content, or `None` if it is removed.
type PathChange = (String, Option<EntryKind>);

#[derive(Default)]
pub(super) struct Written {
    pub(super) applied: Vec<String>,
    /// Each path with the reason.
    pub(super) refused: Vec<(String, String)>,
}

pub(super) struct Applier<'a> {
    sent: SentCheckout<'a>,
    writer: TreeWriter,
    /// The device and the inode of each git folder, which may be in the checkout under any name.
    git_folders: HashSet<(u64, u64)>,
    /// The folders that stay even if they become empty: the current one, and those of submodules.
    lasting_folders: HashSet<&'a str>,
    /// The time of the latest file. Files keep their order, by which make judges them.
    modified: SystemTime,
    written: Written,
}

impl<'a> Applier<'a> {
    pub(super) fn new(sent @ SentCheckout { checkout, listing, .. }: SentCheckout<'a>) -> Self {
        let submodules =
            listing.repositories.iter().filter_map(|repository| repository.submodule.as_ref());
        let folders = submodules
            .chain([checkout])
            .flat_map(|repository| [&repository.git_folder, &repository.common_folder]);
        let git_folders =
            folders.filter_map(|folder| Some(identity(&folder.metadata().ok()?))).collect();
        let lasting = listing.submodules.iter().chain([&checkout.subfolder]).map(String::as_str);
        Self {
            sent,
            writer: TreeWriter::new([checkout.root.clone()]),
            git_folders,
            lasting_folders: lasting.collect(),
            modified: SystemTime::now(),
            written: Written::default(),
        }
    }

    /// The temporary paths to which the files of `changes` must be downloaded.
    pub(super) fn stage(
        &mut self,
        changes: &[PathChange],
    ) -> anyhow::Result<HashMap<Digest, Vec<PathBuf>>> {
        let allowed = changes.iter().filter(|(path, _)| self.obstacle(path).is_ok());
        let root = &self.sent.checkout.root;
        let entry = |(path, kind): &PathChange| Some((root.join(path), kind.clone()?.into()));
        let entries = Vec::from_iter(allowed.filter_map(entry));
        self.writer.stage(entries.iter().map(|(path, entry)| (path, entry)))
    }

    /// Removals make way for the rest, and changed rules decide about the other new files.
    pub(super) fn write_all(mut self, changes: Vec<PathChange>) -> anyhow::Result<Written> {
        let listed = HashSet::<_>::from_iter(self.sent.listing.files.iter().map(String::as_str));
        let (removed, others): (Vec<_>, Vec<_>) =
            changes.into_iter().partition(|(_, content)| content.is_none());
        let (rules, others) =
            others.into_iter().partition(|(path, _)| split(path).1 == ".gitignore");
        for changes in [removed, rules, others] {
            let paths = changes.iter().map(|(path, _)| path.as_str());
            // Git refuses a path that leads through a symlink.
            let is_new =
                |path: &&str| !listed.contains(path) && matches!(self.obstacle(path), Ok(None));
            let ignored = self.ignored(paths.filter(is_new))?;
            for (path, content) in changes.into_iter().filter(|(path, _)| !ignored.contains(path)) {
                match self.write(&path, content) {
                    Ok(false) => {}
                    Ok(true) => self.written.applied.push(path),
                    Err(error) => self.written.refused.push((path, format!("{error:#}"))),
                }
            }
        }
        self.writer.finish()?;
        self.written.applied.sort();
        Ok(self.written)
    }

    /// Returns whether it has changed something.
    fn write(&mut self, path: &str, content: Option<EntryKind>) -> anyhow::Result<bool> {
        if let Some(folder) = self.obstacle(path)? {
            anyhow::ensure!(content.is_none(), "{folder:?} is no folder here");
            return Ok(false);
        }
        let absolute = self.sent.checkout.root.join(path);
        let found = metadata(&absolute)?;
        let current =
            found.as_ref().map(|found| self.entry_at(&absolute, found)).transpose()?.flatten();
        let (current_content, current_git_entry) = current.unzip();
        if current_content == content {
            return Ok(false);
        }
        let sent = self.sent.files.as_git_entry(path);
        if current_git_entry != sent {
            anyhow::ensure!(sent.is_some(), "a file that was not sent has that name here");
            anyhow::bail!("it has changed here during the call");
        }
        let Some(kind) = content else {
            self.writer.remove(&absolute)?;
            let folders = path.rmatch_indices('/').map(|(end, _)| &path[..end]);
            let mut folders = folders.take_while(|folder| !self.lasting_folders.contains(folder));
            let _not_empty = folders
                .try_for_each(|folder| self.writer.remove(&self.sent.checkout.root.join(folder)));
            return Ok(true);
        };
        let mut entry = TreeEntry::from(kind);
        if let EntryKind::File { is_executable, .. } = entry.kind {
            // The file keeps the other permissions of the one that it replaces.
            let earlier = found.filter(Metadata::is_file);
            entry.mode = earlier.map(|earlier| with_executable_bits(earlier.mode(), is_executable));
            self.modified += Duration::from_micros(1);
            entry.modified = Some(self.modified);
        }
        self.writer.write(&absolute, &entry)?;
        Ok(true)
    }

    /// The first of the folders around `path` in whose place is a file or a symlink. Fails if the
    /// path is not one of the working tree.
    fn obstacle<'p>(&self, path: &'p str) -> anyhow::Result<Option<&'p str>> {
        let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains('\0');
        anyhow::ensure!(path.split('/').all(is_name), "it is no path in the checkout");
        anyhow::ensure!(!path.split(['/', '\\']).any(may_be_git_folder), "it is in a git folder");
        for folder in path.match_indices('/').map(|(end, _)| &path[..end]) {
            let Some(found) = metadata(&self.sent.checkout.root.join(folder))? else { break };
            if !found.is_dir() {
                return Ok(Some(folder));
            }
            anyhow::ensure!(!self.git_folders.contains(&identity(&found)), "it is in a git folder");
        }
        Ok(None)
    }

    /// Those of `paths` that the git of their repository ignores.
    fn ignored<'p>(&self, paths: impl Iterator<Item = &'p str>) -> anyhow::Result<HashSet<String>> {
        let mut paths = Vec::from_iter(paths);
        let mut ignored = HashSet::new();
        // A submodule comes after the repository around it.
        for listed in self.sent.listing.repositories.iter().rev() {
            let own = paths.extract_if(.., |path| path.starts_with(&listed.prefix));
            // Without the dot, a colon would begin git's magic.
            let input =
                String::from_iter(own.map(|path| format!("./{}\0", &path[listed.prefix.len()..])));
            if !input.is_empty() {
                let repository = listed.submodule.as_ref().unwrap_or(self.sent.checkout);
                let git = repository.git(&["check-ignore", "-z", "--stdin", "--no-index"])?;
                let found = String::from_utf8(git.matches_in(&input)?)?;
                let found = found.split_terminator('\0').filter_map(|path| path.strip_prefix("./"));
                ignored.extend(found.map(|path| [&listed.prefix, path].concat()));
            }
        }
        Ok(ignored)
    }

    /// The content of a file or symlink, with its mode and blob as `ScannedFiles::as_git_entry` has
    /// them.
    fn entry_at(
        &self,
        path: &Path,
        found: &Metadata,
    ) -> anyhow::Result<Option<(EntryKind, (u32, ObjectId))>> {
        let format = self.sent.checkout.format;
        if found.is_symlink() {
            let target = path.read_link()?;
            let blob = format.blob_id(target.as_os_str().as_bytes());
            return Ok(Some((
                EntryKind::Symlink(target.display().to_string()),
                (mode::SYMLINK, blob),
            )));
        }
        if found.is_dir() {
            return Ok(None);
        }
        anyhow::ensure!(found.is_file(), "a special file has that name here");
        let hashes = hash(path, found.len(), format)?;
        let is_executable = found.mode() & 0o100 != 0;
        let mode = if is_executable { mode::EXECUTABLE } else { mode::FILE };
        Ok(Some((EntryKind::File { digest: hashes.digest, is_executable }, (mode, hashes.blob))))
    }
}

/// Whether some file system takes `name` for `.git`. HFS+ skips invisible characters. Those of
/// Windows skip trailing dots and spaces, and have short names and streams.
fn may_be_git_folder(name: &str) -> bool {
    let is_invisible = |character| matches!(character, '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{206a}'..='\u{206f}' | '\u{feff}');
    let name = name.replace(is_invisible, "");
    let name = name.split(':').next().unwrap_or_default().trim_end_matches(['.', ' ']);
    name.eq_ignore_ascii_case(".git") || name.eq_ignore_ascii_case("git~1")
}

/// `None` if nothing is at `path`. A symlink is not followed.
fn metadata(path: &Path) -> io::Result<Option<Metadata>> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

fn identity(found: &Metadata) -> (u64, u64) {
    (found.dev(), found.ino())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::run::{digests::KnownDigests, git::Checkout, listing::Listing, scan::ScannedFiles};

    #[test]
    fn no_list_of_changes_reaches_beyond_the_files_of_the_working_tree() {
        let top = tempfile::tempdir().unwrap();
        let shell = |script: &str| {
            let output =
                Command::new("sh").args(["-ec", script]).current_dir(&top).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            output.stdout
        };
        shell(
            "mkdir outside work; echo 1 >outside/old; cd work; git init -q --separate-git-dir=store
             printf '/store\\n*.key\\n' >.gitignore; echo 3 >my.key; ln -s ../outside link",
        );
        let checkout = Checkout::of_submodule(&top.path().join("work")).unwrap();
        let listing = Listing::of(&checkout).unwrap();
        let known = KnownDigests::read(&checkout.git_folder, checkout.format);
        let files = ScannedFiles::of(&checkout, &listing, known).unwrap();
        let list = "find . -type f -exec cksum {} + | sort; find . ! -name made | sort";
        let before = shell(list);
        let absolute = format!("{}/outside/old", top.path().display());
        let refused = [
            &*absolute,
            "",
            ".",
            "..",
            "../outside/old",
            "a/../../outside/old",
            "a//b",
            "a\0",
            ".git",
            ".git/config",
            "a/.GiT/config",
            ".git. /config",
            "GIT~1/config",
            ".g\u{200c}it/config",
            ".git::$INDEX_ALLOCATION/config",
            "a\\.git\\config",
            "store/config",
            "store/hooks/pre-commit",
            "link/old",
            "link/new",
            "made/new",
        ];
        let digest = Digest::empty(bbb_digest::Function::Sha256);
        let mut changes = vec![("made".to_owned(), Some(EntryKind::Symlink("../outside".into())))];
        for path in refused.into_iter().chain(["my.key", "other.key"]) {
            let file = EntryKind::File { digest, is_executable: true };
            changes.extend(
                [Some(file), None, Some(EntryKind::Symlink("x".into()))]
                    .map(|it| (path.to_owned(), it)),
            );
        }
        let sent = SentCheckout { checkout: &checkout, listing: &listing, files: &files };
        let mut applier = Applier::new(sent);
        for path in &applier.stage(&changes).unwrap()[&digest] {
            std::fs::write(path, "").unwrap();
        }
        let written = applier.write_all(changes).unwrap();
        assert_eq!(written.applied, ["made"]);
        assert_eq!(
            HashSet::<_>::from_iter(written.refused.iter().map(|it| &*it.0)),
            refused.into()
        );
        assert_eq!(shell(list), before);
    }
}
