//! The last step of staging: fetches blobs and writes them into the files that `layout` has
//! planned.
//!
//! Each action writes the files that it needs and that nobody has written, also in a shared base.
//! So it does not matter to others if one action fails or is cancelled halfway.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, atomic::Ordering},
};

use bbb_digest::Digest;
use bbb_disk::input_mtime;
use bbb_reads::{PrefetchSelection, ReadSet};
use bbb_reapi::NodeProperties;
use bbb_store::{PinnedBlob, TransferPlan};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::{
    error::{Error, blocking},
    fetch::BlobSources,
    inputs::{InputDirectory, InputFile, StagedInputs},
    layout::{FileCreation, creation_error},
    tree_writer::{FileContent, TreeWriter},
};

/// How many blobs one blocking task writes, and how many such tasks an action has.
const BATCH: usize = 64;
const CONCURRENT_BATCHES: usize = 2;

/// The files that an action has to write.
#[derive(Default)]
pub(crate) struct UnwrittenFiles {
    /// Each blob once, with all its files.
    blobs: Vec<(Digest, Vec<InputFile>)>,
    extent: Extent,
}

/// How much of the inputs is written.
#[derive(Default)]
enum Extent {
    /// Only some files, as in lazy staging.
    #[default]
    Selected,
    /// All files. These directories are complete afterwards.
    Whole(Vec<InputDirectory>),
}

/// The layers that one batch has opened.
#[derive(Default)]
struct OpenLayers {
    base: Option<TreeWriter>,
    top: Option<TreeWriter>,
}

impl UnwrittenFiles {
    pub(crate) fn files(&self) -> impl Iterator<Item = &InputFile> {
        self.blobs.iter().flat_map(|(_, files)| files)
    }
}

/// A blob that is ready to be written.
struct FetchedBlob {
    files: Vec<InputFile>,
    /// `None` if `pin` is expected to be enough.
    content: Option<FileContent>,
    /// The store's file. With hard links, it becomes the first of `files`.
    pin: Option<Arc<dyn PinnedBlob>>,
    was_downloaded: bool,
}

impl StagedInputs {
    /// Writes all files that lazy staging has left out.
    ///
    /// # Errors
    /// As [`Staging::stage`](crate::Staging::stage).
    pub async fn fetch_all(self: &Arc<Self>) -> Result<(), Error> {
        let inputs = Arc::clone(self);
        self.fill(blocking(move || Ok(inputs.unwritten(None))).await?).await.map(drop)
    }

    /// The unwritten files among those that `prefetch` selects, or else among all.
    pub(crate) fn unwritten(self: &Arc<Self>, prefetch: Option<&ReadSet>) -> UnwrittenFiles {
        let select =
            |parent, name: &str| prefetch.map_or(parent, |prefetch| prefetch.select(parent, name));
        let mut blobs = Vec::new();
        let mut directories = Vec::new();
        let mut blob_indices = HashMap::new();
        let mut pending =
            vec![(self.root(), prefetch.map_or(PrefetchSelection::Subtree, ReadSet::select_root))];
        while let Some((directory, selection)) = pending.pop() {
            let node = &directory.node;
            for (index, file) in node.directory.files.iter().enumerate() {
                if !node.files[index].is_written()
                    && select(selection, file.name.as_str()) != PrefetchSelection::Nothing
                {
                    let blob = *blob_indices.entry(file.digest).or_insert_with(|| {
                        blobs.push((file.digest, Vec::with_capacity(1)));
                        blobs.len() - 1
                    });
                    let (_, files) = &mut blobs[blob];
                    files.push(directory.file(index));
                }
            }
            for (index, below) in node.directory.directories.iter().enumerate() {
                let selection = select(selection, below.name.as_str());
                let is_complete = node.below[index].is_complete.load(Ordering::Acquire);
                if !is_complete && selection != PrefetchSelection::Nothing {
                    pending.push((directory.directory(index), selection));
                }
            }
            directories.push(directory);
        }
        let extent = if prefetch.is_some() { Extent::Selected } else { Extent::Whole(directories) };
        UnwrittenFiles { blobs, extent }
    }

    /// Writes the files, and returns how many of their bytes were not on this machine.
    pub(crate) async fn fill(&self, unwritten: UnwrittenFiles) -> Result<u64, Error> {
        let UnwrittenFiles { mut blobs, extent } = unwritten;
        let is_for_base =
            |(_, files): &(Digest, Vec<InputFile>)| files.iter().any(InputFile::is_in_base);
        // The lock keeps concurrent actions from each fetching the whole base. An action with lazy
        // inputs must not wait for it.
        let is_bulk = matches!(extent, Extent::Whole(_)) && blobs.iter().any(is_for_base);
        let mut fill_lock = match self.base.as_ref().filter(|_| is_bulk) {
            Some(base) => Some(base.layer.filling.lock().await),
            None => None,
        };
        let drop_written = |(_, files): &mut (Digest, Vec<InputFile>)| {
            files.retain(|file| !file.is_written());
            !files.is_empty()
        };
        blobs.retain_mut(drop_written);
        fill_lock.take_if(|_| !blobs.iter().any(is_for_base));

        let fetched_bytes = self.write_blobs(&blobs, self.link_owner).await?;
        // Files that could not be linked, as on another file system, are copied.
        blobs.retain_mut(drop_written);
        self.write_blobs(&blobs, /* link_owner */ None).await?;
        if let Extent::Whole(directories) = extent {
            for directory in directories {
                directory.node.is_complete.store(true, Ordering::Release);
            }
        }
        Ok(fetched_bytes)
    }

