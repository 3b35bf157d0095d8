//! Applies the layers of an image to one folder, as the OCI image specification's `layer.md`
//! describes.
//!
//! | entry | result |
//! |---|---|
//! | owner, extended attributes | dropped: everything belongs to the node's user |
//! | mode | the owner may read and write, and enter folders; set-user-ID and set-group-ID are dropped |
//! | device, named pipe | removes what was at its path, and is not created |
//! | sparse file | written in full, with zeros for its holes |
//! | symlink | kept as text, and followed only within the tree |
//! | `.wh.NAME`, `.wh..wh..opq` | removes what lower layers put there, wherever it stands in the layer |
//! | a path that exists | a folder merges with a folder; anything else is replaced |
//! | missing parents | created, in place of a regular file if need be |
//! | `..` in a path | resolved as text, and never above the root |
//!
//! The tree therefore holds only folders, regular files and symlinks, none of which overlayfs
//! interprets. No privilege is needed. All functions block.

mod entry;
mod finish;
mod read_ahead;
mod removal;
mod root;
mod usage;

use std::{
    collections::{HashMap, HashSet},
    fs,
    hash::{BuildHasher as _, RandomState},
    io::{self, BufRead, Read},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use bbb_archive::{Mtime, TarEntries, UnpackError};
use rustix::{
    fs::{AtFlags, Mode},
    io::Errno,
};

pub(crate) use finish::read_accounts;
use root::{Folder, Root};
pub use usage::TreeLimits;
use usage::{BLOCK_BYTES, Usage};

/// The most folders above any entry, after symlinks are resolved. Bounds recursion and open
/// descriptors.
const MAX_DEPTH: u8 = 128;

/// The mode of the root and of parents without an entry.
const FOLDER_MODE: u32 = 0o755;

/// The mtime of entries that are in no layer, such as missing parents, so that all nodes agree:
/// 2000-01-01, which zip can represent.
const DEFAULT_MTIME: Mtime = Mtime { seconds: 946_684_800, nanos: 0 };

/// A folder to which layers are applied, the lowest first. After an error, discard the folder.
pub struct FlatTree {
    root: Root,
    usage: Usage,
    /// The number of the current layer, from 1.
    layer: u32,
    /// Every folder, by inode.
    folders: HashMap<u64, FolderState>,
    /// What the current layer put into folders that also hold entries of lower layers: the folder's
    /// inode and a hash of the name. Whiteouts spare these.
    added: HashSet<(u64, u64)>,
    /// Hashes of the paths of devices and pipes, so that hard links to them are skipped too.
    skipped: HashSet<u64>,
    /// Randomly keyed, so that an image cannot choose names that collide.
    hasher: RandomState,
    /// The folder of the last entry, with its path. Most entries share it with the one before.
    last_parent: Option<(Vec<u8>, Folder)>,
    /// Whether something was removed since `last_parent` was opened, so that its path may lead
    /// elsewhere.
    has_removed: bool,
}

#[derive(Clone, Copy)]
struct FolderState {
    depth: u8,
    /// Nothing in the folder comes from a layer before this one.
    since_layer: u32,
}

/// Why a tree cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    /// The layer is damaged or unsupported.
    #[error("{0}")]
    Broken(String),
    /// The tree needs at least this many bytes, which is more than [`TreeLimits::bytes`].
    #[error("it needs at least {0} bytes")]
    TooManyBytes(u64),
    /// The layers exceed another limit, which the text names.
    #[error("it has more than {0}")]
    LimitExceeded(String),
    /// Reading the layer, reserving space or writing failed. The layer may be valid.
    #[error(transparent)]
    Fault(#[from] io::Error),
}

impl FlatTree {
    /// Creates the folder `path`.
    ///
    /// Before the tree grows beyond the bytes reserved so far, it calls `reserve` with the total
    /// that it needs. `reserve` returns the new total, which may be more.
    ///
    /// # Errors
    /// If the folder exists or cannot be created.
    pub fn create(
        path: &Path,
        limits: TreeLimits,
        reserve: impl FnMut(u64) -> io::Result<u64> + Send + 'static,
    ) -> io::Result<Self> {
        fs::create_dir(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(FOLDER_MODE))?;
        let root = Root::open(path)?;
        let mut top = root.top()?;
        top.set_mtime(DEFAULT_MTIME);
        let folders = HashMap::from([(top.inode(), FolderState { depth: 0, since_layer: 1 })]);
        top.close()?;
        Ok(Self {
            root,
            usage: Usage::new(limits, Box::new(reserve)),
            layer: 0,
            folders,
            added: HashSet::new(),
            skipped: HashSet::new(),
            hasher: RandomState::new(),
            last_parent: None,
            has_removed: false,
        })
    }

    /// Applies the next layer: a tar stream, plain or compressed. A second thread decompresses it
    /// meanwhile.
    ///
    /// # Errors
    /// See [`TreeError`].
    pub fn apply(&mut self, packed: impl Read + Send) -> Result<(), TreeError> {
        self.layer += 1;
        read_ahead::decompressed(packed, self.usage.stream_limit(), |stream| {
            let applied = self.apply_entries(TarEntries::new(&mut *stream));
            applied.and_then(|()| Ok(self.usage.count_stream(stream.received_bytes())?))
        })?
    }

    /// An estimate of the space that the tree takes on the disk.
    pub const fn bytes(&self) -> u64 {
        self.usage.bytes()
    }

    fn apply_entries(&mut self, mut entries: TarEntries<impl BufRead>) -> Result<(), TreeError> {
        while let Some(entry) = entries.next_entry()? {
            self.usage.count_entry()?;
            self.usage.count_stream(entry.hole_bytes)?;
            self.apply_entry(&entry, &mut entries).map_err(|error| error.at(&entry.path))?;
        }
        self.close_last_parent()?;
        self.added = HashSet::new();
        self.remove_aufs_links().map_err(|error| error.at(b"/"))
    }

    /// Opens the folder at `path`, and creates what is missing on the way.
    fn make_folders(&mut self, path: &[u8]) -> Result<Folder, EntryError> {
        if let Some(folder) = self.root.find(path)? {
            return Ok(folder);
        }
        let made = self.root.clone().walk(path, |parent, name| {
            self.usage.count_entry()?;
            self.remove(parent, name)?;
            self.make_folder(parent, name, FOLDER_MODE, DEFAULT_MTIME)?.close()?;
            Ok(true)
        });
        Ok(made?.ok_or(Errno::NOENT)?)
    }

    /// Creates a folder where nothing is.
    fn make_folder(
        &mut self,
        parent: &mut Folder,
        name: &[u8],
        mode: u32,
        mtime: Mtime,
    ) -> Result<Folder, EntryError> {
        let depth = self.state(parent)?.depth + 1;
        if depth > MAX_DEPTH {
            return Err(EntryError::Invalid(format!("is more than {MAX_DEPTH} folders deep")));
        }
        self.usage.add(BLOCK_BYTES)?;
        rustix::fs::mkdirat(parent.modify(), name, Mode::RWXU)?;
        let mut folder = parent.child(name)?;
        folder.set_attributes(mode, mtime)?;
        self.folders.insert(folder.inode(), FolderState { depth, since_layer: self.layer });
        Ok(folder)
    }

    /// Protects an entry from the whiteouts of the current layer.
    fn mark_added(&mut self, parent: &Folder, name: &[u8]) -> io::Result<()> {
        if self.has_lower_entries(parent)? {
            self.added.insert((parent.inode(), self.hasher.hash_one(name)));
        }
        Ok(())
    }

    fn is_added(&self, parent: &Folder, name: &[u8]) -> bool {
        self.added.contains(&(parent.inode(), self.hasher.hash_one(name)))
    }

    fn has_lower_entries(&self, folder: &Folder) -> io::Result<bool> {
        Ok(self.state(folder)?.since_layer < self.layer)
    }

    fn state(&self, folder: &Folder) -> io::Result<FolderState> {
        let state = self.folders.get(&folder.inode()).copied();
        state.ok_or_else(|| io::Error::other("a folder changed its inode number during unpacking"))
    }

    fn close_last_parent(&mut self) -> io::Result<()> {
        self.last_parent.take().map_or(Ok(()), |(_, folder)| folder.close())
    }
}

/// The status of `name` in `parent`, without following a symlink.
fn status(parent: &Folder, name: &[u8]) -> Result<Option<rustix::fs::Stat>, Errno> {
    match rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(None),
        status => status.map(Some),
    }
}

