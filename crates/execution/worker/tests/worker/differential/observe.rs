//! Runs a case by plain `sh` or on a worker, and puts both results into one comparable form.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    os::unix::{
        fs::{PermissionsExt as _, symlink},
        process::ExitStatusExt as _,
    },
    path::Path,
    process::Command,
};

use bbb_digest::Digest;
use bbb_reapi::proto::reapi;
use prost::Message as _;

use super::case::{Case, Directory, Node};
use crate::rig::{FUNCTION, Rig, Tree, command};

/// The exit code, each stream and each path (which starts with `/`), with a description of its
/// content.
pub(super) struct Observed(BTreeMap<String, String>);

impl Observed {
    /// Runs the case in a temporary folder.
    pub(super) fn locally(case: &Case) -> Self {
        let folder = tempfile::tempdir().unwrap();
        write_inputs(&case.inputs, folder.path());
        // The umask and the time of inputs (2000-01-01) that a worker uses.
        let set_up = "umask 022; find . -exec touch -h -d @946684800 {} +";
        let output = Command::new("/bin/sh")
            .args(["-c", &format!("{set_up}; {}", case.script())])
            .current_dir(&folder)
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .output()
            .unwrap();
        let code = output.status.code().unwrap_or_else(|| 128 + output.status.signal().unwrap());
        let mut observed = Self::new(code, &output.stdout, &output.stderr);
        observed.add_local("", folder.path());
        observed
    }

    /// Reads a result, and the content of all its files, from the worker's store.
    pub(super) async fn from_result(rig: &Rig, result: &reapi::ActionResult) -> Self {
        let stdout = rig.get(result.stdout_digest.as_ref()).await;
        let stderr = rig.get(result.stderr_digest.as_ref()).await;
        let mut observed = Self::new(result.exit_code, &stdout, &stderr);
        let tree = rig.get(result.output_directories[0].tree_digest.as_ref()).await;
        let tree = reapi::Tree::decode(&*tree).unwrap();
        let children: HashMap<_, _> = (tree.children.iter())
            .map(|child| (Digest::of(FUNCTION, &child.encode_to_vec()), child))
            .collect();
        let mode = |properties: &Option<reapi::NodeProperties>| {
            properties.as_ref().unwrap().unix_mode.as_ref().unwrap().value
        };
        let mut pending = vec![(String::new(), tree.root.as_ref().unwrap())];
        while let Some((at, directory)) = pending.pop() {
            observed.add(format!("{at}/"), mode(&directory.node_properties), &[]);
            for file in &directory.files {
                let content = rig.get(file.digest.as_ref()).await;
                observed.add(format!("{at}/{}", file.name), mode(&file.node_properties), &content);
            }
            for link in &directory.symlinks {
                observed.0.insert(format!("{at}/{}", link.name), link.target.clone());
            }
            for below in &directory.directories {
                let digest = bbb_reapi::digest(FUNCTION, below.digest.as_ref().unwrap()).unwrap();
                pending.push((format!("{at}/{}", below.name), children[&digest]));
            }
        }
        observed
    }

    /// Panics at the first difference.
    pub(super) fn assert_equals(&self, expected: &Self, context: &str) {
        for key in self.0.keys().chain(expected.0.keys()) {
            assert_eq!(self.0.get(key), expected.0.get(key), "{key} differs from sh: {context}");
        }
    }

    fn new(exit_code: i32, stdout: &[u8], stderr: &[u8]) -> Self {
        Self(BTreeMap::from([
            ("exit code".into(), exit_code.to_string()),
            ("stdout".into(), String::from_utf8_lossy(stdout).into()),
            ("stderr".into(), String::from_utf8_lossy(stderr).into()),
        ]))
    }

    fn add(&mut self, path: String, mode: u32, content: &[u8]) {
        self.0.insert(path, format!("{:o} {}", mode & 0o777, Digest::of(FUNCTION, content)));
    }

    fn add_local(&mut self, at: &str, path: &Path) {
        let metadata = path.symlink_metadata().unwrap();
        let mode = metadata.permissions().mode();
        if metadata.is_symlink() {
            self.0.insert(at.into(), path.read_link().unwrap().display().to_string());
        } else if metadata.is_file() {
            self.add(at.into(), mode, &fs::read(path).unwrap());
        } else {
            self.add(format!("{at}/"), mode, &[]);
            for entry in path.read_dir().unwrap().map(Result::unwrap) {
                self.add_local(&format!("{at}/{}", entry.file_name().display()), &entry.path());
            }
        }
    }
}

/// Stores the case as an action whose output is its whole input root, with modes.
pub(super) async fn upload(rig: &Rig, case: &Case) -> Digest {
    let mut command = command(&case.script(), &[""]);
    command.output_node_properties = vec!["unix_mode".into()];
    rig.action(input_tree(&case.inputs), &command, |_| {}).await
}

fn input_tree(directory: &Directory) -> Tree {
    directory.iter().fold(Tree::default(), |tree, (name, node)| match node {
        Node::File { byte, len, is_executable: true } => tree.executable(name, &vec![*byte; *len]),
        Node::File { byte, len, .. } => tree.file(name, &vec![*byte; *len]),
        Node::Symlink(target) => tree.symlink(name, target),
        Node::Directory(below) => tree.below(name, input_tree(below)),
    })
}

fn write_inputs(directory: &Directory, to: &Path) {
    fs::create_dir_all(to).unwrap();
    fs::set_permissions(to, fs::Permissions::from_mode(0o755)).unwrap();
    for (name, node) in directory {
        let path = to.join(name);
        match node {
            Node::File { byte, len, is_executable } => {
                fs::write(&path, vec![*byte; *len]).unwrap();
                let mode = if *is_executable { 0o755 } else { 0o644 };
                fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
            }
            Node::Symlink(target) => symlink(target, path).unwrap(),
            Node::Directory(below) => write_inputs(below, &path),
        }
    }
}
