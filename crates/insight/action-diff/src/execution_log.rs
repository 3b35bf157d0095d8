//! Reads the inputs of actions from Bazel's compact execution log, for clients that do not upload
//! their inputs.
//!
//! The log is a zstd stream of length-delimited `ExecLogEntry` messages (Bazel's `spawn.proto`).
//! Each entry refers to earlier ones by id. Arguments and variables are skipped, so no secret is
//! held in memory.

mod proto;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, BufRead, BufReader, Read};

use bbb_digest::{Digest, Function};
use prost::Message as _;

use crate::tree::TreeNode;
use crate::tree_diff::{FileChange, MAX_CHANGES, TreeDiff};

/// How much of a log is read, after decompression.
const MAX_LOG_BYTES: u64 = 2 << 30;
const MAX_ENTRY_BYTES: usize = 16 << 20;
/// The longest varint of 32 bits.
const MAX_LENGTH_PREFIX_BYTES: usize = 5;
/// zstd may take 2^N bytes for its window. Bazel's default level needs 2^21.
const MAX_WINDOW_LOG: u32 = 24;

/// The inputs of the actions of one build.
#[derive(Debug, Default)]
pub struct ExecutionLog {
    entries: HashMap<u32, InputEntry>,
    /// The id of each action's input set.
    actions: HashMap<Digest, u32>,
    memory_bytes: usize,
}

/// Any input: files with their paths, and the ids of further entries.
#[derive(Debug, Default)]
struct InputEntry {
    files: Box<[(Box<str>, TreeNode)]>,
    includes: Box<[u32]>,
}

impl ExecutionLog {
    /// Reads a log whose digests use `function`, up to its end, its first damage or
    /// `max_memory_bytes`. This blocks.
    pub fn read(compressed: &[u8], function: Function, max_memory_bytes: usize) -> Self {
        let mut log = Self::default();
        // The entries before a fault are whole, because none refers to a later one.
        let _ = log.read_entries(compressed, function, max_memory_bytes);
        log
    }

    /// About the memory that the log takes.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// How the inputs of `after` in this log differ from those of `before` in an earlier one.
    /// `None` if a log lacks its action, or if no path differs. The inputs may still differ then,
    /// because the log does not say which files are executable.
    pub fn diff_inputs(&self, after: Digest, earlier: &Self, before: Digest) -> Option<TreeDiff> {
        let mut paths = BTreeMap::<&str, [Option<&TreeNode>; 2]>::new();
        let (old, new) = (earlier.inputs(before)?, self.inputs(after)?);
        for (path, node) in old.iter().chain(&new) {
            let nodes = [old.get(path).copied(), new.get(path).copied()];
            if nodes != [Some(*node); 2] {
                paths.insert(path, nodes);
            }
        }
        let truncated = paths.len() > MAX_CHANGES;
        let changes = paths.into_iter().take(MAX_CHANGES).map(|(path, [before, after])| {
            FileChange::new(path.to_owned(), before.cloned(), after.cloned())
        });
        Some(TreeDiff { changes: changes.collect(), truncated }).filter(|it| !it.changes.is_empty())
    }

    fn inputs(&self, action: Digest) -> Option<HashMap<&str, &TreeNode>> {
        let mut pending = vec![*self.actions.get(&action)?];
        // The id 0 stands for an empty set.
        let mut seen = HashSet::from([0]);
        let mut inputs = HashMap::new();
        while let Some(id) = pending.pop() {
            if seen.insert(id) {
                let entry = self.entries.get(&id)?;
                inputs.extend(entry.files.iter().map(|(path, node)| (&**path, node)));
                pending.extend(&entry.includes);
            }
        }
        Some(inputs)
    }

