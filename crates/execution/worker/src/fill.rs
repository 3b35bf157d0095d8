//! Writes a layer of inputs into an empty folder, for `stage` and `bases`.
//!
//! A *layer* (see `layer`) is a whole input tree, or its differences from a tree that is already staged.
//!
//! Directories, symlinks and whiteouts come first, then files as their blobs arrive, then directory
//! properties. Unless the caller asks for the pins, a blob is pinned only until it is linked or
//! copied, so a layer of any size needs few open files.

use std::{
    any::Any,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bbb_digest::InstanceName;
use bbb_store::{LocalFiles, PinnedBlob, Stores};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::{
    error::{Error, blocking},
    fetch::{fetch_content, pin},
    free_space::ByteSize,
    inodes::{Inode, UsedInodes},
    layer::Layer,
    replicas::{ReplicaKey, Replicas},
    staging_method::FileOptions,
    transfers::Transfers,
    tree_writer::{FileContent, TreeWriter},
};

/// Blobs staged per blocking task.
const BATCH: usize = 64;

const CONCURRENT_BATCHES: usize = 2;

/// Where the files of a layer come from.
#[derive(Clone, Copy)]
pub(crate) struct Sources<'a> {
    pub(crate) instance: &'a InstanceName,
    pub(crate) stores: &'a Stores,
    /// Files to link to. `None` if the action could write through a link; then all files are copies.
    pub(crate) links: Option<&'a dyn LocalFiles>,
    pub(crate) replicas: Option<&'a Arc<Replicas>>,
    pub(crate) file_options: FileOptions,
    /// How many blobs are transferred at once.
    pub(crate) concurrency: usize,
}

/// The parameters for writing a layer into a folder.
pub(crate) struct Filling<'a> {
    pub(crate) layer: Arc<Layer>,
    pub(crate) sources: Sources<'a>,
    /// The inodes of the base below the layer.
    pub(crate) below: &'a UsedInodes,
    /// The folder that gets the layer.
    pub(crate) to: PathBuf,
    /// A sibling folder for spooled blobs, created on first use.
    pub(crate) blobs: PathBuf,
    /// Whether the parent of both exists already, so that blobs can be fetched before the layer is laid out.
    pub(crate) parent_exists: bool,
    /// Keeps both folders from being removed.
    pub(crate) guard: Arc<dyn Any + Send + Sync>,
    /// Whether to return the pins of linked files.
    pub(crate) keep_pins: bool,
}

/// Work for a blocking thread. It must own a share of the folder that it writes to.
pub(crate) trait BlockingStep: FnOnce() -> Result<(), Error> + Send + 'static {}

impl<F: FnOnce() -> Result<(), Error> + Send + 'static> BlockingStep for F {}

/// The result of writing a layer.
#[derive(Debug, Default)]
pub(crate) struct Filled {
    /// How many bytes of inputs were not on this machine.
    pub(crate) fetched_bytes: u64,
    /// The disk space of the files that are copies.
    pub(crate) copied_bytes: u64,
    /// The pins of linked files.
    pub(crate) pins: Vec<Arc<dyn PinnedBlob>>,
}

/// Makes the directories, symlinks and whiteouts of a layer in an empty folder; blocks. The whiteouts are links to
/// `whiteout` where that can be done.
pub(crate) fn lay_out(layer: &Layer, to: &Path, whiteout: Option<&Path>) -> Result<(), Error> {
    if layer.is_empty() {
        return Ok(());
    }
    let mut writer = open(to)?;
    for planned in &layer.directories {
        let path = planned.path.as_str();
        let fault = |error| Error::fault(format!("stage the input {path:?}"), error);
        if !path.is_empty() {
            writer.make_directory(path).map_err(fault)?;
        }
        for symlink in planned.symlinks() {
            let name = symlink.name.as_str();
            let target = symlink.target.as_str();
            writer.make_symlink(path, name, target, symlink.properties).map_err(fault)?;
        }
        for name in &planned.whiteouts {
            writer.make_whiteout(path, name.as_str(), whiteout).map_err(fault)?;
        }
    }
    Ok(())
}

/// A blob that is ready to be staged at some of its positions.
#[derive(Default)]
struct Fetched {
    /// The index of the blob in the layer.
    index: usize,
    targets: Vec<Target>,
    /// Present if a target has no link.
    content: Option<FileContent>,
    was_downloaded: bool,
}

