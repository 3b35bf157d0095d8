//! The parts of a runner's git repositories that the worker makes from the files that it has.
//!
//! The client of `run` sends commits, trees and references, which its own git has packed. It sends
//! neither git's index nor the blobs of unchanged files, because those are as large as the
//! checkout. A [`Repository`] says how the index differs from the sent files. From that, the worker
//! writes the index with [`encode_index`] and the blobs with a [`PackWriter`].
//!
//! This crate starts no git, which a worker may lack, and knows nothing of calls or stores.

mod index;
mod manifest;
mod object;
mod pack;

pub use index::{FileStat, IndexEntry, encode_index};
pub use manifest::{Entry, Exception, Flags, MANIFEST_FILE, Repository, SentFile, mode};
pub use object::{BlobHasher, ObjectFormat, ObjectId};
pub use pack::{PackIndex, PackWriter};

#[cfg(test)]
mod tests;
