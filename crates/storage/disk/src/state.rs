//! Opens the store's folder for `Disk::open`: checks its version, locks it against other processes,
//! and determines how the previous process ended.
//!
//! The store gives every verified file one fixed modification time, `mtime`, and trusts such a file
//! without hashing it. The file `STATE` records that time, the kernel's boot ID and whether the
//! process stopped cleanly. The next process keeps the time after a clean stop, or within the same
//! boot, where the page cache still has every write. Otherwise the machine may have crashed and
//! lost data, so the process picks a new time and every older file is hashed before its next use.

use std::{
    fs::{self, File},
    hash::{BuildHasher as _, RandomState},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use rustix::fs::FlockOperation;

use super::{
    free_space::free_space_for_start, input::INPUT_MTIME_SECONDS, instance::is_gone,
    layout::Layout, write_out::WriteOut,
};

/// The content of the version file.
const VERSION: &str = "buildbuildbuild store 1\n";

/// The random bits in the store's modification time, which span about half a year of seconds.
const MTIME_BITS: u32 = 24;

/// The bits of a mode that are not the owner's.
const GROUP_AND_OTHERS: u32 = 0o077;

/// Why a folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The folder belongs to another program or another version of this one.
    #[error(
        "folder {} contains {found}, but this version supports only {:?}: use another folder, or \
         delete this one if its contents are not needed",
        .folder.display(), VERSION.trim_end()
    )]
    Version {
        /// The store's root folder.
        folder: PathBuf,
        /// The content of the version file, or a note that it is missing.
        found: String,
    },
    /// Another process uses it.
    #[error("folder {} is in use by another node: give each node a folder of its own", .0.display())]
    InUse(PathBuf),
    /// The folder cannot be created or read.
    #[error("cannot {what} {}", .path.display())]
    Io {
        /// What was tried.
        what: &'static str,
        /// The affected path.
        path: PathBuf,
        /// Why it failed.
        source: io::Error,
    },
}

/// A store folder that this process has locked.
#[derive(Debug)]
pub(super) struct Folder {
    pub(super) layout: Layout,
    pub(super) lock: File,
    /// Tracks which files the kernel has written to the device.
    pub(super) write_out: WriteOut,
    /// The modification time of files that need not be hashed again.
    pub(super) mtime: i64,
    /// The device number of the folder's file system.
    pub(super) device: u64,
    /// Whether the previous process ended with [`mark_clean`] and a complete snapshot of its index.
    pub(super) was_clean: bool,
}

impl Folder {
    /// Opens or creates the folder, locks it, and moves the previous process's temporary files to
    /// the trash.
    pub(super) fn open(dir: &Path) -> Result<Self, OpenError> {
        let io_error = |what, path: &Path| {
            let path = path.to_owned();
            move |source: io::Error| OpenError::Io { what, path, source }
        };
        fs::create_dir_all(dir).map_err(io_error("make", dir))?;
        let dir = &dir.canonicalize().map_err(io_error("find", dir))?;
        let layout = Layout::new(dir.clone());
        // Checked before the lock file is created, so that a foreign folder stays untouched.
        check_version(&layout, /* may_write */ false)?;
        make_private(dir);
        let path = layout.lock();
        let lock = File::create(&path).map_err(io_error("make", &path))?;
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(OpenError::InUse(dir.clone())),
            Err(error) => return Err(io_error("lock", &path)(error.into())),
        }
        let is_new = is_new(&layout);
        check_version(&layout, /* may_write */ true)?;
        free_space_for_start(&layout);
        for folder in [layout.tmp(), layout.scratch()] {
            move_to_trash(&layout, &folder).map_err(io_error("empty", &folder))?;
        }
        make_folders_and_sentinel(&layout).map_err(io_error("make folders in", dir))?;
        // This may create the file `SYNCED`, whose time is that of the last successful sync. It
        // comes before the write of `STATE`, which syncs the folder and so makes the new file
        // durable too.
        let write_out = WriteOut::open(&layout).map_err(io_error("open", &layout.synced()))?;
        let path = layout.state();
        let last = State::read(&path);
        let boot = boot_id();
        let mtime = match &last {
            Some(last) if last.clean || boot.is_some() && last.boot == boot => last.mtime,
            // Files that were linked as action inputs get this time. A new store adopts it, so that
            // those files still count as verified after a restart.
            None if is_new => INPUT_MTIME_SECONDS,
            _ => new_mtime(),
        };
        let was_clean = last.is_some_and(|last| last.clean && last.whole && last.mtime == mtime);
        let state = State { mtime, boot, clean: false, whole: false };
        state.write(&path).map_err(io_error("write", &path))?;
        let device = dir.metadata().map_err(io_error("find", dir))?.dev();
        Ok(Self { layout, lock, write_out, mtime, device, was_clean })
    }
}