/// One position of a blob, and the file to link there.
struct Target {
    position: (usize, usize),
    link: Option<Arc<dyn PinnedBlob>>,
}

/// The result of staging a batch of blobs.
#[derive(Default)]
struct WrittenBatch {
    filled: Filled,
    /// Blobs to fetch and copy because linking failed, as it does across file systems.
    unlinked: Vec<Fetched>,
    /// Whether the directories of the layer were finished too.
    is_complete: bool,
}

impl Filled {
    fn add(&mut self, other: Self) {
        self.fetched_bytes = self.fetched_bytes.saturating_add(other.fetched_bytes);
        self.copied_bytes = self.copied_bytes.saturating_add(other.copied_bytes);
        self.pins.extend(other.pins);
    }
}

impl Filling<'_> {
    /// Runs `prepare`, which makes the folder and calls [`lay_out`]; then stages all files and finishes the directories.
    pub(crate) async fn fill(&self, prepare: impl BlockingStep) -> Result<Filled, Error> {
        self.check_duplicates_fit()?;
        let count = self.layer.blobs.len();
        let Sources { stores, instance, concurrency, .. } = self.sources;
        let digests = self.layer.blobs.iter().map(|blob| blob.digest).collect();
        let transfers = Transfers::of_inputs(stores, instance, digests, concurrency).await;
        let fetched = transfers.run(|index| self.fetch(index)).boxed();
        // Most layers are small, and switching to a blocking thread is a large part of their cost: do that once.
        if count == 0 || (count <= BATCH && self.parent_exists) {
            let written = self.write_batch(prepare, fetched.try_collect().await?, true).await?;
            return self.finish(written).await;
        }
        blocking("stage directories", prepare).await?;
        let mut batches = (fetched.ready_chunks(BATCH))
            .map(|batch| async move {
                let is_last = batch.len() == count;
                self.write_batch(|| Ok(()), batch.into_iter().collect::<Result<_, _>>()?, is_last)
                    .await
            })
            .buffer_unordered(CONCURRENT_BATCHES);
        let mut all = WrittenBatch::default();
        while let Some(written) = batches.try_next().await? {
            all.filled.add(written.filled);
            all.unlinked.extend(written.unlinked);
            all.is_complete = written.is_complete;
        }
        self.finish(all).await
    }

    /// Copies the blobs that could not be linked, and finishes the directories if no batch has.
    async fn finish(&self, written: WrittenBatch) -> Result<Filled, Error> {
        let WrittenBatch { mut filled, unlinked, is_complete } = written;
        for mut blob in unlinked {
            blob.content = Some(self.content(blob.index).await?.0);
            filled.add(self.write_batch(|| Ok(()), vec![blob], false).await?.filled);
        }
        if !is_complete {
            self.write_batch(|| Ok(()), Vec::new(), true).await?;
        }
        Ok(filled)
    }

    /// Refuses a tree that repeats blobs so often that their copies would exceed the cache.
    fn check_duplicates_fit(&self) -> Result<(), Error> {
        let (Some(_), Some(replicas)) = (self.sources.links, self.sources.replicas) else {
            return Ok(());
        };
        let bytes = self.below.disk_bytes(&self.layer, |inode| *inode != Inode::Stored);
        if bytes <= replicas.limit_bytes() {
            return Ok(());
        }
        Err(Error::Unable(format!(
            "the inputs need {} of copies, more than the worker's --cache_size of {}",
            ByteSize(bytes),
            ByteSize(replicas.limit_bytes())
        )))
    }

    /// Gets a file to link to, or else the content, for each position of a blob.
    async fn fetch(&self, index: usize) -> Result<Fetched, Error> {
        let Sources { instance, links, replicas, .. } = self.sources;
        let blob = &self.layer.blobs[index];
        let digest = blob.digest;
        let mut fetched = Fetched { index, ..Fetched::default() };
        let inodes: Vec<_> = self.below.assign(&self.layer, blob).collect();
        for (inode, &position) in inodes.into_iter().zip(&blob.positions) {
            let is_executable = self.layer.at(position).1.is_executable;
            let mut link = match (inode, links) {
                (Inode::Stored, Some(links)) => pin(links, digest, is_executable).await?,
                _ => None,
            };
            fetched.was_downloaded |= link.as_ref().is_some_and(|file| file.was_fetched());
            if link.is_none() && fetched.content.is_none() {
                let (content, was_downloaded) = self.content(index).await?;
                fetched.content = Some(content);
                fetched.was_downloaded |= was_downloaded;
            }
            if let Inode::Replica(number) = inode
                && let (Some(_), Some(replicas), Some(content)) =
                    (links, replicas, &fetched.content)
            {
                let key = ReplicaKey { instance: instance.clone(), digest, is_executable, number };
                link = replicas.pin(key, content).await?;
            }
            fetched.targets.push(Target { position, link });
        }
        Ok(fetched)
    }

    async fn content(&self, index: usize) -> Result<(FileContent, bool), Error> {
        let spool = || self.blobs.join(index.to_string());
        fetch_content(self.sources.stores, self.layer.blobs[index].digest, spool).await
    }

    /// Runs `prepare` and stages a batch. The last batch also finishes the directories, unless a link failed.
    async fn write_batch(
        &self,
        prepare: impl BlockingStep,
        batch: Vec<Fetched>,
        is_last: bool,
    ) -> Result<WrittenBatch, Error> {
        let layer = Arc::clone(&self.layer);
        let to = self.to.clone();
        let guard = self.guard.clone();
        let keep_pins = self.keep_pins;
        let file_options = self.sources.file_options;
        blocking("stage files", move || {
            let _guard = guard;
            prepare()?;
            let mut folder = open(&to)?;
            let mut written = WrittenBatch::default();
            for fetched in batch {
                written.stage(&layer, &mut folder, fetched, file_options)?;
            }
            if !keep_pins {
                written.filled.pins.clear();
            }
            written.is_complete = is_last && written.unlinked.is_empty();
            if written.is_complete {
                finish_directories(&layer, &mut folder)?;
            }
            Ok(written)
        })
        .await
    }
}

