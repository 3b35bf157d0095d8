//! Decodes and validates the `Directory` messages of input and output trees. Each name in a parsed
//! directory is a single, unique path segment.

use std::{collections::HashSet, time::SystemTime};

use bbb_digest::{Digest, Function};
use prost::Message as _;

use crate::{
    FileName, Invalid, ToProto, parts, proto::protobuf, proto::reapi, required_digest, time,
};

/// The node property that Bazel gives to tool files under `--experimental_remote_mark_tool_inputs`.
const TOOL_MARK: &str = "bazel_tool_input";

/// One directory of a file tree. Names are unique within it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directory {
    /// The regular files, in the order of the message until [`Directory::sort`] is called.
    pub files: Vec<FileNode>,
    /// The direct subdirectories, by digest; their content is in separate messages.
    pub directories: Vec<DirectoryNode>,
    /// The symbolic links, whose targets are not resolved.
    pub symlinks: Vec<SymlinkNode>,
    /// Properties of the directory itself.
    pub properties: NodeProperties,
}

/// A file of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileNode {
    /// One path segment, unique among the entries of the parent directory.
    pub name: FileName,
    /// The digest of its content.
    pub digest: Digest,
    /// Whether the file has the executable bit.
    pub is_executable: bool,
    /// Whether Bazel marked it as part of a tool that can run as a persistent worker.
    pub is_tool: bool,
    /// The mode and modification time, if the message sets them.
    pub properties: NodeProperties,
}

/// A subdirectory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryNode {
    /// One path segment, unique among the entries of the parent directory.
    pub name: FileName,
    /// The digest of its encoded [`Directory`].
    pub digest: Digest,
}

/// A symbolic link of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SymlinkNode {
    /// One path segment, unique among the entries of the parent directory.
    pub name: FileName,
    /// The link target. May be absolute or dangling, but is never empty.
    pub target: String,
    /// The mode and modification time, if the message sets them.
    pub properties: NodeProperties,
}

/// Optional metadata of a file, directory or symlink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct NodeProperties {
    /// Permission bits, at most `0o777`.
    pub unix_mode: Option<u32>,
    /// The modification time.
    pub mtime: Option<SystemTime>,
}

impl Directory {
    /// Decodes a directory whose digests use `function`.
    ///
    /// Accepts unsorted entries, although the API requires sorting. This server relies only on
    /// names being unique, single path segments.
    ///
    /// # Errors
    /// If the message is malformed, a name is unsafe or duplicated, or a digest is invalid.
    pub fn decode(function: Function, bytes: &[u8]) -> Result<Self, Invalid> {
        parts::check_stored(parts::DIRECTORY, bytes)?;
        let directory = reapi::Directory::decode(bytes).map_err(|error| {
            Invalid::new("directory", format!("is not a valid Directory message: {error}"))
        })?;
        Self::parse(function, directory)
    }

    /// Validates a decoded directory, as [`Directory::decode`] does.
    ///
    /// # Errors
    /// If a name is unsafe or duplicated, or a digest is invalid.
    pub fn parse(function: Function, directory: reapi::Directory) -> Result<Self, Invalid> {
        let parsed = Self {
            files: parse_all("files", directory.files, |file| FileNode::parse(function, file))?,
            directories: parse_all("directories", directory.directories, |node| {
                DirectoryNode::parse(function, &node)
            })?,
            symlinks: parse_all("symlinks", directory.symlinks, SymlinkNode::parse)?,
            properties: NodeProperties::parse(directory.node_properties.as_ref())?,
        };
        let mut names = HashSet::new();
        let twice = parsed.names().find(|name| !names.insert(name.as_str()));
        if let Some(twice) = twice {
            return Err(Invalid::new("directory", format!("the name {twice:?} appears twice")));
        }
        Ok(parsed)
    }

    /// The name of every entry.
    pub fn names(&self) -> impl Iterator<Item = &FileName> {
        let files = self.files.iter().map(|node| &node.name);
        let directories = self.directories.iter().map(|node| &node.name);
        files.chain(directories).chain(self.symlinks.iter().map(|node| &node.name))
    }

    /// Sorts the entries by name, as the API requires.
    pub fn sort(&mut self) {
        self.files.sort_by(|a, b| a.name.cmp(&b.name));
        self.directories.sort_by(|a, b| a.name.cmp(&b.name));
        self.symlinks.sort_by(|a, b| a.name.cmp(&b.name));
    }
}

fn parse_all<W, T>(
    field: &str,
    nodes: Vec<W>,
    parse: impl Fn(W) -> Result<T, Invalid>,
) -> Result<Vec<T>, Invalid> {
    nodes
        .into_iter()
        .enumerate()
        .map(|(index, node)| {
            parse(node).map_err(|error| error.within(&format!("{field}[{index}]")))
        })
        .collect()
}

impl FileNode {
    fn parse(function: Function, node: reapi::FileNode) -> Result<Self, Invalid> {
        let mut marks = node.node_properties.iter().flat_map(|all| &all.properties);
        Ok(Self {
            name: FileName::new(&node.name)?,
            digest: required_digest(function, "digest", node.digest.as_ref())?,
            is_executable: node.is_executable,
            is_tool: marks.any(|mark| mark.name == TOOL_MARK),
            properties: NodeProperties::parse(node.node_properties.as_ref())?,
        })
    }

    fn properties_to_proto(&self) -> Option<reapi::NodeProperties> {
        let mut all = self.properties.to_proto();
        if self.is_tool {
            let mark = reapi::NodeProperty { name: TOOL_MARK.into(), value: String::new() };
            all.get_or_insert_default().properties.push(mark);
        }
        all
    }
}

