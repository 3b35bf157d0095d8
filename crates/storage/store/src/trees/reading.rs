//! Loads a tree for `Trees`: reads the directories that are not in memory, level by level and
//! within the memory budget, then assembles subtrees bottom-up.

use std::{
    collections::{HashMap, HashSet},
    io, mem,
    sync::Arc,
};

use bbb_digest::Digest;
use bbb_reapi::{Directory, Invalid};
use futures::{StreamExt as _, stream};

use super::{
    Subtree, TreeError, Trees,
    memory::{Reservation, WaitLock},
    subtree::{IndexRef, memory_bytes},
};
use crate::{Error, Result, blocking::blocking};

/// The maximum nesting depth. Each level adds at least two bytes to a path, and `PATH_MAX` is
/// 4,096.
const MAX_DEPTH: u32 = 2048;

/// The number of concurrent directory reads for one tree. With a bucket index, reads share
/// requests, so a whole batch is read at once.
const CONCURRENT_READS: usize = 32;

/// How many encoded directories of one tree count against its memory at once.
const BATCH_DIRECTORIES: usize = 1024;

/// The maximum number of distinct directories read for one tree. A few messages can reference more
/// directories than a machine can hold.
const MAX_DIRECTORIES: usize = 1 << 20;

/// The memory charged per pending or missing directory, whose digest is in several collections.
pub(super) const ENTRY_BYTES: u64 = 256;

/// The limits on directories and total nodes for assembling a tree inline. Assembly visits every
/// name, so larger trees use a blocking thread.
const MAX_INLINE_DIRECTORIES: usize = 200;
const MAX_INLINE_NODES: usize = 10_000;

/// Larger messages are parsed and measured on a blocking thread.
pub(super) const MAX_INLINE_PARSE_BYTES: u64 = 64 << 10;

/// The directories found while reading a tree.
#[derive(Debug, Default)]
pub(super) struct PartialTree {
    /// Directories read from the CAS.
    pub(super) read: HashMap<Digest, Arc<Directory>>,
    /// Subtrees that were already in memory. Their descendants were not visited.
    pub(super) known: HashMap<Digest, Arc<Subtree>>,
    /// Directories that are not stored.
    pub(super) missing: Vec<Digest>,
    pub(super) reservation: Reservation,
}

impl Trees {
    /// Runs `attempt`. If it returns `None` for lack of memory, runs it again with the
    /// [`WaitLock`]. Only the reader with that lock may wait for memory, so that readers of
    /// half-loaded trees cannot deadlock.
    pub(super) async fn retry_with_wait_lock<T, F>(
        &self,
        attempt: impl Fn(Option<WaitLock>) -> F,
    ) -> Result<T, TreeError>
    where
        F: Future<Output = Result<Option<T>, TreeError>>,
    {
        if let Some(done) = attempt(None).await? {
            return Ok(done);
        }
        let wait_lock = self.cache.memory.wait_lock().await?;
        let done = attempt(Some(wait_lock)).await?;
        done.ok_or_else(|| Error::unavailable("reading", io::Error::other("no memory")).into())
    }

    /// Reserves memory, evicting cached trees as needed. If that is not enough, waits if the caller
    /// holds the wait lock, and otherwise returns false.
    pub(super) async fn grow(
        &self,
        reservation: &mut Reservation,
        bytes: u64,
        wait_lock: Option<&WaitLock>,
    ) -> Result<bool> {
        let memory = &self.cache.memory;
        loop {
            if reservation.grow(memory, bytes)? {
                return Ok(true);
            }
            if !self.cache.subtrees.evict_oldest() {
                break;
            }
        }
        if wait_lock.is_none() {
            return Ok(false);
        }
        // The cache retains no tree during the wait, so memory is freed as soon as a tree's users
        // drop it.
        let _pause = self.cache.subtrees.pause_retention();
        reservation.wait(memory, bytes).await.map(|()| true)
    }

