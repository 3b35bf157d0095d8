//! The formats that the client of `run` and the worker share, most of which are git's.
//!
//! The client of `run` sends commits and references, which its own git has packed. It sends
//! neither git's index nor the trees and blobs that the index implies, because those are as large
//! as the checkout. A [`Repository`] says how the index differs from the sent files. From that, the
//! worker writes the index with [`encode_index`], and the blobs and the [`IndexTrees`] with a
//! [`PackWriter`].
//!
//! Small files travel in bundles, each as a [`Member`]. After a [`ChangesRequest`], the worker
//! returns a [`Change`] for each path that the command has changed and no [`IgnoreRules`] cover.
//!
//! This crate starts no git, which a worker may lack, and knows nothing of calls or stores.

mod bundle;
mod changes;
mod ignore;
mod index;
mod manifest;
mod object;
mod pack;
mod tree;

pub use bundle::{BUNDLE_PREFIX, MAX_BUNDLE_BYTES, Member};
pub use changes::{
    BundlePlace, CHANGED_CONTENT_FOLDER, CHANGES_FILE, CHANGES_REQUEST_FILE, Change,
    ChangedContent, ChangesRequest,
};
pub use ignore::IgnoreRules;
pub use index::{FileStat, IndexEntry, encode_index};
pub use manifest::{Entry, Exception, Flags, MANIFEST_FILE, Repository, SentFile, mode};
pub use object::{BlobHasher, ObjectFormat, ObjectId};
pub use pack::{PackIndex, PackWriter};
pub use tree::IndexTrees;

#[cfg(test)]
mod tests;
