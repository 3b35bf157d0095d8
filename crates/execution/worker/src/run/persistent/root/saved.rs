//! Copies a runner's caches into the folder of a *save*, and from there into a new runner. All
//! functions block.
//!
//! That folder is a stored format. It has the caches of the runner's `home`, `tmp` and `image`, and
//! the file `checkout`, which is a [`StoredCheckout`]. It has none of the sent files. A new runner
//! writes its own, and gives a file its recorded time only if the content is the same. So a tool
//! that compares times builds exactly the files that differ.

mod copy;

use std::{
    collections::{BTreeSet, HashMap},
    ffi::{CStr, CString, OsStr},
    fs::{self, File},
    io::{self, Read as _},
    os::unix::ffi::OsStrExt as _,
    path::Path,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function};
use bbb_platform::run::HOME;
use bbb_sandbox_api::OpenFolders;
use prost::Message as _;
use rustix::fs::OFlags;

pub(in crate::run) use self::copy::SaveLimits;
use self::copy::{TreeCopy, copy_attributes, if_readable};
use super::{
    MAX_DEPTH,
    checkout::RunnerFiles,
    deeper,
    inputs::{FileStamp, PlacedFolder},
    leftovers::{Fate, KeptPaths, Sweep},
    names, open_at, open_folder,
};
use crate::folder::parts::FolderPart;

const CHECKOUT_FILE: &CStr = c"checkout";

/// Enough for two million sent files.
const MAX_CHECKOUT_BYTES: u64 = 64 << 20;

/// The folders of a save, each with the part of a runner that it is a copy of.
const PARTS: [(&CStr, FolderPart); 3] = [
    (c"home", FolderPart::Root),
    (c"tmp", FolderPart::Temporary),
    (c"image", FolderPart::ImageUpper),
];

/// The mtimes of a save's sent files, by [`file_key`].
#[derive(Default)]
pub(super) struct SavedTimes(HashMap<Vec<u8>, SystemTime>);

#[derive(prost::Message)]
struct StoredCheckout {
    /// The sent files that no command has touched.
    #[prost(message, repeated, tag = "1")]
    files: Vec<StoredTime>,
    /// The paths of the sent folders that the save has, relative to `home`.
    #[prost(bytes = "vec", repeated, tag = "2")]
    folders: Vec<Vec<u8>>,
}

#[derive(prost::Message)]
struct StoredTime {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    /// Since 1970.
    #[prost(uint64, tag = "2")]
    modified_ns: u64,
}

/// Copies the caches that a [`Sweep`] would leave.
struct CacheCopy<'a> {
    sweep: Sweep<'a>,
    copy: &'a mut TreeCopy,
}

impl RunnerFiles {
    /// Makes the empty folder `to` a save of the caches and of the `kept` paths.
    pub(in crate::run) fn save(
        &self,
        kept: &KeptPaths,
        to: &Path,
        limits: SaveLimits,
    ) -> io::Result<()> {
        let (mut copy, open) = (TreeCopy::new(limits), OpenFolders::default());
        for (name, part) in PARTS {
            let (placed, kept) = match part {
                FolderPart::Root => (Some(&self.root.placed), kept.below(HOME)),
                FolderPart::Temporary => (None, kept.below("/tmp")),
                _ => (None, Some(kept)),
            };
            let path = self.root.folder.part(part);
            if path.exists() {
                let sweep = Sweep { open: &open, keeps_tagged: part != FolderPart::ImageUpper };
                let mut caches = CacheCopy { sweep, copy: &mut copy };
                caches.folder(&File::open(path)?, &to.join(os_str(name)), placed, kept, 0)?;
            }
        }
        let mut checkout = StoredCheckout::default();
        let home = to.join(os_str(PARTS[0].0));
        checkout.add(&self.root.open()?, Path::new(""), &self.root.placed, &home)?;
        // Equal checkouts then give equal blobs.
        checkout.files.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        checkout.folders.sort_unstable();
        fs::write(to.join(os_str(CHECKOUT_FILE)), checkout.encode_to_vec())
    }

