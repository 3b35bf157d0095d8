//! Decides whether a result can be reused for another input tree. Evaluating a [`ReadSet`] against
//! a tree yields [`Fact`]s: everything that the command could observe at those paths. If two trees
//! give the same fingerprint of these facts, the command cannot tell them apart.

use std::{collections::HashMap, sync::Arc, time::UNIX_EPOCH};

use bbb_digest::{Digest, Function};
use bbb_reapi::NodeProperties;
use bbb_store::Subtree;

use crate::{AccessMarks, CommandKey, PathId, ReadSet, SubtreeEntry};

/// An observation of a path in an input tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fact<'a> {
    /// The path does not exist.
    Absent,
    /// A file with this content, executable bit and properties. Even a lookup depends on the
    /// content, because it reveals the size.
    File(Digest, bool, NodeProperties),
    /// A symlink with this target and properties.
    Symlink(&'a str, NodeProperties),
    /// A directory with these properties.
    Directory(NodeProperties),
    /// The directory has exactly these names, in sorted order.
    Listing(Vec<(&'a str, EntryKind)>),
    /// The files of the directory have these executable bits and declared modes, by sorted name.
    Modes(Vec<(&'a str, bool, Option<u32>)>),
    /// The directory has this digest. It is a declared output, so every input in it can end up in
    /// the result.
    Subtree(Digest),
}

/// The type of an entry, which a listing shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the variants are those of `Entry`")]
pub enum EntryKind {
    File = 0,
    Symlink = 1,
    Directory = 2,
}

/// A path that is still to be visited.
struct PendingPath<'s, 't> {
    depth: usize,
    name: &'s str,
    path: PathId,
    entry: Option<SubtreeEntry<'t>>,
}

impl ReadSet {
    /// All facts of these paths in `tree`. Paths below a non-directory have none.
    pub fn facts<'t>(&self, tree: &'t Arc<Subtree>) -> Vec<(PathId, Fact<'t>)> {
        let mut facts = Vec::new();
        self.visit(tree, |current, fact| facts.push((current.path, fact)));
        facts
    }

    /// A hash of these paths, their facts in `tree`, the command and the `tools` that it runs with.
    /// Executions with equal fingerprints observe the same inputs. Fingerprints are stored, so any
    /// change to the derivation needs a new version in the prefix.
    pub fn fingerprint(&self, tree: &Arc<Subtree>, command: CommandKey, tools: &str) -> Vec<u8> {
        let mut input = FingerprintInput(b"bbb facts 1\n".to_vec());
        input.bytes(command.0.hash());
        input.bytes(tools.as_bytes());
        self.visit(tree, |current, fact| {
            input.number(current.depth as u64);
            input.bytes(current.name.as_bytes());
            input.fact(&fact);
        });
        Digest::of(Function::Sha256, &input.0).hash().to_vec()
    }

    /// Whether this set covers all files of `tree`, apart from Bazel's external repositories. Those
    /// hold toolchains, which no command reads completely and which seldom change.
    pub fn has_all_sources(&self, tree: &Subtree) -> bool {
        let mut pending = vec![(PathId::ROOT, tree)];
        while let Some((path, tree)) = pending.pop() {
            for (name, entry) in SubtreeEntry::all_of(tree) {
                match (entry, self.child(path, name)) {
                    (SubtreeEntry::Directory(subtree), _)
                        if name == "external" || subtree.totals().files == 0 => {}
                    (SubtreeEntry::Directory(subtree), Some(path)) => pending.push((path, subtree)),
                    (SubtreeEntry::Directory(_) | SubtreeEntry::File(_), None) => return false,
                    (SubtreeEntry::File(_) | SubtreeEntry::Symlink(_), _) => {}
                }
            }
        }
        true
    }

    /// Visits each path before its children, and siblings in the order of their names.
    fn visit<'t>(
        &self,
        tree: &'t Arc<Subtree>,
        mut on_fact: impl FnMut(&PendingPath<'_, 't>, Fact<'t>),
    ) {
        let entry = Some(SubtreeEntry::Directory(tree));
        let mut pending = vec![PendingPath { depth: 0, name: "", path: PathId::ROOT, entry }];
        while let Some(current) = pending.pop() {
            on_fact(&current, Fact::of(current.entry));
            let Some(SubtreeEntry::Directory(tree)) = current.entry else { continue };
            if self.marks(current.path).has(AccessMarks::LISTED) {
                on_fact(&current, Fact::listing(tree));
            }
            if self.marks(current.path).has(AccessMarks::MODES) {
                on_fact(&current, Fact::modes(tree));
            }
            if self.marks(current.path).has(AccessMarks::OUTPUT) {
                on_fact(&current, Fact::Subtree(tree.digest()));
            }
            let found: HashMap<_, _> = SubtreeEntry::all_of(tree)
                .filter(|(name, _)| self.child(current.path, name).is_some())
                .collect();
            pending.extend(self.children(current.path).rev().map(|(name, path)| PendingPath {
                depth: current.depth + 1,
                name,
                path,
                entry: found.get(name).copied(),
            }));
        }
    }
}

impl<'a> Fact<'a> {
    /// The fact that a lookup of `entry` observes.
    fn of(entry: Option<SubtreeEntry<'a>>) -> Self {
        match entry {
            None => Self::Absent,
            Some(SubtreeEntry::File(file)) => {
                Self::File(file.digest, file.is_executable, file.properties)
            }
            Some(SubtreeEntry::Symlink(symlink)) => {
                Self::Symlink(&symlink.target, symlink.properties)
            }
            Some(SubtreeEntry::Directory(tree)) => Self::Directory(tree.directory().properties),
        }
    }

    fn modes(tree: &'a Subtree) -> Self {
        let files = tree.directory().files.iter();
        let mut modes: Vec<_> =
            files.map(|it| (it.name.as_str(), it.is_executable, it.properties.unix_mode)).collect();
        modes.sort_unstable();
        Self::Modes(modes)
    }

    fn listing(tree: &'a Subtree) -> Self {
        let kind = |entry| match entry {
            SubtreeEntry::File(_) => EntryKind::File,
            SubtreeEntry::Symlink(_) => EntryKind::Symlink,
            SubtreeEntry::Directory(_) => EntryKind::Directory,
        };
        let mut names: Vec<_> =
            SubtreeEntry::all_of(tree).map(|(name, it)| (name, kind(it))).collect();
        names.sort_unstable();
        Self::Listing(names)
    }
}

/// The hash input of a fingerprint. Every value has a length or a tag, so different facts give
/// different bytes.
struct FingerprintInput(Vec<u8>);

impl FingerprintInput {
    fn fact(&mut self, fact: &Fact<'_>) {
        match fact {
            Fact::Absent => self.0.push(b'a'),
            Fact::File(digest, is_executable, properties) => {
                self.0.push(if *is_executable { b'x' } else { b'f' });
                self.digest(*digest);
                self.properties(*properties);
            }
            Fact::Symlink(target, properties) => {
                self.0.push(b's');
                self.bytes(target.as_bytes());
                self.properties(*properties);
            }
            Fact::Directory(properties) => {
                self.0.push(b'd');
                self.properties(*properties);
            }
            Fact::Listing(names) => {
                self.0.push(b'l');
                self.number(names.len() as u64);
                for (name, kind) in names {
                    self.bytes(name.as_bytes());
                    self.0.push(*kind as u8);
                }
            }
            Fact::Modes(files) => {
                self.0.push(b'm');
                self.number(files.len() as u64);
                for &(name, is_executable, unix_mode) in files {
                    self.bytes(name.as_bytes());
                    self.0.push(is_executable.into());
                    self.properties(NodeProperties { unix_mode, mtime: None });
                }
            }
            Fact::Subtree(digest) => {
                self.0.push(b't');
                self.digest(*digest);
            }
        }
    }

    fn properties(&mut self, NodeProperties { unix_mode, mtime }: NodeProperties) {
        self.number(unix_mode.map_or(0, |mode| u64::from(mode) + 1));
        let (sign, distance) = match mtime.map(|time| time.duration_since(UNIX_EPOCH)) {
            None => return self.0.push(0),
            Some(Ok(after)) => (b'+', after),
            Some(Err(before)) => (b'-', before.duration()),
        };
        self.0.push(sign);
        self.0.extend(distance.as_nanos().to_le_bytes());
    }

    fn digest(&mut self, digest: Digest) {
        self.bytes(digest.hash());
        self.number(digest.size_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.extend(bytes);
    }

    fn number(&mut self, number: u64) {
        prost::encoding::encode_varint(number, &mut self.0);
    }
}