/// Keeps other users out of the store's folder. The files in it keep their modes, because actions
/// see those.
pub(super) fn make_private(dir: &Path) {
    let close = |found: fs::Metadata| match found.mode() & GROUP_AND_OTHERS {
        0 => Ok(()),
        open => fs::set_permissions(dir, fs::Permissions::from_mode(found.mode() & !open)),
    };
    // A container's volume often belongs to root, and no other user is there.
    if let Err(error) = dir.metadata().and_then(close) {
        tracing::info!(%error, "Failed to make --cache_dir private; other users may be able to read it. Give the folder to this user");
    }
}

/// Recreates the missing folders and control files of an open store.
pub(super) fn restore(layout: &Layout, mtime: i64) -> io::Result<()> {
    if is_gone(&layout.version()) {
        write_durably(&layout.version(), VERSION.as_bytes())?;
    }
    // This process keeps updating the deleted `SYNCED`. The new one is dated 1970, so that the next
    // process treats no file as synced.
    create_old_file(&layout.synced())?;
    if is_gone(&layout.state()) {
        State { mtime, boot: boot_id(), clean: false, whole: false }.write(&layout.state())?;
    }
    make_folders_and_sentinel(layout)
}

/// The sentinel is a file so old that any tmp cleaner deletes it, which reveals the cleaner.
fn make_folders_and_sentinel(layout: &Layout) -> io::Result<()> {
    layout.own_folders().try_for_each(fs::create_dir_all)?;
    create_old_file(&layout.sentinel())
}

/// Creates an empty file with the times of 1970, unless it exists.
fn create_old_file(path: &Path) -> io::Result<()> {
    match File::create_new(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        file => {
            file?.set_times(fs::FileTimes::new().set_accessed(UNIX_EPOCH).set_modified(UNIX_EPOCH))
        }
    }
}

/// Records a clean stop, after a successful sync. `whole` says whether the snapshot lists every
/// file.
pub(super) fn mark_clean(layout: &Layout, mtime: i64, whole: bool) -> io::Result<()> {
    State { mtime, boot: boot_id(), clean: true, whole }.write(&layout.state())
}

/// Whether no store has been in the folder.
pub(super) fn is_new(layout: &Layout) -> bool {
    is_gone(&layout.version()) && is_gone(&layout.blobs())
}

