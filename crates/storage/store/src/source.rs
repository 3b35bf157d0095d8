//! The input types of `Cas::put`.

use std::{
    fmt,
    fs::File,
    io,
    io::Read as _,
    path::{Path, PathBuf},
};

use bbb_digest::{Digest, Function, Hasher};
use bytes::Bytes;
use futures::stream::BoxStream;

use crate::Encoding;

/// The data of a blob to store.
#[derive(Debug)]
pub struct Source {
    /// How the content is encoded. The digest is always that of the decoded bytes.
    pub encoding: Encoding,
    /// Where the bytes come from: memory, a stream or a file.
    pub content: SourceContent,
}

/// The pieces of a blob to store.
pub type SourceStream = BoxStream<'static, io::Result<Bytes>>;

/// A blob's bytes, in whichever form the caller has them.
pub enum SourceContent {
    /// In memory.
    Bytes(Bytes),
    /// A stream, which is complete if it ends without an error.
    Stream(SourceStream),
    /// In an uncompressed local file, which the store may move.
    File(HashedFile),
}

/// A local file whose digest this process computed. The creator must prevent further writes, so
/// that a store can move the file into place without rehashing it.
#[derive(Clone, Debug)]
pub struct HashedFile {
    digest: Digest,
    path: PathBuf,
}

impl HashedFile {
    /// Hashes a regular file without following a symlink. Blocks.
    ///
    /// # Errors
    /// If the file cannot be read or is not a regular file.
    pub fn hash(function: Function, path: &Path) -> io::Result<Self> {
        let mut file = open_regular(path)?;
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "is not a regular file"));
        }
        let mut hasher = Hasher::new(function, metadata.len());
        let mut buffer = vec![0; (metadata.len() as usize).clamp(1, 256 << 10)];
        loop {
            match file.read(&mut buffer)? {
                0 => break,
                count => hasher.update(&buffer[..count]),
            }
        }
        Ok(Self { digest: hasher.finish(), path: path.to_owned() })
    }

    /// Wraps a file that the caller hashed while writing it.
    pub fn written(digest: Digest, path: &Path) -> Self {
        Self { digest, path: path.to_owned() }
    }

    /// The digest of the file's content.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Opens a file for reading, without following a symlink or blocking on a special file.
pub(crate) fn open_regular(path: &Path) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags};
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

impl From<Bytes> for Source {
    fn from(bytes: Bytes) -> Self {
        Self { encoding: Encoding::Identity, content: SourceContent::Bytes(bytes) }
    }
}

impl From<Vec<u8>> for Source {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl From<SourceStream> for Source {
    fn from(stream: SourceStream) -> Self {
        Self { encoding: Encoding::Identity, content: SourceContent::Stream(stream) }
    }
}

impl From<HashedFile> for Source {
    fn from(file: HashedFile) -> Self {
        Self { encoding: Encoding::Identity, content: SourceContent::File(file) }
    }
}

impl fmt::Debug for SourceContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bytes(bytes) => write!(f, "Bytes({} bytes)", bytes.len()),
            Self::Stream(_) => f.write_str("Stream"),
            Self::File(file) => file.fmt(f),
        }
    }
}
