//! Reuses the inodes of executable inputs across plain exec roots, because macOS scans each new
//! inode before it runs it.
//!
//! The cache keeps a spare hard link to an input of an earlier action, never to the store's file.
//! That action may have changed the file, so it is hashed before each use. Extended attributes
//! that it has set are not checked, and reach the next action.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use bbb_digest::{Digest, Hasher, InstanceName};
use bbb_disk::{ExternalEntries, ExternalEntry, input_mode};
use bbb_reapi::NodeProperties;
use bbb_sync::lock;

use crate::{
    error::{Error, blocking},
    fill::UnwrittenFiles,
    inputs::{InputFile, StagedInputs},
};

/// Smaller files are not cached: no binary is smaller than one page on Apple silicon. The mode
/// alone is no filter, because Bazel marks all inputs as executable.
const MIN_BYTES: u64 = 16 << 10;

const READ_BYTES: usize = 64 << 10;

type ToolKey = (InstanceName, Digest);

/// The spares of one worker. The store counts and evicts them.
pub(crate) struct ToolInodeCache {
    folder: PathBuf,
    store: Arc<dyn ExternalEntries>,
    next_name: AtomicU64,
    spares: Mutex<HashMap<ToolKey, Vec<Spare>>>,
}

struct Spare {
    path: PathBuf,
    /// The action that has it, or had it last.
    borrower: Weak<StagedInputs>,
    space: ExternalEntry,
}

impl ToolInodeCache {
    /// Creates `folder`, which must not exist.
    pub(crate) fn start(folder: PathBuf, store: Arc<dyn ExternalEntries>) -> io::Result<Arc<Self>> {
        fs::create_dir(&folder)?;
        Ok(Arc::new(Self { folder, store, next_name: 0.into(), spares: Mutex::default() }))
    }

    /// Like [`StagedInputs::fill`], but links idle spares first, and makes spares of the tools that
    /// it had to write.
    pub(crate) async fn fill(
        self: &Arc<Self>,
        inputs: &StagedInputs,
        unwritten: UnwrittenFiles,
    ) -> Result<u64, Error> {
        let tools = Arc::clone(self);
        let (unwritten, mut new) = blocking(move || {
            let candidates = unwritten.files().filter(|file| may_be_tool(file));
            let new: Vec<_> =
                candidates.filter(|file| tools.lend(file).is_none()).cloned().collect();
            Ok((unwritten, new))
        })
        .await?;
        let fetched_bytes = inputs.fill(unwritten).await?;
        let new = blocking(move || {
            new.retain(|file| is_tool(&staged_path(file)));
            Ok(new)
        });
        for file in new.await? {
            self.add_spare(file).await?;
        }
        Ok(fetched_bytes)
    }

    /// Creates `file` as a link to a spare. `None` if it has to be written instead. Blocks.
    fn lend(&self, file: &InputFile) -> Option<()> {
        let key = key_of(file);
        let (path, _pin) = {
            let mut spares = lock(&self.spares);
            let spare = spares.get_mut(&key)?.iter_mut().find(|spare| spare.is_idle())?;
            spare.borrower = Arc::downgrade(&file.parent.inputs);
            (spare.path.clone(), spare.space.pin())
        };
        if !is_intact(&path, file.declared().digest).unwrap_or(false) {
            self.remove(&key, &path);
            return None;
        }
        File::open(&path).and_then(|spare| spare.set_modified(file.modified())).ok()?;
        file.state().write_once(|| fs::hard_link(&path, staged_path(file))).ok()
    }

    /// Keeps a hard link to a newly written tool. Without space, or if the link fails, the next
    /// action writes the file again.
    async fn add_spare(self: &Arc<Self>, file: InputFile) -> Result<(), Error> {
        let key = key_of(&file);
        let path = self.folder.join(self.next_name.fetch_add(1, Ordering::Relaxed).to_string());
        let on_eviction = {
            let (tools, key, path) = (Arc::downgrade(self), key.clone(), path.clone());
            move || tools.upgrade().iter().for_each(|tools| tools.remove(&key, &path))
        };
        let Ok(space) =
            self.store.add(file.declared().digest.size_bytes(), Box::new(on_eviction)).await
        else {
            return Ok(());
        };
        let tools = Arc::clone(self);
        blocking(move || {
            if let Some(_pin) = space.pin()
                // A clean-up job may have deleted the folder while it was empty.
                && fs::create_dir_all(&tools.folder).is_ok()
                && fs::hard_link(staged_path(&file), &path).is_ok()
            {
                let borrower = Arc::downgrade(&file.parent.inputs);
                lock(&tools.spares).entry(key).or_default().push(Spare { path, borrower, space });
            }
            Ok(())
        })
        .await
    }

    /// Deletes a spare. An action that uses it keeps its own link. Blocks.
    fn remove(&self, key: &ToolKey, path: &Path) {
        // A leftover is removed at the next start.
        let _ = fs::remove_file(path);
        let mut spares = lock(&self.spares);
        let mut others = spares.remove(key).unwrap_or_default();
        others.retain(|spare| spare.path != path);
        if !others.is_empty() {
            spares.insert(key.clone(), others);
        }
    }
}

impl Spare {
    /// Whether no action has the file and it has no other link. A link that the last action has
    /// left elsewhere could change the file under the next one.
    fn is_idle(&self) -> bool {
        self.borrower.strong_count() == 0
            && !fs::metadata(&self.path).is_ok_and(|it| it.nlink() > 1)
    }
}

fn key_of(file: &InputFile) -> ToolKey {
    (file.parent.inputs.sources.instance.clone(), file.declared().digest)
}

/// No command has run in the exec root yet, so the path has no symlink.
fn staged_path(file: &InputFile) -> PathBuf {
    file.parent.inputs.top.join(&*file.parent.path).join(file.declared().name.as_str())
}

fn may_be_tool(file: &InputFile) -> bool {
    let node = file.declared();
    node.is_executable
        && node.digest.size_bytes() >= MIN_BYTES
        && node.properties == NodeProperties::default()
}

/// Whether the file is a script, a universal binary, or a 64-bit Mach-O file other than an object
/// (`<mach-o/loader.h>`).
fn is_tool(path: &Path) -> bool {
    const MH_OBJECT: u8 = 1;
    let mut header = [0; 13];
    File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
        && match header {
            [b'#', b'!', ..] | [0xca, 0xfe, 0xba, 0xbe, ..] => true,
            [0xcf, 0xfa, 0xed, 0xfe, .., file_type] => file_type != MH_OBJECT,
            _ => false,
        }
}

fn is_intact(path: &Path, digest: Digest) -> io::Result<bool> {
    let file = File::open(path)?;
    Ok(file.metadata()?.mode() & 0o7777 == input_mode(/* is_executable */ true)
        && has_digest(file, digest)?)
}

fn has_digest(file: File, digest: Digest) -> io::Result<bool> {
    let mut file = BufReader::with_capacity(READ_BYTES, file);
    let mut hasher = Hasher::new(digest.function(), digest.size_bytes());
    while !file.fill_buf()?.is_empty() {
        hasher.update(file.buffer());
        file.consume(file.buffer().len());
    }
    Ok(hasher.finish() == digest)
}