    /// Fills these empty files from the save in `from`, before the runner has a sandbox. The image
    /// gets only what is `kept`. The first checkout removes the other paths that are not.
    ///
    /// # Errors
    /// Also if the save's files do not add up to `content_bytes`.
    pub(in crate::run) fn restore(
        &mut self,
        (from, content_bytes): (&Path, u64),
        kept: &KeptPaths,
        limits: SaveLimits,
    ) -> io::Result<()> {
        let (from, mut copy, mut encoded) = (File::open(from)?, TreeCopy::new(limits), Vec::new());
        let file = open_at(&from, CHECKOUT_FILE, OFlags::RDONLY)?;
        file.take(MAX_CHECKOUT_BYTES).read_to_end(&mut encoded)?;
        for (name, part) in PARTS {
            if let Some(folder) = open_folder(&from, name)? {
                copy.entries(&folder, &self.root.folder.part(part), None, 0)?;
            }
        }
        if copy.content_bytes + encoded.len() as u64 != content_bytes {
            return Err(io::Error::other("its files are not complete"));
        }
        if let Ok(upper) = File::open(self.root.folder.part(FolderPart::ImageUpper)) {
            Sweep { open: &OpenFolders::default(), keeps_tagged: false }
                .run_on_layer(&upper, kept)?;
        }
        self.saved_times = read_checkout(&encoded, &mut self.root.placed)?;
        Ok(())
    }
}

/// Whether the save in `folder` has what a command sees at this absolute path.
pub(in crate::run) fn has_path(folder: &Path, path: &str) -> bool {
    let [home, tmp, image] = PARTS.map(|(name, _)| Path::new(os_str(name)));
    let in_part =
        |(top, part): (&str, &Path)| Some(part.join(Path::new(path).strip_prefix(top).ok()?));
    let find = || {
        let path = [(HOME, home), ("/tmp", tmp), ("/", image)].into_iter().find_map(in_part)?;
        let c_string = |part: &OsStr| CString::new(part.as_bytes()).ok();
        let parent = c_string(Path::new(".").join(path.parent()?).as_os_str())?;
        let parent = open_folder(&File::open(folder).ok()?, &parent).ok()??;
        FileStamp::at(&parent, &c_string(path.file_name()?)?)
    };
    find().is_some()
}

impl SavedTimes {
    pub(super) fn get(
        &self,
        path: (&Path, &CStr),
        digest: Digest,
        mode: u32,
    ) -> Option<SystemTime> {
        (!self.0.is_empty()).then(|| self.0.get(&file_key(path, digest, mode)).copied())?
    }
}

impl CacheCopy<'_> {
    /// Creates `to` only if `at` holds a cache.
    fn folder(
        &mut self,
        at: &File,
        to: &Path,
        placed: Option<&PlacedFolder>,
        kept: Option<&KeptPaths>,
        depth: usize,
    ) -> io::Result<()> {
        let is_whole = kept.is_some_and(KeptPaths::is_whole);
        // A folder that changes may list a name twice, and the first copy may be a symlink.
        for name in names(at)?.collect::<io::Result<BTreeSet<_>>>()? {
            let kept = kept.and_then(|kept| kept.at(&name));
            if is_whole || kept.is_some_and(KeptPaths::is_whole) {
                fs::create_dir_all(to)?;
                self.copy.entry((at, &name), to, placed, depth)?;
                continue;
            }
            if placed.is_some_and(|placed| is_of_checkout(placed, &name)) {
                continue;
            }
            let Some(folder) = if_readable(open_folder(at, &name))?.flatten() else { continue };
            let inner = placed.and_then(|placed| placed.folders.get(&name));
            let below = to.join(os_str(&name));
            match self.sweep.fate((&folder, &name), inner, kept) {
                Fate::Cache => {
                    fs::create_dir_all(to)?;
                    self.copy.entry((at, &name), to, placed, depth)?;
                    if let Some(copy) = open_folder(&File::open(to)?, &name)? {
                        self.sweep.clean_cache(&copy, kept)?;
                    }
                }
                // Only the next checkout shows whether a folder of the sent tree is still sent.
                Fate::Removed if inner.is_none() => {}
                _ => self.folder(&folder, &below, inner, kept, deeper(depth)?)?,
            }
        }
        File::open(to).map_or(Ok(()), |copy| copy_attributes(&at.metadata()?, &copy))
    }
}