/// Checks that the folder is a store of this version, or empty apart from hidden entries. With
/// `may_write`, creates the version file in an empty one.
fn check_version(layout: &Layout, may_write: bool) -> Result<(), OpenError> {
    let path = layout.version();
    let wrong_version =
        |found: String| Err(OpenError::Version { folder: layout.root().to_owned(), found });
    let io = |what| {
        let path = path.clone();
        move |source| OpenError::Io { what, path, source }
    };
    match fs::read(&path) {
        Ok(found) if found == VERSION.as_bytes() => Ok(()),
        Ok(found) => {
            let found = String::from_utf8_lossy(&found[..found.len().min(100)]);
            wrong_version(format!("version {:?}", found.trim_end()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let mut names = fs::read_dir(layout.root()).map_err(io("list the folder of"))?;
            // `VERSION.new` remains if the first start was killed or ran out of space while writing
            // the version.
            let ours = ["lost+found", "LOCK", "VERSION.new"];
            // Hidden files are tolerated, because the store uses no such name. In the container
            // image and the system package, the folder is also the user's home, with `.aws` and the
            // like.
            let is_harmless = |name: &std::ffi::OsStr| {
                ours.iter().any(|ours| name == *ours) || name.as_encoded_bytes().starts_with(b".")
            };
            // A tmp cleaner deletes the version file first, because it is the oldest. So a store is
            // also recognised by its other files.
            let was_store = State::read(&layout.state()).is_some()
                || layout.own_folders().all(|it| it.is_dir());
            let foreign =
                names.find_map(|entry| entry.ok().filter(|entry| !is_harmless(&entry.file_name())));
            match foreign.filter(|_| !was_store) {
                Some(entry) => {
                    wrong_version(format!("{:?} and no version file", entry.file_name()))
                }
                None if may_write => write_durably(&path, VERSION.as_bytes()).map_err(io("write")),
                None => Ok(()),
            }
        }
        Err(error) => Err(io("read")(error)),
    }
}

/// The content of the `STATE` file.
#[derive(Debug, PartialEq, Eq)]
struct State {
    /// The modification time that marks verified files, in seconds since 1970.
    mtime: i64,
    /// The kernel's boot ID when the file was written.
    boot: Option<String>,
    /// Whether the process synced all files and stopped. False while it runs.
    clean: bool,
    /// Whether the snapshot that it left lists every file.
    whole: bool,
}

impl State {
    /// Returns `None` if the file is missing or damaged, which makes the store check all files.
    fn read(path: &Path) -> Option<Self> {
        let text = fs::read_to_string(path).ok()?;
        let mut lines = text.lines();
        let mut value = |name: &str| lines.next()?.strip_prefix(name)?.strip_prefix(' ');
        let mtime = value("mtime")?.parse().ok()?;
        let boot = Some(value("boot")?.to_owned()).filter(|boot| !boot.is_empty());
        let clean = value("clean")?.parse().ok()?;
        let whole = value("whole")?.parse().ok()?;
        Some(Self { mtime, boot, clean, whole })
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let Self { mtime, boot, clean, whole } = self;
        let boot = boot.as_deref().unwrap_or_default();
        let text = format!("mtime {mtime}\nboot {boot}\nclean {clean}\nwhole {whole}\n");
        write_durably(path, text.as_bytes())
    }
}

/// Replaces a small file atomically and durably.
pub fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    match path.parent() {
        Some(folder) => File::open(folder)?.sync_all(),
        None => Ok(()),
    }
}

/// Moves a folder into the trash, which is emptied in the background, and recreates it empty.
fn move_to_trash(layout: &Layout, folder: &Path) -> io::Result<()> {
    let trash = layout.trash();
    fs::create_dir_all(&trash)?;
    if folder.exists() {
        let number = RandomState::new().hash_one(folder);
        fs::rename(folder, trash.join(format!("{number:016x}")))?;
    }
    fs::create_dir(folder)
}

/// Empties the trash, continuing after errors.
pub(super) fn empty_trash(layout: &Layout) -> io::Result<()> {
    let mut failed = None;
    for entry in fs::read_dir(layout.trash())? {
        failed = remove(&entry?.path()).err().or(failed);
    }
    failed.map_or(Ok(()), Err)
}

/// Removes a folder, even if an action has revoked permissions inside it.
fn remove(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            grant_owner_access(folder)?;
            fs::remove_dir_all(folder)
        }
        removed => removed,
    }
}

fn grant_owner_access(folder: &Path) -> io::Result<()> {
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o700))?;
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                folders.push(entry.path());
            }
        }
    }
    Ok(())
}

/// The kernel's random ID of the current boot.
fn boot_id() -> Option<String> {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_owned()).filter(|id| !id.is_empty())
}

/// A random modification time. It repeats a given earlier one with a chance of 1 in 16 million.
fn new_mtime() -> i64 {
    INPUT_MTIME_SECONDS + 1 + (RandomState::new().hash_one(()) >> (64 - MTIME_BITS)) as i64
}