    /// Reads the directories of the tree at `root`. If memory is short, waits if the caller holds
    /// the wait lock, and otherwise returns `None`.
    pub(super) async fn read(
        &self,
        root: Digest,
        wait_lock: Option<&WaitLock>,
    ) -> Result<Option<PartialTree>, TreeError> {
        let mut partial = PartialTree::default();
        let mut seen = HashSet::from([root]);
        let mut level = vec![root];
        loop {
            level.retain(|digest| match self.cache.subtrees.find(&self.instance, *digest) {
                // A subtree in memory needs no read.
                Some(subtree) => {
                    partial.known.insert(*digest, subtree);
                    false
                }
                None => true,
            });
            if level.is_empty() {
                return Ok(Some(partial));
            }
            if partial.read.len() + level.len() > MAX_DIRECTORIES {
                let what = format!("has more than {MAX_DIRECTORIES} directories");
                return Err(invalid_root(root, what));
            }
            let entries_bytes = ENTRY_BYTES * level.len() as u64;
            if !self.grow(&mut partial.reservation, entries_bytes, wait_lock).await? {
                return Ok(None);
            }
            for batch in mem::take(&mut level).chunks(BATCH_DIRECTORIES) {
                if !self.read_batch(batch, &mut partial, wait_lock).await? {
                    return Ok(None);
                }
                let read = batch.iter().filter_map(|digest| partial.read.get(digest));
                let children = read.flat_map(|directory| &directory.directories);
                level
                    .extend(children.map(|node| node.digest).filter(|digest| seen.insert(*digest)));
            }
        }
    }

    /// Adds directories to `partial`. Their encoded messages count only until all are parsed.
    /// Returns false if memory is short and the caller does not hold the wait lock.
    async fn read_batch(
        &self,
        batch: &[Digest],
        partial: &mut PartialTree,
        wait_lock: Option<&WaitLock>,
    ) -> Result<bool, TreeError> {
        let messages_bytes = batch.iter().map(Digest::size_bytes).fold(0, u64::saturating_add);
        if !self.grow(&mut partial.reservation, messages_bytes, wait_lock).await? {
            return Ok(false);
        }
        let mut read = stream::iter(batch.to_vec())
            .map(|digest| async move { (digest, self.directory(digest).await) })
            .buffered(if self.index().is_some() { BATCH_DIRECTORIES } else { CONCURRENT_READS });
        while let Some((digest, directory)) = read.next().await {
            match directory {
                Ok((directory, bytes)) => {
                    if !self.grow(&mut partial.reservation, bytes, wait_lock).await? {
                        return Ok(false);
                    }
                    partial.read.insert(digest, Arc::new(directory));
                }
                Err(TreeError::Storage(Error::Missing(digest))) => partial.missing.push(digest),
                Err(error) => return Err(error),
            }
        }
        drop(partial.reservation.split(messages_bytes));
        Ok(true)
    }

    /// Reads one directory and returns it with its size in memory.
    async fn directory(&self, digest: Digest) -> Result<(Directory, u64), TreeError> {
        let bytes = self.message(digest).await?;
        let parse = move || {
            let mut directory = Directory::decode(digest.function(), &bytes)?;
            directory.files.shrink_to_fit();
            directory.directories.shrink_to_fit();
            directory.symlinks.shrink_to_fit();
            let bytes = memory_bytes(&directory);
            Ok((directory, bytes))
        };
        let directory = if digest.size_bytes() <= MAX_INLINE_PARSE_BYTES {
            parse()
        } else {
            blocking("parsing a directory", move || Ok(parse())).await?
        };
        directory.map_err(|invalid| TreeError::invalid(digest, invalid))
    }

    /// Assembles and caches a tree that has no missing directories.
    pub(super) async fn assemble(
        &self,
        root: Digest,
        partial: PartialTree,
    ) -> Result<Arc<Subtree>, TreeError> {
        let index_ref = IndexRef {
            instance: self.instance.clone(),
            index: Arc::downgrade(&self.cache.subtrees),
        };
        let subtree = if partial.is_small() {
            partial.assemble(root, &index_ref)?
        } else {
            let assemble = move || Ok(partial.assemble(root, &index_ref));
            blocking("assembling a tree", assemble).await??
        };
        self.cache.subtrees.retain_root(&subtree);
        Ok(subtree)
    }
}