impl DirectoryNode {
    fn parse(function: Function, node: &reapi::DirectoryNode) -> Result<Self, Invalid> {
        Ok(Self {
            name: FileName::new(&node.name)?,
            digest: required_digest(function, "digest", node.digest.as_ref())?,
        })
    }
}

impl SymlinkNode {
    fn parse(node: reapi::SymlinkNode) -> Result<Self, Invalid> {
        if node.target.contains('\0') || node.target.len() > 4095 {
            return Err(Invalid::new("target", "contains NUL or has over 4,095 bytes"));
        }
        Ok(Self {
            name: FileName::new(&node.name)?,
            // Bazel normalises the target `.` to the empty string.
            target: if node.target.is_empty() { ".".into() } else { node.target },
            properties: NodeProperties::parse(node.node_properties.as_ref())?,
        })
    }
}

impl NodeProperties {
    fn parse(properties: Option<&reapi::NodeProperties>) -> Result<Self, Invalid> {
        let Some(properties) = properties else { return Ok(Self::default()) };
        let mtime = properties.mtime.as_ref().map(time::timestamp).transpose();
        Ok(Self {
            unix_mode: properties.unix_mode.as_ref().map(|mode| mode.value & 0o777),
            mtime: mtime.map_err(|invalid| Invalid::new("node_properties.mtime", invalid.what))?,
        })
    }

    /// The protobuf message, or `None` if no property is set.
    pub fn to_proto(self) -> Option<reapi::NodeProperties> {
        (self != Self::default()).then(|| reapi::NodeProperties {
            properties: Vec::new(),
            mtime: self.mtime.map(time::to_timestamp),
            unix_mode: self.unix_mode.map(|value| protobuf::UInt32Value { value }),
        })
    }
}

impl ToProto for Directory {
    type Proto = reapi::Directory;

    fn to_proto(&self) -> reapi::Directory {
        let files = self.files.iter().map(|node| reapi::FileNode {
            name: node.name.as_str().to_owned(),
            digest: Some(node.digest.to_proto()),
            is_executable: node.is_executable,
            node_properties: node.properties_to_proto(),
        });
        let directories = self.directories.iter().map(|node| reapi::DirectoryNode {
            name: node.name.as_str().to_owned(),
            digest: Some(node.digest.to_proto()),
        });
        let symlinks = self.symlinks.iter().map(|node| reapi::SymlinkNode {
            name: node.name.as_str().to_owned(),
            target: node.target.clone(),
            node_properties: node.properties.to_proto(),
        });
        reapi::Directory {
            files: files.collect(),
            directories: directories.collect(),
            symlinks: symlinks.collect(),
            node_properties: self.properties.to_proto(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str) -> reapi::FileNode {
        let digest = Some(Digest::of(Function::Sha256, b"x").to_proto());
        reapi::FileNode { name: name.into(), digest, ..Default::default() }
    }

    fn symlink(name: &str, target: &str) -> reapi::SymlinkNode {
        reapi::SymlinkNode { name: name.into(), target: target.into(), ..Default::default() }
    }

    fn parse(directory: reapi::Directory) -> Result<Directory, Invalid> {
        Directory::decode(Function::Sha256, &directory.encode_to_vec())
    }

    #[test]
    fn empty_symlink_target_means_the_directory_itself() {
        assert_eq!(SymlinkNode::parse(symlink("X11", "")).unwrap().target, ".");
    }

    #[test]
    fn directory_round_trips() {
        let directory = reapi::Directory {
            files: vec![file("a"), file("b")],
            symlinks: vec![symlink("l", "../outside"), symlink("m", "/absolute")],
            node_properties: Some(reapi::NodeProperties {
                unix_mode: Some(protobuf::UInt32Value { value: 0o755 }),
                mtime: Some(protobuf::Timestamp { seconds: 1, nanos: 2 }),
                properties: vec![],
            }),
            ..Default::default()
        };
        assert_eq!(parse(directory.clone()).unwrap().to_proto(), directory);
    }

    #[test]
    fn a_tool_mark_is_kept_apart_from_the_properties() {
        let marked = |name: &str| {
            let properties = vec![reapi::NodeProperty { name: name.into(), value: String::new() }];
            let node_properties = Some(reapi::NodeProperties { properties, ..Default::default() });
            let files = vec![reapi::FileNode { node_properties, ..file("javac") }];
            reapi::Directory { files, ..Default::default() }
        };
        let tool = parse(marked("bazel_tool_input")).unwrap();
        assert!(tool.files[0].is_tool);
        assert_eq!(tool.files[0].properties, NodeProperties::default());
        assert_eq!(tool.to_proto(), marked("bazel_tool_input"));
        assert!(!parse(marked("other")).unwrap().files[0].is_tool);
    }

    #[test]
    fn rejects_unsafe_names_and_reports_the_field() {
        for name in ["..", ".", "", "a/b", "/etc/passwd", "a\0b"] {
            let files = vec![file("fine"), file(name)];
            let invalid = parse(reapi::Directory { files, ..Default::default() }).unwrap_err();
            assert_eq!(invalid.field, "files[1].name");
        }
        let symlinks = vec![symlink("l", "\0")];
        let invalid = parse(reapi::Directory { symlinks, ..Default::default() }).unwrap_err();
        assert_eq!(invalid.field, "symlinks[0].target");
    }

    #[test]
    fn rejects_duplicate_names() {
        let directory = reapi::Directory {
            files: vec![file("a")],
            symlinks: vec![symlink("a", "b")],
            ..Default::default()
        };
        assert!(parse(directory).unwrap_err().what.contains("twice"));
    }
}
