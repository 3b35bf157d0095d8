//! Copies files out of a runner into a folder of the worker, from which they are stored. Small
//! files are joined into [bundles](bbb_store::bundle). All functions block.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, Read as _, Seek as _, Write as _},
    path::PathBuf,
};

use bbb_digest::{Digest, Function};
use bbb_store::{
    HashedFile,
    bundle::{Bundle, Bundler, MAX_MEMBER_BYTES, Place},
};

/// A folder gets no more copies, because one `Directory` message has to list them.
const COPIES_PER_FOLDER: usize = 4096;

/// The copies in one folder.
pub(crate) struct Copies {
    folder: PathBuf,
    count: usize,
    bundler: Bundler,
    bundles: Bundles,
}

/// The bundles that are written.
#[derive(Default)]
pub(crate) struct Bundles {
    /// In order.
    pub(crate) files: Vec<HashedFile>,
    /// The place of each member.
    pub(crate) places: HashMap<Digest, Place>,
}

/// What was read of a file.
pub(crate) enum FileContent {
    /// All of a file that fits into a bundle.
    Small { digest: Digest, bytes: Vec<u8> },
    /// The path of a copy.
    Large(PathBuf),
}

impl Copies {
    /// `folder` exists, and is empty.
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self { folder, count: 0, bundler: Bundler::default(), bundles: Bundles::default() }
    }

    /// Reads the first `size_bytes` of `source`, which may change meanwhile.
    pub(crate) fn read(&mut self, source: File, size_bytes: u64) -> io::Result<FileContent> {
        let mut source = source.take(size_bytes);
        let mut bytes = Vec::with_capacity(size_bytes.min(MAX_MEMBER_BYTES + 1) as usize);
        source.by_ref().take(MAX_MEMBER_BYTES + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 <= MAX_MEMBER_BYTES {
            return Ok(FileContent::Small { digest: Digest::of(Function::Sha256, &bytes), bytes });
        }
        let path = self.next_path()?;
        let mut copy = File::create_new(&path)?;
        source.get_mut().rewind()?;
        source.set_limit(size_bytes);
        // This makes a reflink where the file system has them.
        if io::copy(&mut source, &mut copy)? <= MAX_MEMBER_BYTES {
            return Err(io::Error::other("a file has shrunk while it was copied"));
        }
        Ok(FileContent::Large(path))
    }

    /// Adds a small file to the bundles.
    pub(crate) fn add_to_bundle(&mut self, digest: Digest, bytes: &[u8]) -> io::Result<()> {
        self.bundler.add(digest, bytes).map_or(Ok(()), |bundle| self.write_bundle(&bundle))
    }

    /// Writes a copy with these bytes, and returns its path.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<PathBuf> {
        let path = self.next_path()?;
        File::create_new(&path)?.write_all(bytes)?;
        Ok(path)
    }

    /// Writes the last bundle.
    pub(crate) fn finish(mut self) -> io::Result<Bundles> {
        if let Some(bundle) = self.bundler.finish() {
            self.write_bundle(&bundle)?;
        }
        Ok(self.bundles)
    }

    fn write_bundle(&mut self, bundle: &Bundle) -> io::Result<()> {
        let path = self.write(&bundle.bytes)?;
        self.bundles.files.push(HashedFile::written(bundle.digest, &path));
        self.bundles.places.extend(bundle.places());
        Ok(())
    }

    fn next_path(&mut self) -> io::Result<PathBuf> {
        let folder = self.folder.join((self.count / COPIES_PER_FOLDER).to_string());
        if self.count.is_multiple_of(COPIES_PER_FOLDER) {
            fs::create_dir(&folder)?;
        }
        self.count += 1;
        Ok(folder.join(self.count.to_string()))
    }
}
