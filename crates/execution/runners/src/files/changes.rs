//! Finds out for `run --apply` how a runner's checkout differs from the sent files, and copies the
//! changed files. It enters no folder that git ignores, unless that has tracked files.

use std::{
    collections::HashMap,
    ffi::{CStr, CString},
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use bbb_digest::{Digest, Function};
use bbb_git::{
    BundlePlace, CHANGED_CONTENT_FOLDER, CHANGES_FILE, CHANGES_REQUEST_FILE, Change,
    ChangedContent, ChangesRequest, IgnoreRules,
};
use bbb_reapi::FileNode;
use bbb_sandbox_api::remove_tree;
use bbb_store::{HashedFile, Subtree, bundle::Place};
use bbb_worker::{
    parts::{BLOCK_BYTES, SharedFolder},
    untrusted::{FileStamp, clear, deeper, names, open_at, open_folder},
};
use rustix::fs::{AtFlags, FileType, OFlags};

use super::{ReadBlob, sync::PlacedFolder};
use crate::copies::{Copies, FileContent};

const MAX_CHANGES: usize = 1_000_000;
const MAX_REQUEST_BYTES: u64 = 512 << 20;

/// How much of a `.gitignore` is read.
const MAX_RULES_BYTES: u64 = 1 << 20;

/// Bazel's symlinks begin with this. They lead to the runner's own folders.
const BAZEL_LINK_PREFIX: &str = "bazel-";

/// Where the files for the caller go, and how much space they may take.
pub(crate) struct ReturnFolder {
    /// The exec root of the call, in which no command has run.
    pub(crate) root: PathBuf,
    pub(crate) max_bytes: u64,
    pub(crate) _folder: SharedFolder,
}

/// One pass over the checkout.
struct Search<'a> {
    request: ChangesRequest,
    /// Gets the changed files. Without it, the files that were not sent are removed.
    returned: Option<&'a mut ReturnedFiles>,
    /// Those of the current repository, the strongest last, each with the length of its folder.
    rules: Vec<(usize, IgnoreRules)>,
    /// Each with the mtime of its file.
    changes: Vec<((i64, u64), Change)>,
    /// The files that were written again with the same content.
    touched: Vec<String>,
}

/// The content of the changed files.
struct ReturnedFiles {
    copies: Copies,
    /// How many more bytes they may take.
    left_bytes: u64,
}

/// A folder of the checkout.
#[derive(Clone, Copy)]
struct Folder<'a> {
    file: &'a File,
    /// Empty, or with a slash at its end.
    path: &'a str,
    sent: Option<&'a Subtree>,
    placed: Option<&'a PlacedFolder>,
    is_ignored: bool,
    depth: usize,
}