impl WrittenBatch {
    /// Links or copies a blob to each of its targets.
    fn stage(
        &mut self,
        layer: &Layer,
        folder: &mut TreeWriter,
        fetched: Fetched,
        file_options: FileOptions,
    ) -> Result<(), Error> {
        let Fetched { index, targets, content, was_downloaded } = fetched;
        let blob = &layer.blobs[index];
        let mut unlinked = Vec::new();
        for Target { position, link } in targets {
            let (directory, file) = layer.at(position);
            let path = directory.path.as_str();
            let name = file.name.as_str();
            let fault = |error| {
                let path = Path::new(path).join(name);
                Error::fault(format!("stage the input {}", path.display()), error)
            };
            if was_downloaded {
                self.filled.fetched_bytes += blob.digest.size_bytes();
            }
            if let Some(link) = link
                && link_file(folder, path, name, &*link, file_options).map_err(fault)?
            {
                self.filled.pins.push(link);
            } else if let Some(content) = &content {
                let made =
                    folder.make_file(path, name, file.is_executable, file.properties, content);
                made.map_err(fault)?;
                self.filled.copied_bytes += blob.disk_bytes();
            } else {
                unlinked.push(Target { position, link: None });
            }
        }
        if !unlinked.is_empty() {
            self.unlinked.push(Fetched { index, targets: unlinked, ..Fetched::default() });
        }
        Ok(())
    }
}

/// Returns false if the file cannot be linked and has to be copied.
fn link_file(
    folder: &mut TreeWriter,
    directory: &str,
    name: &str,
    link: &dyn PinnedBlob,
    file_options: FileOptions,
) -> io::Result<bool> {
    if link.place_at(&folder.name(directory, name)?).is_err() {
        return Ok(false);
    }
    match file_options.owner {
        Some(owner) => folder.set_owner(directory, name, owner),
        None => Ok(true),
    }
}

/// Sets the modes and times of all directories. This comes last, because each new entry changes its directory's time.
fn finish_directories(layer: &Layer, folder: &mut TreeWriter) -> Result<(), Error> {
    for planned in layer.directories.iter().rev() {
        let set = folder.set_properties(&planned.path, planned.directory.properties);
        set.map_err(|error| Error::fault("set the properties of a directory", error))?;
    }
    Ok(())
}

fn open(folder: &Path) -> Result<TreeWriter, Error> {
    TreeWriter::open(folder.to_owned()).map_err(|error| Error::fault("open the exec root", error))
}
