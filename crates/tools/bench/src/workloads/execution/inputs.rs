//! The workloads `execute-inputs-*` and `execute-outputs-*`, which measure staging and output
//! upload. Their actions have many input files and differ in one, as after an edit.
//!
//! There are 20 files per leaf directory and 50 leaves per parent, so a change affects one leaf,
//! its parent and the root.

use std::sync::Arc;

use bbb_dyn_async::dyn_async;
use bbb_reapi::proto::reapi::{Directory, DirectoryNode, FileNode};
use tokio::sync::OnceCell;

use super::action::{ActionFactory, execute, stdout};
use crate::digest::Digest;
use crate::driver::{MeasurementLimits, Preparation, PreparedWorkload, Workload};
use crate::failure::Failure;
use crate::payload::{Blob, Compressibility};
use crate::target::Target;

const FILES_PER_LEAF: usize = 20;
const LEAVES_PER_PARENT: usize = 50;
const FILE_BYTES: usize = 512;
/// The path of the file that changes.
const CHANGED: &str = "parent-00/leaf-00/file-00";

/// Each call executes an action whose input tree differs from the others' in one file.
pub(super) struct Inputs {
    factory: ActionFactory,
    files: usize,
    outputs: usize,
    base: OnceCell<BaseTree>,
}

/// The tree that all actions share, and its directories on the way to the file that changes.
struct BaseTree {
    blobs: Vec<Blob>,
    root: Directory,
    parent: Directory,
    leaf: Directory,
}

impl Inputs {
    pub(super) fn new(factory: &ActionFactory, files: usize, outputs: usize) -> Self {
        Self { factory: factory.clone(), files, outputs, base: OnceCell::new() }
    }

    /// Prints the file that changes, and writes outputs that no earlier action has written.
    fn command(&self) -> Blob {
        if self.outputs == 0 {
            return self.factory.command(&["/bin/cat", CHANGED], &[]);
        }
        let paths: Vec<_> = (0..self.outputs).map(|index| format!("out/{index:03}")).collect();
        let paths: Vec<_> = paths.iter().map(String::as_str).collect();
        let script = format!(
            r#"id=$(/usr/bin/cksum <{CHANGED}); for path; do echo "$id $path" >"$path"; done; exec /bin/cat {CHANGED}"#
        );
        self.factory.command(&[&["/bin/sh", "-c", &script, "sh"], &paths[..]].concat(), &paths)
    }

    fn base(&self) -> BaseTree {
        let template = self.factory.source.template(Compressibility::Random, FILE_BYTES);
        let mut blobs = Vec::new();
        let mut leaves = Vec::new();
        for _ in 0..self.files.div_ceil(FILES_PER_LEAF) {
            let files: Vec<Blob> = (0..FILES_PER_LEAF).map(|_| template.blob()).collect();
            let leaf = Directory {
                files: files.iter().enumerate().map(|(i, blob)| file(i, &blob.digest)).collect(),
                ..Directory::default()
            };
            blobs.extend(files);
            leaves.push(leaf);
        }
        let parents: Vec<Directory> = leaves
            .chunks(LEAVES_PER_PARENT)
            .map(|leaves| self.directory("leaf", leaves, &mut blobs))
            .collect();
        let root = self.directory("parent", &parents, &mut blobs);
        blobs.push(self.factory.blob(&root));
        let first = |directories: &[Directory]| directories.first().cloned().unwrap_or_default();
        BaseTree { blobs, root, parent: first(&parents), leaf: first(&leaves) }
    }

    /// The directory that holds `children`, whose blobs are added to `blobs`.
    fn directory(&self, kind: &str, children: &[Directory], blobs: &mut Vec<Blob>) -> Directory {
        let mut directories = Vec::new();
        for (index, child) in children.iter().enumerate() {
            let blob = self.factory.blob(child);
            let digest = Some(blob.digest.clone());
            directories.push(DirectoryNode { name: format!("{kind}-{index:02}"), digest });
            blobs.push(blob);
        }
        Directory { directories, ..Directory::default() }
    }

    /// The new blobs of one call, in this order: the action, the changed file and its three
    /// directories.
    fn changed(&self, base: &BaseTree, command: &Blob) -> [Blob; 5] {
        let content = self.factory.source.unique_blob();
        let mut leaf = base.leaf.clone();
        leaf.files[0].digest = Some(content.digest.clone());
        let leaf = self.factory.blob(&leaf);
        let mut parent = base.parent.clone();
        parent.directories[0].digest = Some(leaf.digest.clone());
        let parent = self.factory.blob(&parent);
        let mut root = base.root.clone();
        root.directories[0].digest = Some(parent.digest.clone());
        let root = self.factory.blob(&root);
        let action = self.factory.action(command, &root.digest);
        [action, content, leaf, parent, root]
    }
}

fn file(index: usize, digest: &Digest) -> FileNode {
    FileNode {
        name: format!("file-{index:02}"),
        digest: Some(digest.clone()),
        ..FileNode::default()
    }
}

/// Actions, and what each must print.
struct InputsCalls {
    actions: Vec<(Digest, Digest)>,
    outputs: usize,
}

#[dyn_async]
impl Workload for Inputs {
    async fn prepare(&self, target: &Target, limits: &MeasurementLimits) -> Preparation {
        let base = self.base.get_or_init(async || self.base()).await;
        let command = self.command();
        target.upload(&base.blobs).await?;
        target.upload(std::slice::from_ref(&command)).await?;
        let mut actions = Vec::new();
        let mut blobs = Vec::new();
        for _ in 0..limits.calls {
            let changed = self.changed(base, &command);
            let [action, content, ..] = &changed;
            actions.push((action.digest.clone(), content.digest.clone()));
            blobs.extend(changed);
        }
        target.upload(&blobs).await?;
        Ok(Arc::new(InputsCalls { actions, outputs: self.outputs }))
    }
}

#[dyn_async]
impl PreparedWorkload for InputsCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        let (action, content) = &self.actions[index as usize];
        let response = execute(target, action).await?;
        let outputs = response.result.as_ref().map_or(0, |result| result.output_files.len());
        if outputs != self.outputs {
            return Err(Failure::bad_response(format!("{outputs} outputs, not {}", self.outputs)));
        }
        if stdout(target, &response).as_ref() == Some(content) && !response.cached_result {
            return Ok(0);
        }
        Err(Failure::bad_response("the action did not see the file that changed"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::payload::BlobSource;
    use bbb_digest::Function;

    #[test]
    fn a_change_touches_one_path_only() {
        let source = Arc::new(BlobSource::new(Function::Sha256));
        let inputs = Inputs::new(&ActionFactory { source, platform: None }, 10_000, 0);
        let base = inputs.base();
        // Files, leaves, parents and the root.
        assert_eq!(base.blobs.len(), 10_000 + 500 + 10 + 1);
        let command = inputs.factory.command(&["/bin/cat", CHANGED], &[]);
        let [_, content, leaf, ..] = inputs.changed(&base, &command);
        let leaf: Directory = prost::Message::decode(leaf.to_vec().as_slice()).unwrap();
        assert_eq!(leaf.files[0].digest, Some(content.digest));
        assert_eq!(leaf.files[1..], base.leaf.files[1..]);
        assert_eq!(CHANGED.split('/').next_back(), Some(leaf.files[0].name.as_str()));
    }
}
