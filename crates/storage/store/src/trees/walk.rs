//! Lists a tree's directories in a stable order, tolerating missing ones. Used for `GetTree` and
//! completeness checks.

use std::{
    collections::{HashSet, VecDeque},
    sync::Arc,
};

use bbb_digest::Digest;
use bbb_reapi::Directory;

use super::{
    Subtree, TreeError, Trees,
    memory::{Reservation, WaitLock},
    reading::{ENTRY_BYTES, PartialTree},
};

/// The directories of a tree. Counts against the memory budget until dropped.
#[derive(Debug, Default)]
pub struct Walk {
    /// Every distinct directory that was found, in breadth-first order from the root.
    pub directories: Vec<(Digest, Arc<Directory>)>,
    /// Directories that are not stored.
    pub missing: Vec<Digest>,
    /// Keeps the subtrees that share `directories` alive, and so counted against the budget.
    _known: Vec<Arc<Subtree>>,
    _reservation: Reservation,
}

impl Walk {
    /// The digest of every directory and file that was found; may hold duplicates.
    pub fn digests(&self) -> impl Iterator<Item = Digest> {
        self.directories.iter().flat_map(|(digest, directory)| {
            std::iter::once(*digest).chain(directory.files.iter().map(|file| file.digest))
        })
    }
}

impl Trees {
    /// Lists the distinct directories of the tree at `root`, and the missing ones. A directory in
    /// memory counts as found even if it is no longer stored.
    ///
    /// # Errors
    /// If a directory is invalid, the tree is too large or too deep, or the store fails.
    /// [`Error::Full`](crate::Error::Full) if the tree exceeds the memory budget or the wait for
    /// memory times out.
    pub async fn walk(&self, root: Digest) -> Result<Walk, TreeError> {
        self.retry_with_wait_lock(|wait_lock| self.walk_with(root, wait_lock)).await
    }

    /// One attempt of [`Self::walk`]. Returns `None` if memory is short and `wait_lock`, the right
    /// to wait for more, is not held.
    async fn walk_with(
        &self,
        root: Digest,
        wait_lock: Option<WaitLock>,
    ) -> Result<Option<Walk>, TreeError> {
        let wait_lock = wait_lock.as_ref();
        let Some(mut partial) = self.read(root, wait_lock).await? else { return Ok(None) };
        if partial.missing.is_empty() {
            // Cache the complete tree for later requests.
            let subtree = self.assemble(root, partial).await?;
            partial = PartialTree::default();
            partial.known.insert(root, subtree);
        }
        let directories = partial.directories(root);
        let list_bytes = ENTRY_BYTES * directories.len() as u64;
        if !self.grow(&mut partial.reservation, list_bytes, wait_lock).await? {
            return Ok(None);
        }
        let PartialTree { known, missing, reservation, .. } = partial;
        let known = known.into_values().collect();
        Ok(Some(Walk { directories, missing, _known: known, _reservation: reservation }))
    }
}

/// A directory to visit. A `Known` subtree links to its children, so they need no lookup.
enum QueuedDirectory<'a> {
    Known(&'a Arc<Subtree>),
    Read(Digest, &'a Arc<Directory>),
}

impl PartialTree {
    /// Lists the directories breadth-first, so that the order does not depend on what was cached.
    fn directories(&self, root: Digest) -> Vec<(Digest, Arc<Directory>)> {
        let mut directories = Vec::new();
        let mut seen = HashSet::from([root]);
        let mut queue = VecDeque::from_iter(self.lookup(root));
        while let Some(next) = queue.pop_front() {
            match next {
                QueuedDirectory::Known(subtree) => {
                    let below = subtree.children().map(|(_, below)| below);
                    let below = below.filter(|below| seen.insert(below.digest()));
                    queue.extend(below.map(QueuedDirectory::Known));
                    directories.push((subtree.digest(), Arc::clone(subtree.directory())));
                }
                QueuedDirectory::Read(digest, directory) => {
                    let below = directory.directories.iter().map(|node| node.digest);
                    let below = below.filter(|digest| seen.insert(*digest));
                    queue.extend(below.filter_map(|digest| self.lookup(digest)));
                    directories.push((digest, Arc::clone(directory)));
                }
            }
        }
        directories
    }

    fn lookup(&self, digest: Digest) -> Option<QueuedDirectory<'_>> {
        let read = self.read.get(&digest).map(|directory| QueuedDirectory::Read(digest, directory));
        read.or_else(|| self.known.get(&digest).map(QueuedDirectory::Known))
    }
}