    /// Returns how many bytes were downloaded. With `link_owner`, files become hard links into the
    /// store that this user owns; otherwise copies.
    async fn write_blobs(
        &self,
        blobs: &[(Digest, Vec<InputFile>)],
        link_owner: Option<u32>,
    ) -> Result<u64, Error> {
        if blobs.is_empty() {
            return Ok(0);
        }
        let BlobSources { stores, instance, concurrency, .. } = &self.sources;
        let digests = blobs.iter().map(|(digest, _)| *digest).collect();
        let transfers = TransferPlan::of_inputs(stores, instance, digests, *concurrency).await;
        let fetched = transfers.run(|index| self.fetch(&blobs[index].1, link_owner.is_some()));
        let write = move |batch: Vec<Result<FetchedBlob, Error>>| {
            blocking(move || {
                let mut layers = OpenLayers::default();
                batch.into_iter().map(|blob| blob?.write(&mut layers, link_owner)).sum()
            })
        };
        let batches = fetched.boxed().ready_chunks(BATCH).map(write).boxed();
        let add = |sum: u64, bytes: u64| std::future::ready(Ok(sum + bytes));
        batches.buffer_unordered(CONCURRENT_BATCHES).try_fold(0, add).await
    }

    /// Fetches the blob that all of `files` have.
    async fn fetch(&self, files: &[InputFile], may_link: bool) -> Result<FetchedBlob, Error> {
        let first = files[0].declared();
        // A link cannot have its own mode or time.
        let is_linked = may_link
            && first.properties == NodeProperties::default()
            && files[0].modified() == input_mtime();
        let pin = self.sources.pin(first.digest, is_linked && first.is_executable).await?;
        let mut was_downloaded = pin.as_ref().is_some_and(|pin| pin.was_fetched());
        let mut content = None;
        if !is_linked || pin.is_none() {
            let fetched = self.sources.content(first.digest, || self.space.downloads()).await?;
            was_downloaded |= matches!(fetched, FileContent::Downloaded(_));
            content = Some(fetched);
        }
        Ok(FetchedBlob { files: files.to_vec(), content, pin, was_downloaded })
    }
}

impl InputFile {
    /// Writes a file that lazy staging has left out.
    ///
    /// # Errors
    /// As [`Staging::stage`](crate::Staging::stage).
    pub async fn fetch(&self) -> Result<(), Error> {
        let blobs = vec![(self.declared().digest, vec![self.clone()])];
        self.parent.inputs.fill(UnwrittenFiles { blobs, extent: Extent::Selected }).await.map(drop)
    }

    /// Calls `write` with the file's layer, unless the file is written.
    fn write_with(
        &self,
        layers: &mut OpenLayers,
        write: impl FnOnce(&mut TreeWriter, &str) -> io::Result<()>,
    ) -> Result<(), Error> {
        let InputDirectory { node, path, inputs, .. } = &self.parent;
        let layer = if self.is_in_base() { &mut layers.base } else { &mut layers.top };
        let written = self.state().write_once(|| match layer {
            Some(open) => write(open, path),
            None => write(layer.insert(inputs.open_layer(self.is_in_base())?), path),
        });
        if written.is_err() {
            // The empty file may have been deleted, which would fail every action that needs it. So
            // no further action gets these layers.
            inputs.retire();
        }
        let name = self.declared().name.as_str();
        written.map_err(|error| creation_error(path, &node.directory, name, error))
    }
}

impl FetchedBlob {
    /// Returns how many bytes of its files were downloaded. Blocks.
    fn write(self, layers: &mut OpenLayers, link_owner: Option<u32>) -> Result<u64, Error> {
        let first = &self.files[0];
        if let Some(content) = &self.content {
            for file in &self.files {
                let write = match file.parent.inputs.file_creation {
                    FileCreation::WithDirectories => TreeWriter::fill_file,
                    FileCreation::WithContent => TreeWriter::make_file,
                };
                file.write_with(layers, |layer, path| {
                    write(layer, path, file.declared(), content)
                })?;
            }
        } else if let Some((pin, owner)) = self.pin.zip(link_owner) {
            // Only the first file is linked, or the command would see equal inputs as one inode.
            // Files that stay unwritten are copied later.
            let name = first.declared().name.as_str();
            let _ = first.write_with(layers, |layer, path| layer.link(path, name, &*pin, owner));
        }
        let bytes = first.declared().digest.size_bytes() * self.files.len() as u64;
        Ok(if self.was_downloaded { bytes } else { 0 })
    }
}
