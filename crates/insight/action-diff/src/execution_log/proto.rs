//! The fields of Bazel's `ExecLogEntry` (`spawn.proto`, as of Bazel 7.4) that describe inputs.
//! `execution_log` decodes only these, so it never keeps arguments or variables, which may be
//! secret.

use std::collections::BTreeMap;

use prost::{Message, Oneof};

#[derive(Clone, PartialEq, Message)]
pub(super) struct ExecLogEntry {
    #[prost(uint32, tag = "1")]
    pub(super) id: u32,
    #[prost(oneof = "EntryKind", tags = "3, 4, 5, 6, 7, 9, 10")]
    pub(super) kind: Option<EntryKind>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum EntryKind {
    #[prost(message, tag = "3")]
    File(File),
    #[prost(message, tag = "4")]
    Directory(Directory),
    #[prost(message, tag = "5")]
    Symlink(Symlink),
    #[prost(message, tag = "6")]
    InputSet(InputSet),
    #[prost(message, tag = "7")]
    Spawn(Spawn),
    #[prost(message, tag = "9")]
    SymlinkSet(SymlinkSet),
    #[prost(message, tag = "10")]
    Runfiles(Runfiles),
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Digest {
    #[prost(string, tag = "1")]
    pub(super) hash: String,
    #[prost(int64, tag = "2")]
    pub(super) size_bytes: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct File {
    #[prost(string, tag = "1")]
    pub(super) path: String,
    /// Absent for an empty file.
    #[prost(message, optional, tag = "2")]
    pub(super) digest: Option<Digest>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Directory {
    #[prost(string, tag = "1")]
    pub(super) path: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) files: Vec<File>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Symlink {
    #[prost(string, tag = "1")]
    pub(super) path: String,
    #[prost(string, tag = "2")]
    pub(super) target_path: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct InputSet {
    #[prost(uint32, repeated, tag = "4")]
    pub(super) set_ids: Vec<u32>,
    #[prost(uint32, repeated, tag = "5")]
    pub(super) input_ids: Vec<u32>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct SymlinkSet {
    #[prost(btree_map = "string, uint32", tag = "1")]
    pub(super) entries: BTreeMap<String, u32>,
    #[prost(uint32, repeated, tag = "2")]
    pub(super) set_ids: Vec<u32>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Runfiles {
    #[prost(uint32, tag = "2")]
    pub(super) input_set_id: u32,
    #[prost(uint32, tag = "3")]
    pub(super) symlinks_id: u32,
    #[prost(uint32, tag = "4")]
    pub(super) root_symlinks_id: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Spawn {
    #[prost(uint32, tag = "4")]
    pub(super) input_set_id: u32,
    /// The action's digest; absent if no cache was asked.
    #[prost(message, optional, tag = "16")]
    pub(super) digest: Option<Digest>,
}