    fn read_entries(
        &mut self,
        compressed: &[u8],
        function: Function,
        max_bytes: usize,
    ) -> io::Result<()> {
        let mut decoder = zstd::Decoder::with_buffer(compressed)?;
        decoder.window_log_max(MAX_WINDOW_LOG)?;
        let mut stream = BufReader::new(decoder.take(MAX_LOG_BYTES));
        let mut message = Vec::new();
        while self.memory_bytes < max_bytes && !stream.fill_buf()?.is_empty() {
            read_delimited(&mut stream, &mut message)?;
            let entry = proto::ExecLogEntry::decode(&*message)?;
            self.add(entry, function, max_bytes).ok_or(io::ErrorKind::InvalidData)?;
        }
        Ok(())
    }

    /// `None` for an invalid digest, and for a directory whose paths alone would take more than
    /// `max_bytes` bytes.
    fn add(
        &mut self,
        entry: proto::ExecLogEntry,
        function: Function,
        max_bytes: usize,
    ) -> Option<()> {
        let file = |path: String, digest: Option<proto::Digest>| {
            let digest = match digest {
                Some(digest) => Digest::parse(function, &digest.hash, digest.size_bytes).ok()?,
                None => Digest::empty(function),
            };
            Some((path.into(), TreeNode::File { digest, executable: false }))
        };
        let of_files = |files: Vec<_>| InputEntry { files: files.into(), ..InputEntry::default() };
        let of_ids = |ids: Vec<_>| InputEntry { includes: ids.into(), ..InputEntry::default() };
        let parsed = match entry.kind {
            None => return Some(()),
            Some(proto::EntryKind::Spawn(spawn)) => {
                let digest = spawn.digest.unwrap_or_default();
                if let Ok(action) = Digest::parse(function, &digest.hash, digest.size_bytes) {
                    self.actions.insert(action, spawn.input_set_id);
                    self.memory_bytes += 2 * size_of::<Digest>();
                }
                return Some(());
            }
            Some(proto::EntryKind::File(one)) => of_files(vec![file(one.path, one.digest)?]),
            Some(proto::EntryKind::Directory(proto::Directory { path, files })) => {
                if path.len().saturating_mul(files.len()) > max_bytes {
                    return None;
                }
                let files =
                    files.into_iter().map(|it| file(format!("{path}/{}", it.path), it.digest));
                of_files(files.collect::<Option<_>>()?)
            }
            Some(proto::EntryKind::Symlink(proto::Symlink { path, target_path })) => {
                of_files(vec![(path.into(), TreeNode::Symlink { target: target_path })])
            }
            Some(proto::EntryKind::InputSet(set)) => of_ids([set.input_ids, set.set_ids].concat()),
            Some(proto::EntryKind::SymlinkSet(set)) => {
                of_ids(set.entries.into_values().chain(set.set_ids).collect())
            }
            // Runfiles count under their paths in the workspace, which users know them by.
            Some(proto::EntryKind::Runfiles(tree)) => {
                of_ids(vec![tree.input_set_id, tree.symlinks_id, tree.root_symlinks_id])
            }
        };
        self.memory_bytes += parsed.memory_bytes();
        self.entries.insert(entry.id, parsed);
        Some(())
    }
}

impl InputEntry {
    fn memory_bytes(&self) -> usize {
        let text_bytes = self.files.iter().map(|(path, node)| match node {
            TreeNode::Symlink { target } => path.len() + target.len(),
            _ => path.len(),
        });
        let own_bytes = 2 * size_of::<Self>() + size_of_val(&*self.files);
        own_bytes + size_of_val(&*self.includes) + text_bytes.sum::<usize>()
    }
}

/// Reads the next length-delimited message into `message`. prost decodes only from memory, so the
/// bytes of the length are read one by one until they decode.
fn read_delimited(stream: &mut impl Read, message: &mut Vec<u8>) -> io::Result<()> {
    let mut prefix = [0; MAX_LENGTH_PREFIX_BYTES];
    for end in 1..=prefix.len() {
        stream.read_exact(&mut prefix[end - 1..end])?;
        match prost::decode_length_delimiter(&prefix[..end]) {
            Ok(length) if length <= MAX_ENTRY_BYTES => {
                message.resize(length, 0);
                return stream.read_exact(message);
            }
            Ok(_) => break,
            Err(_) => {}
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}
