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

/// How many directories of one tree are read at once. With a bucket index, where reads share requests, a whole batch is.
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
pub(super) struct Reading {
    /// Directories read from the CAS.
    pub(super) read: HashMap<Digest, Arc<Directory>>,
    /// Subtrees that were already in memory. Their descendants were not visited.
    pub(super) known: HashMap<Digest, Arc<Subtree>>,
    /// Directories that are not stored.
    pub(super) missing: Vec<Digest>,
    pub(super) reservation: Reservation,
}

impl Trees {
    /// Runs `attempt`. If it returns `None` for lack of memory, runs it again with the wait lock: the right to wait for
    /// memory while holding some, which one reader has at a time.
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
            if !self.cache.index.evict_oldest() {
                break;
            }
        }
        if wait_lock.is_none() {
            return Ok(false);
        }
        // The cache retains no tree during the wait, so memory is freed as soon as a tree's users drop it.
        let _pause = self.cache.index.wait();
        reservation.wait(memory, bytes).await.map(|()| true)
    }

    /// Reads the directories of the tree at `root`. If memory is short, waits if the caller holds
    /// the wait lock, and otherwise returns `None`.
    pub(super) async fn read(
        &self,
        root: Digest,
        wait_lock: Option<&WaitLock>,
    ) -> Result<Option<Reading>, TreeError> {
        let mut reading = Reading::default();
        let mut seen = HashSet::from([root]);
        let mut level = vec![root];
        loop {
            level.retain(|digest| match self.cache.index.find(&self.instance, *digest) {
                // A subtree in memory needs no read. `seen` keeps the digests distinct, so this is always false.
                Some(subtree) => reading.known.insert(*digest, subtree).is_some(),
                None => true,
            });
            if level.is_empty() {
                return Ok(Some(reading));
            }
            if reading.read.len() + level.len() > MAX_DIRECTORIES {
                let what = format!("has more than {MAX_DIRECTORIES} directories");
                return Err(refused(root, what));
            }
            let entries_bytes = ENTRY_BYTES * level.len() as u64;
            if !self.grow(&mut reading.reservation, entries_bytes, wait_lock).await? {
                return Ok(None);
            }
            for batch in mem::take(&mut level).chunks(BATCH_DIRECTORIES) {
                if !self.read_batch(batch, &mut reading, wait_lock).await? {
                    return Ok(None);
                }
                let read = batch.iter().filter_map(|digest| reading.read.get(digest));
                let below = read.flat_map(|directory| &directory.directories);
                level.extend(below.map(|node| node.digest).filter(|digest| seen.insert(*digest)));
            }
        }
    }

    /// Adds directories to `reading`. Their encoded messages count only until all are parsed. Returns
    /// false if memory is short and the caller does not hold the wait lock.
    async fn read_batch(
        &self,
        batch: &[Digest],
        reading: &mut Reading,
        wait_lock: Option<&WaitLock>,
    ) -> Result<bool, TreeError> {
        let messages_bytes = batch.iter().map(Digest::size_bytes).fold(0, u64::saturating_add);
        if !self.grow(&mut reading.reservation, messages_bytes, wait_lock).await? {
            return Ok(false);
        }
        let mut read = stream::iter(batch.to_vec())
            .map(|digest| async move { (digest, self.directory(digest).await) })
            .buffered(if self.index().is_some() { BATCH_DIRECTORIES } else { CONCURRENT_READS });
        while let Some((digest, directory)) = read.next().await {
            match directory {
                Ok((directory, bytes)) => {
                    if !self.grow(&mut reading.reservation, bytes, wait_lock).await? {
                        return Ok(false);
                    }
                    reading.read.insert(digest, Arc::new(directory));
                }
                Err(TreeError::Storage(Error::Missing(digest))) => reading.missing.push(digest),
                Err(error) => return Err(error),
            }
        }
        drop(reading.reservation.split(messages_bytes));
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
        reading: Reading,
    ) -> Result<Arc<Subtree>, TreeError> {
        let index_ref =
            IndexRef { instance: self.instance.clone(), index: Arc::downgrade(&self.cache.index) };
        let subtree = if reading.is_small() {
            reading.assemble(root, &index_ref)?
        } else {
            let assemble = move || Ok(reading.assemble(root, &index_ref));
            blocking("assembling a tree", assemble).await??
        };
        self.cache.index.retain_root(&subtree);
        Ok(subtree)
    }
}

