//! The fourth stage: hashes the collected outputs, stores them durably and builds the output fields
//! of the result.
//!
//! Each file is hashed once, on parallel blocking threads. Blobs that the store already has are
//! skipped. Files are moved into the store, or copied if the exec root is kept.

use std::{
    collections::{HashMap, HashSet},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Mutex,
};

use bbb_digest::{Digest, Function};
use bbb_reapi::{
    Directory, DirectoryNode, FileName, FileNode, NodeProperties, OutputDirectoryFormat,
    SymlinkNode, ToProto as _, TreeBuilder, proto::reapi,
};
use bbb_store::{HashedFile, Source, SourceContent, Stores, TransferPlan};
use bbb_sync::lock;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::{
    error::{Error, blocking},
    folder::{cleanup::SharedFolder, scratch::SpaceClaim},
    outcome::collect::{DeclaredKind, FoundOutput, OutputFile, OutputNode, OutputScan},
    settings::Settings,
};

/// Files hashed per blocking task, to avoid a thread wake-up for each small file.
const BATCH: usize = 32;

const CONCURRENT_BATCHES: usize = 4;

/// Blobs to upload, deduplicated by digest.
#[derive(Debug, Default)]
pub struct OutputBlobs(HashMap<Digest, Source>);

impl OutputBlobs {
    /// Keeps the first source of each digest.
    pub fn add(&mut self, digest: Digest, source: impl Into<Source>) {
        self.0.entry(digest).or_insert_with(|| source.into());
    }

    /// Leaves out the blobs that the store has, and plans the upload of the others.
    pub async fn missing(mut self, stores: &Stores, settings: &Settings) -> Result<Upload, Error> {
        // The empty blob is always there.
        let mut digests: Vec<_> =
            self.0.keys().filter(|digest| !digest.is_empty()).copied().collect();
        // Small outputs are cheaper to write again than to look up.
        if digests.iter().map(Digest::size_bytes).sum::<u64>() > settings.unasked_upload_bytes {
            let missing = stores.cas.find_missing(&digests).await;
            digests = missing.map_err(|error| Error::fault("look for outputs", error))?;
        }
        let transfers = if settings.batches_uploads {
            TransferPlan::batched(&digests, settings.upload_concurrency)
        } else {
            TransferPlan::of_outputs(stores, &digests, settings.upload_concurrency)
        };
        let sources = digests.into_iter().map(|digest| Some((digest, self.0.remove(&digest)?)));
        Ok(Upload { sources: Mutex::new(sources.collect()), transfers })
    }
}

/// The blobs that the store lacks.
pub struct Upload {
    /// Each is taken when its transfer begins.
    sources: Mutex<Vec<Option<(Digest, Source)>>>,
    transfers: TransferPlan,
}

impl Upload {
    /// Whether all blobs can share one request to the bucket, and the result with them.
    pub(crate) fn fits_one_request(&self) -> bool {
        self.transfers.is_single_group()
    }

    /// The size of all its blobs.
    pub fn size_bytes(&self) -> u64 {
        lock(&self.sources).iter().flatten().map(|(digest, _)| digest.size_bytes()).sum()
    }

    /// Stores all blobs durably. The space of each file moves from `claim` to the store.
    pub async fn store(self, stores: &Stores, claim: Option<&SpaceClaim>) -> Result<(), Error> {
        let sources = &self.sources;
        let store = |at: usize| async move {
            let Some((digest, source)) = lock(sources)[at].take() else { return Ok(()) };
            if let Some(claim) = claim.filter(|_| matches!(source.content, SourceContent::File(_)))
            {
                claim.hand_over(digest.size_bytes());
            }
            let stored = stores.cas.put(digest, source).await;
            stored.map_err(|error| Error::fault(format!("store the output {digest}"), error))
        };
        self.transfers.run(store).boxed().try_collect().await
    }
}

/// How the files of an action are hashed.
#[derive(Clone)]
pub(crate) struct Hashing {
    pub(crate) function: Function,
    /// The action's folder.
    pub(crate) folder: SharedFolder,
    /// Whether the store gets copies, leaving the originals in place.
    pub(crate) keep: bool,
}

