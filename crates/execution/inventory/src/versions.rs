//! Finds this worker's version of a tool. Versions are stored, so the hashed bytes must not change.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, File, Metadata},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt as _,
    path::{Component, Path, PathBuf},
    sync::Mutex,
};

use bbb_sync::lock;
use blake3::Hasher;

use crate::messages::{Tool, VERSION_BYTES};

/// The name of the tool that stands for the worker's processor and operating system.
pub const ARCHITECTURE: &str = "the architecture";
/// The name of the tool that stands for the flags which change what commands see.
pub const SANDBOX_FLAGS: &str = "the sandbox's flags";
/// The name of the tool that stands for the default image, or for having none.
pub const DEFAULT_IMAGE: &str = "--default_image";

/// Each of these counts as one tool on a worker that cannot see what commands open in it.
pub(crate) const PROGRAM_FOLDERS: [&str; 2] = ["/usr/bin", "/usr/local/bin"];

/// Our own programs are no tools, because an upgrade must cost no cache hit.
const OWN_PROGRAMS: [&str; 2] = ["bbb", "buildbuildbuild"];

/// Whether a file is a program, and whether other users may read and run it.
const RELEVANT_MODE: u32 = 0o105;

/// With these errors, commands cannot read the file either. Another one, such as a lack of
/// descriptors, says nothing about the file.
const INVISIBLE: [ErrorKind; 3] =
    [ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::PermissionDenied];

/// The versions of one worker's tools. A file is read again only after it has changed.
#[derive(Debug)]
pub struct Versions {
    settings: BTreeMap<&'static str, String>,
    folders: Vec<PathBuf>,
    /// Another folder than `/` only in tests.
    root: PathBuf,
    hashed: Mutex<HashMap<PathBuf, (FileState, Vec<u8>)>>,
}

/// The inode, the size, and the time of the last change of the content or the mode.
type FileState = (u64, u64, i64, i64);

impl Versions {
    /// For a worker whose commands see `folders`. It reads no other file, whatever it is asked.
    /// `default_image` is empty if it has none.
    pub fn new(sandbox_flags: &str, default_image: &str, folders: Vec<PathBuf>) -> Self {
        // An image is the same in each registry.
        let image = default_image.rsplit('@').next().unwrap_or_default();
        let settings = BTreeMap::from([
            (ARCHITECTURE, format!("{} {}", std::env::consts::OS, std::env::consts::ARCH)),
            (SANDBOX_FLAGS, sandbox_flags.to_owned()),
            (DEFAULT_IMAGE, image.to_owned()),
        ]);
        Self { settings, folders, root: "/".into(), hashed: Mutex::default() }
    }

    #[cfg(test)]
    pub(crate) fn below(self, root: &Path) -> Self {
        Self { root: root.into(), ..self }
    }

    pub(crate) fn setting_names(&self) -> impl Iterator<Item = String> {
        self.settings.keys().map(|name| (*name).to_owned())
    }

    /// The tools with these names, as they are now. Blocks.
    pub(crate) fn of_all(&self, names: Vec<String>) -> io::Result<Vec<Tool>> {
        let tool = |name: String| Ok(Tool { version: self.of(&name)?, name });
        names.into_iter().map(tool).collect()
    }

    fn of(&self, name: &str) -> io::Result<Vec<u8>> {
        if let Some(value) = self.settings.get(name) {
            return Ok(version(Hasher::new().update(value.as_bytes())));
        }
        let path = Path::new(name);
        let is_tool = self.folders.iter().any(|folder| path.starts_with(folder))
            && path.components().all(|part| part != Component::ParentDir)
            && !is_own_program(path);
        if !is_tool {
            return Ok(Vec::new());
        }
        let path = self.root.join(name.trim_start_matches('/'));
        match self.of_path(&path) {
            Err(error) if INVISIBLE.contains(&error.kind()) => Ok(Vec::new()),
            Ok(content) if self.is_in_opt_of_other_owner(&path) => {
                Ok(version(Hasher::new().update(b"other owner").update(&content)))
            }
            version => version,
        }
    }

    /// The sandbox hides such a path, unless a flag names it.
    fn is_in_opt_of_other_owner(&self, path: &Path) -> bool {
        let mut parent = self.root.join("opt");
        let Ok(below_opt) = path.strip_prefix(&parent) else { return false };
        below_opt.iter().take(2).any(|name| {
            parent.push(name);
            parent.symlink_metadata().is_ok_and(|metadata| metadata.uid() != 0)
        })
    }

    fn of_path(&self, path: &Path) -> io::Result<Vec<u8>> {
        let metadata = path.symlink_metadata()?;
        if metadata.is_file() {
            self.of_file(path, &metadata)
        } else if metadata.is_symlink() {
            // A link that leads nowhere, also by a loop, counts as absent.
            let target = path.canonicalize().map_err(|_| ErrorKind::NotFound)?;
            Ok(version(Hasher::new().update(b"link").update(target.as_os_str().as_encoded_bytes())))
        } else if PROGRAM_FOLDERS.iter().any(|folder| path == *folder) {
            of_program_folder(path)
        } else {
            Ok(Vec::new())
        }
    }

    fn of_file(&self, path: &Path, metadata: &Metadata) -> io::Result<Vec<u8>> {
        let state = (metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec());
        if let Some((hashed_state, version)) = lock(&self.hashed).get(path)
            && *hashed_state == state
        {
            return Ok(version.clone());
        }
        let mode = (metadata.mode() & RELEVANT_MODE).to_le_bytes();
        let version = version(Hasher::new().update(&mode).update_reader(File::open(path)?)?);
        lock(&self.hashed).insert(path.to_owned(), (state, version.clone()));
        Ok(version)
    }
}

/// Hashes the names and sizes of the programs. Packages also give theirs the same time on every
/// machine.
fn of_program_folder(folder: &Path) -> io::Result<Vec<u8>> {
    let is_packaged = !folder.starts_with("/usr/local");
    let mut programs = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if let Ok(metadata) = path.metadata()
            && !is_own_program(&path)
        {
            programs.insert(path, (metadata.len(), if is_packaged { metadata.mtime() } else { 0 }));
        }
    }
    let mut hasher = Hasher::new();
    for (path, (size, time)) in programs {
        hasher.update(path.as_os_str().as_encoded_bytes());
        hasher.update(format!("\0{size} {time}\0").as_bytes());
    }
    Ok(version(&hasher))
}

fn is_own_program(path: &Path) -> bool {
    path.file_name().is_some_and(|name| OWN_PROGRAMS.iter().any(|own| name == *own))
}

fn version(hasher: &Hasher) -> Vec<u8> {
    hasher.finalize().as_bytes()[..VERSION_BYTES].to_vec()
}