#[derive(Clone, Copy)]
enum Sent<'a> {
    File(&'a FileNode),
    Symlink(&'a str),
}

/// Whether the call with this input root asks for its changes.
pub(crate) fn are_wanted(tree: &Subtree) -> bool {
    request_in(tree).is_some()
}

/// Before the command of a call that asks for its changes, removes what earlier commands have left
/// that would count among those. Returns the paths in the home folder.
pub(super) fn remove_earlier(
    root: &File,
    placed: &PlacedFolder,
    tree: &Subtree,
    read_blob: &ReadBlob<'_>,
) -> io::Result<Vec<PathBuf>> {
    if !are_wanted(tree) {
        return Ok(Vec::new());
    }
    let search = Search::run((root, placed), tree, read_blob, None)?;
    let checkout = Path::new(&search.request.checkout);
    Ok(search.changes.iter().map(|(_, change)| checkout.join(&change.path)).collect())
}

/// Writes the outputs that the request in `tree` asks for. From then on the caller's files are the
/// truth at the changed paths: the next sync writes or removes each, and reports no undone edit.
pub(super) fn collect(
    root: &File,
    placed: &mut PlacedFolder,
    tree: &Subtree,
    read_blob: &ReadBlob<'_>,
    target: &ReturnFolder,
) -> io::Result<()> {
    let [list, content_folder] =
        [CHANGES_FILE, CHANGED_CONTENT_FOLDER].map(|name| target.root.join(name));
    remove_tree(&list)?;
    remove_tree(&content_folder)?;
    fs::create_dir(&content_folder)?;
    let mut returned =
        ReturnedFiles { copies: Copies::new(content_folder), left_bytes: target.max_bytes };
    let Search { request, mut changes, touched, .. } =
        Search::run((root, placed), tree, read_blob, Some(&mut returned))?;
    let placed = placed.folders.entry(CString::new(request.checkout)?).or_default();
    changes.sort_by(|left, right| (left.0, &left.1.path).cmp(&(right.0, &right.1.path)));
    let mut changes = Vec::from_iter(changes.into_iter().map(|(_, change)| change));
    add_places(&mut changes, &returned.copies.finish()?.places);
    fs::write(list, serde_json::to_vec(&changes)?)?;
    let changed = changes.iter().map(|change| (&change.path, change.content.is_some()));
    let mut all = changed.chain(touched.iter().map(|path| (path, true)));
    all.try_for_each(|(path, exists)| hand_over(placed, path, exists))
}

/// Says of each small file where it is in its bundle, which is known only once that is full.
fn add_places(changes: &mut [Change], places: &HashMap<Digest, Place>) {
    let places: HashMap<_, _> =
        places.iter().map(|(file, place)| (file.hex().as_str().to_owned(), place)).collect();
    for change in changes {
        if let Some(ChangedContent::File { hash, bundle, .. }) = &mut change.content {
            *bundle = places.get(hash).map(|place| BundlePlace {
                hash: place.bundle.hex().as_str().to_owned(),
                size_bytes: place.bundle.size_bytes(),
                offset: place.offset,
            });
        }
    }
}

fn request_in(tree: &Subtree) -> Option<&FileNode> {
    tree.directory().files.iter().find(|file| file.name.as_str() == CHANGES_REQUEST_FILE)
}

/// Notes that nothing is at `path`, or that the node has put something of unknown content there.
fn hand_over(mut placed: &mut PlacedFolder, path: &str, exists: bool) -> io::Result<()> {
    let mut folders = path.split('/');
    let name = CString::new(folders.next_back().unwrap_or(path))?;
    placed.digest = None;
    for folder in folders {
        let folder = CString::new(folder)?;
        if !exists && !placed.folders.contains_key(&folder) {
            return Ok(());
        }
        placed = placed.folders.entry(folder).or_default();
        placed.digest = None;
    }
    if exists {
        placed.folders.remove(&name);
        placed.files.insert(name, None);
    } else {
        placed.files.remove(&name);
    }
    Ok(())
}

impl<'a> Search<'a> {
    fn run(
        (root, placed): (&File, &PlacedFolder),
        tree: &Subtree,
        read_blob: &ReadBlob<'_>,
        returned: Option<&'a mut ReturnedFiles>,
    ) -> io::Result<Self> {
        let request = request_in(tree).filter(|file| file.digest.size_bytes() <= MAX_REQUEST_BYTES);
        let mut json = Vec::new();
        read_blob(request.ok_or(io::ErrorKind::FileTooLarge)?.digest, &mut json)?;
        let request: ChangesRequest = serde_json::from_slice(&json)?;
        let name = CString::new(&*request.checkout)?;
        let gone = || io::Error::other("the command has removed the checkout's folder");
        let checkout = Folder {
            file: &open_folder(root, &name)?.ok_or_else(gone)?,
            path: "",
            sent: tree.child(&request.checkout).map(|checkout| &**checkout),
            placed: placed.folders.get(&name),
            is_ignored: false,
            depth: 0,
        };
        let mut search =
            Self { request, returned, rules: Vec::new(), changes: Vec::new(), touched: Vec::new() };
        search.folder(checkout).map(|()| search)
    }

    fn folder(&mut self, mut folder: Folder<'_>) -> io::Result<()> {
        let Folder { file, path, .. } = folder;
        let parse = |text: &[u8]| (path.len(), IgnoreRules::parse(text));
        let mut outer_rules = None;
        if let Some(excludes) = self.request.excludes.get(path) {
            outer_rules = Some(std::mem::take(&mut self.rules));
            self.rules.push(parse(excludes.as_bytes()));
            folder.is_ignored = false;
        } else if FileStamp::at(file, c".git").is_some()
            && folder.sent.is_none_or(|sent| sent.totals().nodes == 0)
        {
            // As in git, a new repository inside is left out.
            return Ok(());
        }
        let rule_count = self.rules.len();
        self.rules.extend(read_rules(file)?.map(|text| parse(&text)));
        self.rules.extend(self.request.unsent_rules.get(path).map(|text| parse(text.as_bytes())));
        self.entries(folder)?;
        self.rules.truncate(rule_count);
        if let Some(rules) = outer_rules {
            self.rules = rules;
        }
        Ok(())
    }

    fn entries(&mut self, folder: Folder<'_>) -> io::Result<()> {
        let mut files = folder.sent.map(sent_files).unwrap_or_default();
        let mut folders = folder.sent.map(sent_folders).unwrap_or_default();
        for name in names(folder.file)? {
            let name = name?;
            if *name == *c".git" {
                continue;
            }
            let stat = match rustix::fs::statat(folder.file, &name, AtFlags::SYMLINK_NOFOLLOW) {
                // A daemon has removed it.
                Err(rustix::io::Errno::NOENT) => continue,
                stat => stat?,
            };
            let kind = FileType::from_raw_mode(stat.st_mode);
            let text = name.to_str().ok();
            let path = [folder.path.as_bytes(), name.to_bytes()].concat();
            if kind.is_dir() {
                self.subfolder(folder, &name, path, text.and_then(|text| folders.remove(text)))?;
            } else if kind.is_file() || kind.is_symlink() {
                let sent = text.and_then(|text| files.remove(text));
                let stamp = FileStamp::of(&stat);
                let placed = folder.placed.and_then(|placed| placed.files.get(&name)?.as_ref());
                let is_left_out = match sent {
                    Some(_) => placed.is_some_and(|placed| placed.stamp == stamp),
                    None if is_link_of_bazel(folder.file, &name) => true,
                    None => {
                        (folder.is_ignored || self.ignores(&path, /* is_folder */ false))
                            && !str::from_utf8(&path)
                                .is_ok_and(|text| self.request.deleted.contains(text))
                    }
                };
                if is_left_out {
                    continue;
                }
                let Some(returned) = &mut self.returned else {
                    if sent.is_none() {
                        clear(folder.file, &name)?;
                        let path = String::from_utf8_lossy(&path).into_owned();
                        self.add(stamp.mtime, Change { path, content: None })?;
                    }
                    continue;
                };
                let path = text_of(path)?;
                let content = if kind.is_file() {
                    let changed = returned.add((folder.file, &name), sent, &self.request);
                    changed.map_err(|error| naming(&path, &error))?
                } else {
                    changed_symlink(folder.file, &name, sent)
                        .map_err(|error| naming(&path, &error))?
                };
                if content.is_some() {
                    self.add(stamp.mtime, Change { path, content })?;
                } else if placed.is_some_and(|placed| placed.stamp.mtime != stamp.mtime) {
                    self.touched.push(path);
                }
            }
        }
        self.add_removed(folder.path, files, folders)
    }

    fn subfolder(
        &mut self,
        parent: Folder<'_>,
        name: &CStr,
        path: Vec<u8>,
        sent: Option<&Subtree>,
    ) -> io::Result<()> {
        let is_ignored = parent.is_ignored || self.ignores(&path, /* is_folder */ true);
        let prefix = format!("{}/", String::from_utf8_lossy(&path));
        let next_deleted = self.request.deleted.range(prefix.clone()..).next();
        if is_ignored
            && sent.is_none()
            && !next_deleted.is_some_and(|deleted| deleted.starts_with(&prefix))
        {
            return Ok(());
        }
        let path = text_of(path)?;
        let file = open_folder(parent.file, name)
            .and_then(|opened| Ok(opened.ok_or(io::ErrorKind::NotFound)?));
        self.folder(Folder {
            file: &file.map_err(|error| naming(&path, &error))?,
            path: &prefix,
            sent,
            placed: parent.placed.and_then(|placed| placed.folders.get(name)),
            is_ignored,
            depth: deeper(parent.depth)?,
        })
    }

    fn ignores(&self, path: &[u8], is_folder: bool) -> bool {
        let mut strongest_first = self.rules.iter().rev();
        strongest_first.find_map(|(start, it)| it.ignores(&path[*start..], is_folder)) == Some(true)
    }

    /// Adds these entries of the folder at `path`, with all that was sent below them.
    fn add_removed(
        &mut self,
        path: &str,
        files: HashMap<&str, Sent<'_>>,
        folders: HashMap<&str, &Subtree>,
    ) -> io::Result<()> {
        for name in files.into_keys() {
            self.add((0, 0), Change { path: [path, name].concat(), content: None })?;
        }
        for (name, tree) in folders {
            self.add_removed(&format!("{path}{name}/"), sent_files(tree), sent_folders(tree))?;
        }
        Ok(())
    }

    fn add(&mut self, mtime: (i64, u64), change: Change) -> io::Result<()> {
        if self.changes.len() == MAX_CHANGES {
            return Err(io::Error::other(format!("there are more than {MAX_CHANGES}")));
        }
        self.changes.push((mtime, change));
        Ok(())
    }
}

impl ReturnedFiles {
    /// Copies a file, unless it is the one that was `sent`.
    fn add(
        &mut self,
        (at, name): (&File, &CStr),
        sent: Option<Sent<'_>>,
        request: &ChangesRequest,
    ) -> io::Result<Option<ChangedContent>> {
        let source = open_at(at, name, OFlags::RDONLY)?;
        let stat = rustix::fs::fstat(&source)?;
        let size_bytes = stat.st_size.cast_unsigned();
        let is_executable = stat.st_mode & 0o100 != 0;
        let left_bytes = self.left_bytes.checked_sub(size_bytes.saturating_add(BLOCK_BYTES));
        let left_bytes = left_bytes.ok_or(io::ErrorKind::StorageFull)?;
        let content = self.copies.read(source, size_bytes)?;
        let digest = match &content {
            FileContent::Small { digest, .. } => *digest,
            FileContent::Large(copy) => HashedFile::hash(Function::Sha256, copy)?.digest(),
        };
        if let Some(Sent::File(node)) = sent
            && (node.digest, node.is_executable) == (digest, is_executable)
        {
            if let FileContent::Large(copy) = content {
                fs::remove_file(copy)?;
            }
            return Ok(None);
        }
        self.left_bytes = left_bytes;
        if let FileContent::Small { bytes, .. } = content {
            if request.accepts_bundles {
                self.copies.add_to_bundle(digest, &bytes)?;
            } else {
                self.copies.write(&bytes)?;
            }
        }
        let hash = digest.hex().as_str().to_owned();
        let size_bytes = digest.size_bytes();
        Ok(Some(ChangedContent::File { hash, size_bytes, is_executable, bundle: None }))
    }
}

fn sent_files(tree: &Subtree) -> HashMap<&str, Sent<'_>> {
    let directory = tree.directory();
    let files = directory.files.iter().map(|file| (file.name.as_str(), Sent::File(file)));
    files
        .chain(
            directory.symlinks.iter().map(|link| (link.name.as_str(), Sent::Symlink(&link.target))),
        )
        .collect()
}