/// The digest of a file, and the file to store; `None` for an unchanged input.
type Hashed = (Digest, Option<HashedFile>);

/// The first batch of hashed files, and the files still to hash.
pub(crate) struct PartlyHashed {
    hashed: Vec<Hashed>,
    rest: Vec<(usize, OutputFile)>,
}

impl Hashing {
    /// Hashes the first batch. Blocks. Most actions have only one batch, so calling this from a
    /// thread that already blocks saves a thread switch.
    pub(crate) fn begin(
        &self,
        files: impl Iterator<Item = OutputFile>,
    ) -> Result<PartlyHashed, Error> {
        let mut files = files.enumerate();
        let first = files.by_ref().take(BATCH).collect();
        Ok(PartlyHashed { hashed: self.batch(first)?, rest: files.collect() })
    }

    /// Hashes the remaining files and adds all files to `blobs`. Returns their digests in order.
    pub(crate) async fn finish(
        self,
        blobs: &mut OutputBlobs,
        partly_hashed: PartlyHashed,
    ) -> Result<Vec<Digest>, Error> {
        let mut batches = Vec::new();
        let mut files = partly_hashed.rest.into_iter();
        loop {
            let batch: Vec<_> = files.by_ref().take(BATCH).collect();
            if batch.is_empty() {
                break;
            }
            let hashing = self.clone();
            batches.push(blocking("hash outputs", move || hashing.batch(batch)));
        }
        let others: Vec<Vec<_>> =
            stream::iter(batches).buffered(CONCURRENT_BATCHES).try_collect().await?;
        let mut digests = Vec::new();
        for (digest, file) in partly_hashed.hashed.into_iter().chain(others.into_iter().flatten()) {
            digests.push(digest);
            if let Some(file) = file {
                blobs.add(digest, file);
            }
        }
        Ok(digests)
    }

    fn batch(&self, files: Vec<(usize, OutputFile)>) -> Result<Vec<Hashed>, Error> {
        let copies = self.folder.blobs();
        if self.keep {
            std::fs::create_dir_all(&copies)
                .map_err(|error| Error::fault(format!("create {}", copies.display()), error))?;
        } else if !rustix::process::geteuid().is_root() {
            make_parents_writable(&files)
                .map_err(|error| Error::fault("make the directories of outputs writable", error))?;
        }
        let copy = |index| self.keep.then(|| copies.join(format!("output-{index}")));
        let hash = |(index, file)| hash_one(self.function, file, copy(index));
        files.into_iter().map(hash).collect()
    }
}

/// Lets the store move files out of directories that their action has made read-only.
fn make_parents_writable(files: &[(usize, OutputFile)]) -> io::Result<()> {
    let parents = files.iter().filter_map(|(_, file)| match file {
        OutputFile::Created(path) => path.parent(),
        OutputFile::Unchanged(_) => None,
    });
    for parent in parents.collect::<HashSet<_>>() {
        let mode = std::fs::metadata(parent)?.permissions().mode();
        if mode & 0o200 == 0 {
            std::fs::set_permissions(parent, std::fs::Permissions::from_mode(mode | 0o200))?;
        }
    }
    Ok(())
}

fn hash_one(function: Function, file: OutputFile, copy: Option<PathBuf>) -> Result<Hashed, Error> {
    let path = match file {
        OutputFile::Unchanged(digest) => return Ok((digest, None)),
        OutputFile::Created(path) => path,
    };
    let hashed = match copy {
        None => hash_readable(function, &path),
        Some(copy) => std::fs::copy(&path, &copy).and_then(|_| hash_readable(function, &copy)),
    };
    let hashed = hashed.map_err(|error| Error::fault(format!("hash {}", path.display()), error))?;
    Ok((hashed.digest(), Some(hashed)))
}

/// Hashes a file that its action may have made unreadable.
fn hash_readable(function: Function, path: &Path) -> io::Result<HashedFile> {
    match HashedFile::hash(function, path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            // This was a regular file when collected, and no process remains that could replace it.
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o400))?;
            HashedFile::hash(function, path)
        }
        hashed => hashed,
    }
}