impl StoredCheckout {
    /// Adds the sent folder `at`, which has `path`. `home` is the save's copy of the top folder.
    fn add(
        &mut self,
        at: &File,
        path: &Path,
        placed: &PlacedFolder,
        home: &Path,
    ) -> io::Result<()> {
        for (name, file) in &placed.files {
            if let Some(file) = file
                && FileStamp::at(at, name).as_ref() == Some(&file.stamp)
            {
                let modified = file.modified.duration_since(SystemTime::UNIX_EPOCH);
                self.files.push(StoredTime {
                    key: file_key((path, name), file.digest, file.mode),
                    modified_ns: modified.map_err(io::Error::other)?.as_nanos() as u64,
                });
            }
        }
        // Git's files get new times, as in a fresh clone.
        for (name, inner) in placed.folders.iter().filter(|(name, _)| !is_of_checkout(placed, name))
        {
            let Some(folder) = if_readable(open_folder(at, name))?.flatten() else { continue };
            let path = path.join(os_str(name));
            if home.join(&path).symlink_metadata().is_ok() {
                self.folders.push(path.as_os_str().as_bytes().to_vec());
            }
            self.add(&folder, &path, inner, home)?;
        }
        Ok(())
    }
}

/// Reads a [`StoredCheckout`], and adds its folders to `placed`. The next checkout then treats one
/// that is no longer sent as it would in the runner that was saved.
fn read_checkout(encoded: &[u8], placed: &mut PlacedFolder) -> io::Result<SavedTimes> {
    let StoredCheckout { files, folders } = StoredCheckout::decode(encoded)?;
    for path in folders {
        let mut folder = &mut *placed;
        for (depth, name) in path.split(|byte| *byte == b'/').enumerate() {
            if depth == MAX_DEPTH || matches!(name, b"" | b"." | b"..") {
                return Err(io::Error::other("it names a folder outside of the checkout"));
            }
            folder = folder.folders.entry(CString::new(name)?).or_default();
            folder.is_created_by_node = true;
        }
    }
    let time = |modified_ns| SystemTime::UNIX_EPOCH + Duration::from_nanos(modified_ns);
    Ok(SavedTimes(files.into_iter().map(|it| (it.key, time(it.modified_ns))).collect()))
}

/// Whether the entry is a sent file, or a git folder. A save has neither.
fn is_of_checkout(placed: &PlacedFolder, name: &CStr) -> bool {
    placed.files.contains_key(name) || name == c".git" && placed.folders.contains_key(name)
}

/// Stands for one version of a file. Unlike its digest, it lets no reader fetch the content.
fn file_key((folder, name): (&Path, &CStr), digest: Digest, mode: u32) -> Vec<u8> {
    let path = folder.join(os_str(name));
    let fields = [digest.hash(), &mode.to_be_bytes()[..], path.as_os_str().as_bytes()].concat();
    Digest::of(Function::Sha256, &fields).hash()[..16].to_vec()
}

fn os_str(name: &CStr) -> &OsStr {
    OsStr::from_bytes(name.to_bytes())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_stored_checkout_never_changes() {
        let sample = include_bytes!("../../../../../../../tests/released/save-checkout-1.pb");
        let mut placed = PlacedFolder::default();
        let times = read_checkout(sample, &mut placed).unwrap();
        let time = |name, content: &[u8], mode| {
            times.get((Path::new("checkout"), name), Digest::of(Function::Sha256, content), mode)
        };
        let recorded = SystemTime::UNIX_EPOCH + Duration::from_nanos(7);
        assert_eq!(time(c"a", b"one", 0o644), Some(recorded));
        assert_eq!(time(c"b", b"one", 0o644), None);
        assert_eq!(time(c"a", b"two", 0o644), None);
        assert_eq!(time(c"a", b"one", 0o755), None);
        assert!(placed.folders[c"checkout"].folders.contains_key(c"lib"));
    }

    proptest! {
        #[test]
        fn no_folder_of_a_checkout_leads_outside(path in "[a./]{0,8}", noise: Vec<u8>) {
            let stored = StoredCheckout { files: Vec::new(), folders: vec![path.clone().into()] };
            let read = read_checkout(&stored.encode_to_vec(), &mut PlacedFolder::default());
            let is_plain = path.split('/').all(|name| !["", ".", ".."].contains(&name));
            prop_assert_eq!(read.is_ok(), is_plain);
            let _must_not_panic = read_checkout(&noise, &mut PlacedFolder::default());
        }
    }
}