/// An error that does not name its entry yet.
#[derive(Debug, thiserror::Error)]
enum EntryError {
    /// The predicate of the message, such as "is a hard link to a folder".
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Tree(#[from] TreeError),
}

impl EntryError {
    fn at(self, path: &[u8]) -> TreeError {
        match self {
            Self::Invalid(what) => UnpackError::entry(path, what).into(),
            Self::Io(error) => {
                let what = UnpackError::entry(path, format!("cannot be written: {error}"));
                TreeError::Fault(io::Error::new(error.kind(), what))
            }
            Self::Tree(error) => error,
        }
    }
}

impl From<Errno> for EntryError {
    fn from(error: Errno) -> Self {
        let what = match error {
            Errno::NAMETOOLONG => "has a name or link target that is too long",
            Errno::LOOP => "is below a loop of symlinks",
            Errno::MLINK => "exceeds the file system's limit on hard links",
            _ => return Self::Io(error.into()),
        };
        Self::Invalid(what.to_owned())
    }
}

impl From<UnpackError> for TreeError {
    fn from(error: UnpackError) -> Self {
        match error {
            UnpackError::Unreadable(error) | UnpackError::Sink(error) => Self::Fault(error),
            UnpackError::LimitExceeded(what) => Self::LimitExceeded(what),
            UnpackError::Format(what) => Self::Broken(what.to_owned()),
            UnpackError::Damaged(what) => Self::Broken(what),
            error @ UnpackError::Entry { .. } => Self::Broken(error.to_string()),
        }
    }
}