/// Builds the output fields of a result from what was scanned and hashed. Trees become blobs.
pub(crate) fn assemble(
    blobs: &mut OutputBlobs,
    function: Function,
    format: OutputDirectoryFormat,
    scan: &OutputScan,
    digests: &[Digest],
) -> reapi::ActionResult {
    let mut result = reapi::ActionResult::default();
    for output in &scan.outputs {
        let found = &output.found;
        let path = String::from(&*output.path);
        match found {
            OutputNode::File { index, is_executable, properties } => {
                result.output_files.push(reapi::OutputFile {
                    path,
                    digest: Some(digests[*index].to_proto()),
                    is_executable: *is_executable,
                    contents: Vec::new(),
                    node_properties: properties.to_proto(),
                });
            }
            OutputNode::Symlink { target, properties } => {
                let symlink = reapi::OutputSymlink {
                    path,
                    target: target.clone(),
                    node_properties: properties.to_proto(),
                };
                add_symlink(&mut result, output, symlink);
            }
            OutputNode::Directory { entries, properties } => {
                let mut builder = TreeBuilder::default();
                let root = add_directory(&mut builder, function, entries, *properties, digests);
                let directory = output_directory(blobs, function, format, &builder, root);
                result.output_directories.push(reapi::OutputDirectory { path, ..directory });
            }
        }
    }
    result
}

/// Lists a symlink in the API 2.0 field for its kind and, for `output_paths`, also in
/// `output_symlinks`. The Go SDK (reclient, Please) sends `output_paths` but reads only the 2.0
/// fields. A target of unknown kind counts as a file.
#[allow(deprecated)]
fn add_symlink(
    result: &mut reapi::ActionResult,
    output: &FoundOutput,
    symlink: reapi::OutputSymlink,
) {
    let is_directory = match output.declared {
        DeclaredKind::File => false,
        DeclaredKind::Directory => true,
        DeclaredKind::Path => {
            result.output_symlinks.push(symlink.clone());
            output.leads_to_directory
        }
    };
    if is_directory {
        result.output_directory_symlinks.push(symlink);
    } else {
        result.output_file_symlinks.push(symlink);
    }
}

/// Adds a directory recursively, with these `digests` of its files. The caller bounds the depth.
fn add_directory(
    builder: &mut TreeBuilder,
    function: Function,
    entries: &[(FileName, OutputNode)],
    properties: NodeProperties,
    digests: &[Digest],
) -> Digest {
    let mut directory = Directory { properties, ..Directory::default() };
    for (name, entry) in entries {
        let name = name.clone();
        match entry {
            OutputNode::File { index, is_executable, properties } => {
                directory.files.push(FileNode {
                    name,
                    digest: digests[*index],
                    is_executable: *is_executable,
                    is_tool: false,
                    properties: *properties,
                });
            }
            OutputNode::Symlink { target, properties } => directory.symlinks.push(SymlinkNode {
                name,
                target: target.clone(),
                properties: *properties,
            }),
            OutputNode::Directory { entries, properties } => {
                let digest = add_directory(builder, function, entries, *properties, digests);
                directory.directories.push(DirectoryNode { name, digest });
            }
        }
    }
    builder.add(function, directory)
}

fn output_directory(
    blobs: &mut OutputBlobs,
    function: Function,
    format: OutputDirectoryFormat,
    builder: &TreeBuilder,
    root: Digest,
) -> reapi::OutputDirectory {
    let mut output = reapi::OutputDirectory::default();
    if matches!(format, OutputDirectoryFormat::Tree | OutputDirectoryFormat::Both) {
        let tree = builder.encode(root);
        let digest = Digest::of(function, &tree);
        blobs.add(digest, tree);
        output.tree_digest = Some(digest.to_proto());
        output.is_topologically_sorted = true;
    }
    if matches!(format, OutputDirectoryFormat::Directory | OutputDirectoryFormat::Both) {
        for (digest, encoded) in builder.directories() {
            blobs.add(digest, Bytes::copy_from_slice(encoded));
        }
        output.root_directory_digest = Some(root.to_proto());
    }
    output
}
