//! Checks that an archive's entries form a valid tree and forwards them to the sink. Shared by all
//! formats.

use std::{
    collections::HashMap,
    io::{self, Read},
};

use bbb_reapi::FileName;

use super::{
    error::{MAX_SHOWN_BYTES, UnpackError, bad_entry},
    limits::UnpackLimits,
    links::{LinkTree, check_links},
    path::EntryPath,
    sink::Sink,
};

/// The longest target of a symbolic link, in bytes (`PATH_MAX`, without the NUL).
pub(super) const MAX_TARGET_BYTES: usize = 4095;

/// The total length of all targets of symbolic links, which are in memory until the last entry.
const MAX_ALL_TARGETS_BYTES: usize = 32 << 20;

/// The names and types of the entries unpacked so far.
pub(super) struct TreeValidator<'a> {
    limits: &'a UnpackLimits,
    sink: &'a mut dyn Sink,
    root: Children,
    entries: usize,
    targets_bytes: usize,
}

type Children = HashMap<FileName, TreeNode>;

enum TreeNode {
    Directory(Children),
    File,
    Symlink(Box<str>),
}

impl LinkTree for Children {
    fn directory(&self, name: &FileName) -> Option<&Self> {
        if let TreeNode::Directory(children) = self.get(name)? { Some(children) } else { None }
    }

    fn target(&self, name: &FileName) -> Option<&str> {
        if let TreeNode::Symlink(target) = self.get(name)? { Some(target) } else { None }
    }

    fn names(&self) -> impl Iterator<Item = &FileName> {
        self.keys()
    }
}

impl TreeNode {
    fn kind(&self) -> &'static str {
        match self {
            Self::Directory(_) => "a directory",
            Self::File => "a file",
            Self::Symlink(_) => "a symbolic link",
        }
    }
}

impl<'a> TreeValidator<'a> {
    pub(super) fn new(limits: &'a UnpackLimits, sink: &'a mut dyn Sink) -> Self {
        Self { limits, sink, root: Children::new(), entries: 0, targets_bytes: 0 }
    }

    /// Checks the symbolic links, after the last entry.
    pub(super) fn finish(self) -> Result<(), UnpackError> {
        check_links(&self.root)
    }

    pub(super) fn path_bytes(&self) -> usize {
        self.limits.path_bytes
    }

    pub(super) fn max_entries(&self) -> usize {
        self.limits.entries
    }

    pub(super) fn directory(&mut self, name: &[u8]) -> Result<(), UnpackError> {
        let path = self.path(name)?;
        self.parents(name, &path, path.names().len()).map(drop)
    }

    pub(super) fn file(
        &mut self,
        name: &[u8],
        executable: bool,
        content: &mut dyn Read,
    ) -> Result<(), UnpackError> {
        let path = self.insert(name, TreeNode::File)?;
        self.sink.file(&path, executable, content).map_err(from_sink)?;
        // Read to the end so that checksums are verified.
        io::copy(content, &mut io::sink()).map_err(UnpackError::from_reader)?;
        Ok(())
    }

    pub(super) fn symlink(&mut self, name: &[u8], target: &[u8]) -> Result<(), UnpackError> {
        let is_valid =
            !target.is_empty() && target.len() <= MAX_TARGET_BYTES && !target.contains(&0);
        let Some(target) = str::from_utf8(target).ok().filter(|_| is_valid) else {
            let what = "is a symbolic link whose target is empty, too long, or not text";
            return Err(bad_entry(name, what));
        };
        self.targets_bytes += target.len();
        if self.targets_bytes > MAX_ALL_TARGETS_BYTES {
            let what = format!("{MAX_ALL_TARGETS_BYTES} bytes of targets of symbolic links");
            return Err(UnpackError::LimitExceeded(what));
        }
        let path = self.insert(name, TreeNode::Symlink(target.into()))?;
        if !path.link_stays_inside(target) {
            let shown = &target[..target.floor_char_boundary(MAX_SHOWN_BYTES)];
            return Err(bad_entry(
                name,
                format!("is a symbolic link that leaves the archive, to {shown:?}"),
            ));
        }
        self.sink.symlink(&path, target).map_err(from_sink)
    }

    /// A hard link.
    pub(super) fn link(&mut self, name: &[u8], to: &[u8]) -> Result<(), UnpackError> {
        let target = EntryPath::parse(to, self.limits.path_bytes, self.limits.depth)
            .map_err(|what| bad_entry(name, format!("is a hard link whose target {what}")))?;
        match self.find(&target) {
            Some(TreeNode::File) => {}
            found => {
                let found = found.map_or("no earlier entry", TreeNode::kind);
                return Err(bad_entry(name, format!("is a hard link to {found}")));
            }
        }
        let path = self.insert(name, TreeNode::File)?;
        self.sink.link(&path, &target).map_err(from_sink)
    }

    fn path(&self, name: &[u8]) -> Result<EntryPath, UnpackError> {
        EntryPath::parse(name, self.limits.path_bytes, self.limits.depth)
            .map_err(|what| bad_entry(name, what))
    }

    fn find(&self, path: &EntryPath) -> Option<&TreeNode> {
        let (last, parents) = path.names().split_last()?;
        let mut names = &self.root;
        for parent in parents {
            match names.get(parent)? {
                TreeNode::Directory(children) => names = children,
                TreeNode::File | TreeNode::Symlink(_) => return None,
            }
        }
        names.get(last)
    }

    /// Inserts a node. Fails if its path already exists.
    fn insert(&mut self, name: &[u8], node: TreeNode) -> Result<EntryPath, UnpackError> {
        let path = self.path(name)?;
        let Some((last, parents)) = path.names().split_last() else {
            return Err(bad_entry(
                name,
                format!("is {}, but has the path of the root", node.kind()),
            ));
        };
        let names = self.parents(name, &path, parents.len())?;
        if let Some(existing) = names.get(last) {
            return Err(bad_entry(name, format!("already exists as {}", existing.kind())));
        }
        names.insert(last.clone(), node);
        self.count()?;
        Ok(path)
    }

    /// Returns the directory at the first `depth` components of `path`, creating missing ones.
    fn parents(
        &mut self,
        name: &[u8],
        path: &EntryPath,
        depth: usize,
    ) -> Result<&mut Children, UnpackError> {
        let mut names = &mut self.root;
        for (index, parent) in path.names()[..depth].iter().enumerate() {
            if !names.contains_key(parent) {
                self.entries += 1;
                check_count(self.entries, self.limits)?;
                self.sink.directory(&path.prefix(index + 1)).map_err(from_sink)?;
            }
            let node =
                names.entry(parent.clone()).or_insert_with(|| TreeNode::Directory(Children::new()));
            match node {
                TreeNode::Directory(children) => names = children,
                other => {
                    let kind = other.kind();
                    let what = if index + 1 == path.names().len() {
                        format!("already exists as {kind}")
                    } else {
                        format!("is under {:?}, which is {kind}", path.prefix(index + 1))
                    };
                    return Err(bad_entry(name, what));
                }
            }
        }
        Ok(names)
    }

    fn count(&mut self) -> Result<(), UnpackError> {
        self.entries += 1;
        check_count(self.entries, self.limits)
    }
}

fn check_count(entries: usize, limits: &UnpackLimits) -> Result<(), UnpackError> {
    if entries > limits.entries {
        Err(UnpackError::LimitExceeded(format!("{} entries", limits.entries)))
    } else {
        Ok(())
    }
}

/// Separates read errors that the sink passed through from the sink's own errors.
fn from_sink(error: io::Error) -> UnpackError {
    error.downcast().unwrap_or_else(UnpackError::Sink)
}
