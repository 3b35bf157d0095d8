//! [`StagedInputs`]: the staged inputs of one action, and where each of them lies on the disk.

use std::{
    fs::Metadata,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use bbb_reapi::FileNode;
use bbb_sandbox_api::ExecRoot;

use crate::{
    error::{Error, blocking},
    fetch::BlobSources,
    layout::FileCreation,
    node::{FileState, StagedDirectory, join},
    overlay::OverlayFolders,
    pool::{LayerGuard, Loan},
    times::InputTimes,
    tree_writer::TreeWriter,
};

/// The folder of one action, which must not be removed while this value lives.
pub trait ActionSpace: Send + Sync + 'static {
    /// Creates an empty folder for a plain exec root. Blocks.
    ///
    /// # Errors
    /// If the file system fails.
    fn make_plain(&self) -> io::Result<PathBuf>;

    /// Creates the folders of an overlay instead. Blocks.
    ///
    /// # Errors
    /// If the file system fails.
    fn make_overlay(&self) -> io::Result<OverlayFolders>;

    /// A folder for downloads, which need not exist yet.
    fn downloads(&self) -> PathBuf;
}

/// The staged inputs of one action. They stay in place while this value lives, so it must outlive
/// all processes of the action.
pub struct StagedInputs {
    pub(crate) exec_root: ExecRoot,
    pub(crate) root: Arc<StagedDirectory>,
    /// The plain folder or the layer that has `root`.
    pub(crate) top: Arc<Path>,
    pub(crate) delta: Option<LayerGuard>,
    pub(crate) base: Option<LayerGuard>,
    /// Set if `top` is a pooled folder.
    pub(crate) loan: Option<Loan>,
    /// Set if `top` is the upper layer of an overlay with the rest of the action's inputs.
    pub(crate) below: Option<Arc<StagedInputs>>,
    pub(crate) file_creation: FileCreation,
    pub(crate) times: InputTimes,
    /// Set if files are hard links into the store: the user that must own them.
    pub(crate) link_owner: Option<u32>,
    pub(crate) sources: BlobSources,
    pub(crate) space: Arc<dyn ActionSpace>,
}

/// A directory among [`StagedInputs`].
#[derive(Clone)]
pub struct InputDirectory {
    pub(crate) node: Arc<StagedDirectory>,
    pub(crate) path: Arc<str>,
    is_in_base: bool,
    pub(crate) inputs: Arc<StagedInputs>,
}

/// A file among [`StagedInputs`].
#[derive(Clone)]
pub struct InputFile {
    pub(crate) parent: InputDirectory,
    index: usize,
}

impl StagedInputs {
    /// The folder or overlay that the sandbox mounts.
    pub fn exec_root(&self) -> &ExecRoot {
        &self.exec_root
    }

    /// Whether files are hard links into the store, which the command cannot change.
    pub fn are_hard_links(&self) -> bool {
        self.link_owner.is_some()
    }

    /// Keeps further actions away from these files, because they may be damaged.
    pub fn retire(&self) {
        self.guards().for_each(LayerGuard::retire);
        self.below.iter().for_each(|below| below.retire());
    }

    /// Set this before the command starts. Clear it only once all its processes have ended and its
    /// outputs are taken, which lets other actions have the intact inputs after this is dropped.
    pub fn set_in_use(&self, is_in_use: bool) {
        self.loan.iter().for_each(|loan| loan.set_in_use(is_in_use));
    }

    /// The disk space of the inputs that lie in the action's own folder, at most.
    pub fn own_bytes(&self) -> u64 {
        if self.base.is_some() { 0 } else { self.root.size.disk_bytes }
    }

    /// Whether the pool accounts for [`Self::own_bytes`].
    pub fn are_pooled(&self) -> bool {
        self.loan.is_some()
    }

    pub(crate) fn guards(&self) -> impl Iterator<Item = &LayerGuard> {
        self.base.iter().chain(&self.delta).chain(self.loan.as_ref().map(|loan| &loan.guard))
    }

