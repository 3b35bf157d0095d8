//! Decodes and builds `Tree` messages, the stored form of output directories.

use std::collections::{HashMap, HashSet};

use bbb_digest::{Digest, Function};
use bytes::Bytes;
use prost::Message as _;

use crate::{Directory, Invalid, ToProto, parts, proto::reapi};

/// A whole file tree in one message, as output directories are stored.
#[derive(Clone, Debug)]
pub struct Tree {
    /// The top directory, which the message holds inline.
    pub root: Directory,
    /// All descendant directories, keyed by the digest of their encoding.
    pub children: HashMap<Digest, Directory>,
}

/// `Tree` with undecoded children, because their digests must be computed from the original bytes.
#[derive(Clone, PartialEq, prost::Message)]
struct WireTree {
    #[prost(message, optional, tag = "1")]
    root: Option<reapi::Directory>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    children: Vec<Bytes>,
}

/// `Tree` made of directories that are already encoded. A message field has the same form as bytes.
#[derive(Clone, PartialEq, prost::Message)]
struct EncodedTree {
    /// Optional, so that an empty root is still written.
    #[prost(bytes = "bytes", optional, tag = "1")]
    root: Option<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    children: Vec<Bytes>,
}

impl Tree {
    /// Decodes a tree whose digests use `function`.
    ///
    /// # Errors
    /// If the message is malformed or has no root, or a directory is invalid or missing.
    pub fn decode(function: Function, bytes: &[u8]) -> Result<Self, Invalid> {
        parts::check_stored(parts::TREE, bytes)?;
        let tree = WireTree::decode(bytes).map_err(|error| {
            Invalid::new("tree", format!("is not a valid Tree message: {error}"))
        })?;
        let root = tree.root.ok_or_else(|| Invalid::new("tree.root", "is not set"))?;
        let mut children = HashMap::with_capacity(tree.children.len());
        for child in tree.children {
            children.insert(Digest::of(function, &child), Directory::decode(function, &child)?);
        }
        let tree = Self { root: Directory::parse(function, root)?, children };
        match tree.missing_directory() {
            Some(digest) => {
                Err(Invalid::new("tree.children", format!("lack the directory {digest}")))
            }
            None => Ok(tree),
        }
    }

    /// Finds a directory that the tree references but does not contain. The empty directory may be
    /// omitted.
    fn missing_directory(&self) -> Option<Digest> {
        let directories = std::iter::once(&self.root).chain(self.children.values());
        let mut named = directories.flat_map(|directory| &directory.directories);
        let missing =
            named.find(|node| !node.digest.is_empty() && !self.children.contains_key(&node.digest));
        missing.map(|node| node.digest)
    }

    /// The digest of every file in the tree.
    pub fn files(&self) -> impl Iterator<Item = Digest> {
        std::iter::once(&self.root)
            .chain(self.children.values())
            .flat_map(|directory| directory.files.iter().map(|file| file.digest))
    }
}

/// Builds the canonical form of a tree from its directories: every directory once, parents before
/// children, encoded as the comment of `OutputDirectory.is_topologically_sorted` asks for.
#[derive(Debug, Default)]
pub struct TreeBuilder {
    directories: HashMap<Digest, (Directory, Bytes)>,
}

impl TreeBuilder {
    /// Adds a directory and returns its digest. Add its children first.
    pub fn add(&mut self, function: Function, mut directory: Directory) -> Digest {
        directory.sort();
        let encoded = directory.to_proto().encode_to_vec();
        let digest = Digest::of(function, &encoded);
        self.directories.insert(digest, (directory, encoded.into()));
        digest
    }

    /// Every directory in its encoded form, by digest.
    pub fn directories(&self) -> impl Iterator<Item = (Digest, &[u8])> {
        self.directories.iter().map(|(digest, (_, encoded))| (*digest, &encoded[..]))
    }

    /// The encoded `Tree` whose root is `root`.
    pub fn encode(&self, root: Digest) -> Vec<u8> {
        let mut directories =
            self.parents_first(root).into_iter().map(|(_, encoded)| encoded.clone());
        EncodedTree { root: directories.next(), children: directories.collect() }.encode_to_vec()
    }

