//! Blobs and actions for the scripted clients.

use bbb_digest::Function;
use bbb_reapi::{
    ToProto as _,
    proto::reapi::{self, Command, Digest, Directory, DirectoryNode, FileNode},
};
use prost::Message as _;

pub(super) fn digest(blob: &[u8]) -> Digest {
    bbb_digest::Digest::of(Function::Sha256, blob).to_proto()
}

/// Hex digits that depend on `seed`. They compress to about half.
pub(super) fn content(seed: usize, len: usize) -> Vec<u8> {
    let mut data = Vec::new();
    while data.len() < len {
        let next =
            bbb_digest::Digest::of(Function::Sha512, format!("{seed} {}", data.len()).as_bytes());
        data.extend_from_slice(next.hex().as_str().as_bytes());
    }
    data.truncate(len);
    data
}

/// An action that runs a shell script. Each script sets the fields that its client sets.
#[derive(Default)]
pub(super) struct ShellAction {
    pub(super) action: reapi::Action,
    pub(super) command: Command,
    pub(super) root: Directory,
    files: Vec<Vec<u8>>,
}

impl ShellAction {
    pub(super) fn new(script: &str, output_paths: &[&str]) -> Self {
        let path = reapi::command::EnvironmentVariable {
            name: "PATH".into(),
            value: "/usr/bin:/bin".into(),
        };
        let command = Command {
            arguments: ["/bin/sh", "-ec", script].map(String::from).into(),
            environment_variables: vec![path],
            output_paths: output_paths.iter().map(|path| path.to_string()).collect(),
            ..Default::default()
        };
        Self { command, ..Default::default() }
    }

    /// Adds a file to the input root. Names must come in order.
    pub(super) fn with_input(mut self, name: &str, data: &[u8]) -> Self {
        let file = FileNode { name: name.into(), digest: Some(digest(data)), ..Default::default() };
        self.root.files.push(file);
        self.files.push(data.into());
        self
    }

    /// Runs in an empty directory of the input root.
    pub(super) fn in_directory(mut self, name: &str) -> Self {
        self.root.directories.push(DirectoryNode { name: name.into(), digest: Some(digest(b"")) });
        self.command.working_directory = name.into();
        self
    }

    pub(super) fn digest(&self) -> Digest {
        digest(&self.messages()[0])
    }

    /// The encoded `Action`, `Command` and root `Directory`.
    pub(super) fn messages(&self) -> Vec<Vec<u8>> {
        let command = self.command.encode_to_vec();
        let root = self.root.encode_to_vec();
        let action = reapi::Action {
            command_digest: Some(digest(&command)),
            input_root_digest: Some(digest(&root)),
            ..self.action.clone()
        };
        vec![action.encode_to_vec(), command, root]
    }

    /// The messages and the input files.
    pub(super) fn blobs(&self) -> Vec<Vec<u8>> {
        [self.messages(), self.files.clone()].concat()
    }
}