impl PartialTree {
    /// Whether the tree is small enough to assemble inline.
    fn is_small(&self) -> bool {
        let nodes = self
            .read
            .values()
            .map(|read| read.files.len() + read.directories.len() + read.symlinks.len());
        self.read.len() <= MAX_INLINE_DIRECTORIES && nodes.sum::<usize>() <= MAX_INLINE_NODES
    }

    fn assemble(mut self, root: Digest, index_ref: &IndexRef) -> Result<Arc<Subtree>, TreeError> {
        let order = post_order(
            root,
            |digest| *digest,
            |digest| {
                let directory = self.read.get(&digest).into_iter();
                directory.flat_map(|directory| &directory.directories).map(|node| node.digest)
            },
        );
        for digest in order {
            let Some(directory) = self.read.get(&digest) else { continue };
            let children: Option<Box<[_]>> = directory
                .directories
                .iter()
                .map(|node| self.known.get(&node.digest).cloned())
                .collect();
            let children = children.ok_or(Error::Missing(digest))?;
            if children.iter().any(|children| children.totals().depth >= MAX_DEPTH) {
                let what = format!("has directories nested more than {MAX_DEPTH} deep");
                return Err(invalid_root(root, what));
            }
            let memory = self.reservation.split(memory_bytes(directory));
            let subtree =
                Subtree::new(digest, Arc::clone(directory), children, index_ref.clone(), memory);
            let Some(index) = index_ref.index.upgrade() else { continue };
            self.known.insert(digest, index.intern(subtree));
        }
        self.known.remove(&root).ok_or_else(|| Error::Missing(root).into())
    }
}

fn invalid_root(root: Digest, what: String) -> TreeError {
    TreeError::invalid(root, Invalid::new("input_root_digest", what))
}

/// Returns `root` and its distinct descendants in post-order. Content addressing rules out cycles.
pub(super) fn post_order<N: Clone, I: Iterator<Item = N>>(
    root: N,
    digest_of: impl Fn(&N) -> Digest,
    children: impl Fn(N) -> I,
) -> Vec<N> {
    let mut seen = HashSet::new();
    let mut order = Vec::new();
    // Each node is pushed twice: to visit its children, and to emit it after them.
    let mut stack = vec![(root, false)];
    while let Some((node, children_done)) = stack.pop() {
        if children_done {
            order.push(node);
        } else if seen.insert(digest_of(&node)) {
            stack.push((node.clone(), true));
            let unseen = children(node).filter(|node| !seen.contains(&digest_of(node)));
            stack.extend(unseen.map(|node| (node, false)));
        }
    }
    order
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use bbb_reapi::{FileName, FileNode, NodeProperties};

    use super::*;

    fn partial(directories: usize, files: usize) -> PartialTree {
        let empty = Digest::of(Function::Sha256, b"");
        let file = |number: usize| FileNode {
            name: FileName::new(&format!("f{number}")).unwrap(),
            digest: empty,
            is_executable: false,
            is_tool: false,
            properties: NodeProperties::default(),
        };
        let mut directory = Directory::default();
        directory.files.extend((0..files).map(file));
        let directory = Arc::new(directory);
        let digest_of = |number: usize| Digest::of(Function::Sha256, &number.to_be_bytes());
        let read = (0..directories).map(|number| (digest_of(number), Arc::clone(&directory)));
        PartialTree { read: read.collect(), ..PartialTree::default() }
    }

    #[test]
    fn large_trees_are_not_assembled_inline() {
        assert!(partial(MAX_INLINE_DIRECTORIES, 1).is_small());
        assert!(!partial(MAX_INLINE_DIRECTORIES + 1, 1).is_small());
        assert!(partial(1, MAX_INLINE_NODES).is_small());
        assert!(!partial(1, MAX_INLINE_NODES + 1).is_small());
        assert!(!partial(MAX_INLINE_DIRECTORIES, MAX_INLINE_NODES).is_small());
    }
}