    /// Returns `root` and its descendants in reverse post-order, which puts parents before
    /// children.
    fn parents_first(&self, root: Digest) -> Vec<&(Directory, Bytes)> {
        let mut order = Vec::new();
        let mut seen = HashSet::from([root]);
        // The directories from the root to the current one, each with the number of children
        // visited so far.
        let mut path: Vec<(Digest, usize)> = vec![(root, 0)];
        while let Some((digest, next)) = path.last_mut() {
            let Some(entry) = self.directories.get(digest) else {
                path.pop();
                continue;
            };
            // Visit children from last to first, so that they are in order after the reversal.
            let (directory, _) = entry;
            let children = &directory.directories;
            match children.len().checked_sub(*next + 1).and_then(|index| children.get(index)) {
                Some(child) => {
                    *next += 1;
                    if seen.insert(child.digest) {
                        path.push((child.digest, 0));
                    }
                }
                None => {
                    order.push(entry);
                    path.pop();
                }
            }
        }
        order.reverse();
        order
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DirectoryNode, FileName, FileNode};

    const FUNCTION: Function = Function::Sha256;

    fn name(name: &str) -> FileName {
        FileName::new(name).unwrap()
    }

    fn file(file_name: &str) -> FileNode {
        FileNode {
            name: name(file_name),
            digest: Digest::of(FUNCTION, file_name.as_bytes()),
            is_executable: false,
            is_tool: false,
            properties: Default::default(),
        }
    }

    #[test]
    fn is_sorted_parents_first_with_every_directory_once() {
        let mut builder = TreeBuilder::default();
        let node = |at: &str, digest| DirectoryNode { name: name(at), digest };
        let leaf =
            builder.add(FUNCTION, Directory { files: vec![file("leaf")], ..Default::default() });
        let middle = builder.add(
            FUNCTION,
            Directory { directories: vec![node("z", leaf), node("a", leaf)], ..Default::default() },
        );
        let root = builder.add(
            FUNCTION,
            Directory {
                directories: vec![node("leaf", leaf), node("middle", middle)],
                ..Default::default()
            },
        );
        let encoded = builder.encode(root);
        let wire = reapi::Tree::decode(encoded.as_slice()).unwrap();
        assert_eq!(wire.encode_to_vec(), encoded, "the form is the one that any library writes");
        let digests: Vec<_> = wire
            .children
            .iter()
            .map(|child| Digest::of(FUNCTION, &child.encode_to_vec()))
            .collect();
        assert_eq!(digests, [middle, leaf]);
        let tree = Tree::decode(FUNCTION, &encoded).unwrap();
        assert_eq!(tree.files().collect::<Vec<_>>(), [Digest::of(FUNCTION, b"leaf")]);
    }

    #[test]
    fn empty_root_and_empty_child_are_written() {
        let mut builder = TreeBuilder::default();
        let empty = builder.add(FUNCTION, Directory::default());
        // 0x0a is the tag of `root`, 0x12 that of `children`, and 0 is the length.
        assert_eq!(builder.encode(empty), [0x0a, 0]);
        let directories = vec![DirectoryNode { name: name("a"), digest: empty }];
        let root = builder.add(FUNCTION, Directory { directories, ..Default::default() });
        assert!(builder.encode(root).ends_with(&[0x12, 0]));
    }

    #[test]
    fn rejects_tree_with_missing_directory() {
        let child = reapi::Directory::default();
        let digest = Some(Digest::of(FUNCTION, b"not there").to_proto());
        let node = reapi::DirectoryNode { name: "a".into(), digest };
        let root = Some(reapi::Directory { directories: vec![node], ..Default::default() });
        let tree = reapi::Tree { root, children: vec![child] };
        let refused = Tree::decode(FUNCTION, &tree.encode_to_vec()).unwrap_err();
        assert_eq!(refused.field, "tree.children");
    }

    #[test]
    fn unknown_fields_of_a_child_are_part_of_its_digest() {
        // The added bytes are field 127, which `Directory` lacks, with the content `x`.
        let child =
            [&reapi::Directory::default().encode_to_vec()[..], &[0xfa, 7, 1, b'x']].concat();
        let digest = Some(Digest::of(FUNCTION, &child).to_proto());
        let node = reapi::DirectoryNode { name: "a".into(), digest };
        let root = Some(reapi::Directory { directories: vec![node], ..Default::default() });
        let mut tree = reapi::Tree { root, children: vec![] }.encode_to_vec();
        tree.extend([2 << 3 | 2, child.len() as u8]);
        tree.extend(child);
        assert!(Tree::decode(FUNCTION, &tree).is_ok());
    }

    #[test]
    fn rejects_tree_without_root() {
        assert_eq!(Tree::decode(FUNCTION, &[]).unwrap_err().field, "tree.root");
    }
}