impl Reading {
    /// Whether the tree is small enough to assemble inline.
    fn is_small(&self) -> bool {
        let nodes = self
            .read
            .values()
            .map(|read| read.files.len() + read.directories.len() + read.symlinks.len());
        self.read.len() <= MAX_INLINE_DIRECTORIES && nodes.sum::<usize>() <= MAX_INLINE_NODES
    }

    fn assemble(mut self, root: Digest, index_ref: &IndexRef) -> Result<Arc<Subtree>, TreeError> {
        let order = children_first(
            root,
            |digest| *digest,
            |digest| {
                let directory = self.read.get(&digest).into_iter();
                directory.flat_map(|directory| &directory.directories).map(|node| node.digest)
            },
        );
        for digest in order {
            let Some(directory) = self.read.get(&digest) else { continue };
            let below: Option<Box<[_]>> = directory
                .directories
                .iter()
                .map(|node| self.known.get(&node.digest).cloned())
                .collect();
            let below = below.ok_or(Error::Missing(digest))?;
            if below.iter().any(|below| below.totals().depth >= MAX_DEPTH) {
                let what = format!("has directories nested more than {MAX_DEPTH} deep");
                return Err(refused(root, what));
            }
            let memory = self.reservation.split(memory_bytes(directory));
            let subtree =
                Subtree::new(digest, Arc::clone(directory), below, index_ref.clone(), memory);
            let Some(index) = index_ref.index.upgrade() else { continue };
            self.known.insert(digest, index.intern(subtree));
        }
        self.known.remove(&root).ok_or_else(|| Error::Missing(root).into())
    }
}

fn refused(root: Digest, what: String) -> TreeError {
    TreeError::invalid(root, Invalid::new("input_root_digest", what))
}

/// Returns `root` and its distinct descendants in post-order. Content addressing rules out cycles.
pub(super) fn children_first<N: Clone, I: Iterator<Item = N>>(
    root: N,
    name: impl Fn(&N) -> Digest,
    below: impl Fn(N) -> I,
) -> Vec<N> {
    let mut seen = HashSet::new();
    let mut order = Vec::new();
    // Each node is pushed twice: to visit its children, and to emit it after them.
    let mut waiting = vec![(root, false)];
    while let Some((node, children_done)) = waiting.pop() {
        if children_done {
            order.push(node);
        } else if seen.insert(name(&node)) {
            waiting.push((node.clone(), true));
            let unseen = below(node).filter(|node| !seen.contains(&name(node)));
            waiting.extend(unseen.map(|node| (node, false)));
        }
    }
    order
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use bbb_reapi::{FileName, FileNode, NodeProperties};

    use super::*;

    fn reading(directories: usize, files: usize) -> Reading {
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
        let name = |number: usize| Digest::of(Function::Sha256, &number.to_be_bytes());
        let read = (0..directories).map(|number| (name(number), Arc::clone(&directory)));
        Reading { read: read.collect(), ..Reading::default() }
    }

    #[test]
    fn large_trees_are_not_assembled_inline() {
        assert!(reading(MAX_INLINE_DIRECTORIES, 1).is_small());
        assert!(!reading(MAX_INLINE_DIRECTORIES + 1, 1).is_small());
        assert!(reading(1, MAX_INLINE_NODES).is_small());
        assert!(!reading(1, MAX_INLINE_NODES + 1).is_small());
        assert!(!reading(MAX_INLINE_DIRECTORIES, MAX_INLINE_NODES).is_small());
    }
}