fn sent_folders(tree: &Subtree) -> HashMap<&str, &Subtree> {
    let all = tree.children().map(|(node, below)| (node.name.as_str(), &**below));
    all.filter(|(name, _)| *name != ".git").collect()
}

fn changed_symlink(
    at: &File,
    name: &CStr,
    sent: Option<Sent<'_>>,
) -> io::Result<Option<ChangedContent>> {
    let target = text_of(rustix::fs::readlinkat(at, name, Vec::new())?.into_bytes())?;
    let is_same = matches!(sent, Some(Sent::Symlink(sent)) if sent == target);
    Ok((!is_same).then_some(ChangedContent::Symlink(target)))
}

fn is_link_of_bazel(at: &File, name: &CStr) -> bool {
    name.to_bytes().starts_with(BAZEL_LINK_PREFIX.as_bytes())
        && rustix::fs::readlinkat(at, name, Vec::new())
            .is_ok_and(|target| target.to_bytes().starts_with(b"/"))
}

/// The folder's `.gitignore`. Like git, this follows no symlink.
fn read_rules(folder: &File) -> io::Result<Option<Vec<u8>>> {
    let Ok(file) = open_at(folder, c".gitignore", OFlags::RDONLY) else { return Ok(None) };
    if !file.metadata()?.is_file() {
        return Ok(None);
    }
    let mut text = Vec::new();
    file.take(MAX_RULES_BYTES).read_to_end(&mut text).map(|_| Some(text))
}

fn text_of(name: Vec<u8>) -> io::Result<String> {
    String::from_utf8(name).map_err(|error| {
        io::Error::other(format!("the name {} is not UTF-8", error.as_bytes().escape_ascii()))
    })
}

fn naming(path: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path}: {error}"))
}