    /// The input root.
    pub fn root(self: &Arc<Self>) -> InputDirectory {
        let is_in_base = self.base.is_some() && self.root.from_base.is_none();
        let node = Arc::clone(&self.root);
        InputDirectory { node, path: "".into(), is_in_base, inputs: Arc::clone(self) }
    }

    pub(crate) fn open_layer(&self, is_base: bool) -> io::Result<TreeWriter> {
        let base = self.base.as_ref().filter(|_| is_base);
        Ok(TreeWriter::open(base.map_or(&self.top, |base| &base.layer.path))?
            .with_times(self.times))
    }
}

impl Drop for StagedInputs {
    fn drop(&mut self) {
        if let Some(loan) = self.loan.take() {
            loan.give_back(&self.top, &self.root);
        }
    }
}

impl InputDirectory {
    /// The subdirectory at `index` among those of its `Directory` message.
    #[must_use]
    pub fn directory(&self, index: usize) -> Self {
        let name = &self.node.directory.directories[index].name;
        Self {
            node: Arc::clone(&self.node.below[index]),
            path: join(&self.path, name.as_str()).into(),
            is_in_base: self.is_in_base || self.node.is_directory_in_base(index),
            inputs: Arc::clone(&self.inputs),
        }
    }

    /// The file at `index` among those of its `Directory` message.
    pub fn file(&self, index: usize) -> InputFile {
        InputFile { parent: self.clone(), index }
    }

    /// The modification time that the command is to see.
    pub fn modified(&self) -> SystemTime {
        let default = self.inputs.times.of_directory(&self.path, self.node.digest);
        self.node.directory.properties.mtime.unwrap_or(default)
    }

    /// Its metadata in the topmost layer that has it. Blocks.
    ///
    /// # Errors
    /// If the file system fails.
    pub fn metadata(&self) -> Result<Metadata, Error> {
        let layer = self.inputs.open_layer(self.is_in_base);
        let metadata = layer.and_then(|layer| layer.metadata(&self.path));
        metadata.map_err(|error| read_error(&self.path, error))
    }
}

impl InputFile {
    /// The file's entry in the input tree.
    pub fn declared(&self) -> &FileNode {
        &self.parent.node.directory.files[self.index]
    }

    /// The modification time that the command is to see.
    pub fn modified(&self) -> SystemTime {
        let InputDirectory { path, inputs, .. } = &self.parent;
        let FileNode { properties, digest, .. } = self.declared();
        properties.mtime.unwrap_or(inputs.times.of_file(path, *digest))
    }

    /// Whether it has its content, mode and time. Until then it must be hidden from the command.
    pub fn is_written(&self) -> bool {
        self.state().is_written()
    }

    /// Its metadata on the disk. Blocks.
    ///
    /// # Errors
    /// If the file system fails.
    pub fn metadata(&self) -> Result<Metadata, Error> {
        self.in_layer(TreeWriter::metadata)
    }

    /// Reads a `range` within a file that [is written](Self::is_written).
    ///
    /// # Errors
    /// If the file system fails.
    pub async fn read(self, range: Range<u64>) -> Result<Vec<u8>, Error> {
        let read = move |layer: &TreeWriter, path: &str| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            layer.open_file(path)?.read_exact_at(&mut bytes, range.start)?;
            Ok(bytes)
        };
        blocking(move || self.in_layer(read)).await
    }

    pub(crate) fn state(&self) -> &FileState {
        &self.parent.node.files[self.index]
    }

    pub(crate) fn is_in_base(&self) -> bool {
        self.parent.is_in_base || self.parent.node.is_file_in_base(self.index)
    }

    fn in_layer<T>(
        &self,
        call: impl FnOnce(&TreeWriter, &str) -> io::Result<T>,
    ) -> Result<T, Error> {
        let path = join(&self.parent.path, self.declared().name.as_str());
        let layer = self.parent.inputs.open_layer(self.is_in_base());
        layer.and_then(|layer| call(&layer, &path)).map_err(|error| read_error(&path, error))
    }
}

fn read_error(path: &str, error: io::Error) -> Error {
    Error::fault(format!("read the staged input {path:?}"), error)
}
