//! Turns the scanned files into the input tree of a call, and uploads what the node lacks.

use std::collections::{BTreeMap, HashMap, HashSet};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_reapi::{ToProto as _, proto::reapi};
use bytes::Bytes;
use prost::Message as _;

use super::{
    git::Checkout,
    scan::{ScannedFiles, file_node, split},
};
use crate::{
    progress::Progress,
    remote_cas::{LocalBlob, RemoteCas},
};

const NOT_SENT: &str = "cannot send the files, so the command has not started";

/// The input tree of a call.
pub(super) struct InputTree<'a> {
    pub(super) root: Digest,
    files: &'a ScannedFiles<'a>,
    /// Each encoded `Directory`, with its path in the input root.
    directories: Vec<(String, Digest, Bytes)>,
    /// The content of the files that are not in the checkout, by their folders.
    generated: HashMap<String, Vec<(Digest, LocalBlob)>>,
}

impl<'a> InputTree<'a> {
    /// The tree of `files`, with the `generated` ones at their paths in the input root. Those that
    /// are scripts are executable.
    pub(super) fn new(
        checkout: &Checkout,
        files: &'a ScannedFiles<'a>,
        generated: Vec<(String, Vec<u8>)>,
    ) -> anyhow::Result<Self> {
        let mut directories = files.directories();
        directories.entry(checkout.working_directory()).or_default();
        let mut blobs = HashMap::<_, Vec<_>>::new();
        for (path, bytes) in generated {
            let (parent, name) = split(&path);
            let digest = Digest::of(Function::Sha256, &bytes);
            let files = &mut directories.entry(parent.to_owned()).or_default().files;
            files.push(file_node(name, digest, bytes.starts_with(b"#!")));
            files.sort_by(|left, right| left.name.cmp(&right.name));
            blobs
                .entry(parent.to_owned())
                .or_default()
                .push((digest, LocalBlob::Bytes(bytes.into())));
        }
        let directories = encode(directories);
        let (_, digest, _) = directories.last().context("the tree has no root")?;
        Ok(Self { root: *digest, files, directories, generated: blobs })
    }

    /// Uploads `blobs` and the tree. With `trusts_directories`, the node is taken to have the files
    /// of each directory that it has, which saves asking for all of them.
    pub(super) async fn upload(
        &self,
        cas: &RemoteCas,
        mut blobs: HashMap<Digest, LocalBlob>,
        trusts_directories: bool,
    ) -> anyhow::Result<()> {
        let mut wanted = Vec::from_iter(self.directories.iter().map(|(_, digest, _)| *digest));
        if trusts_directories {
            wanted = cas.missing(&wanted).await.context(NOT_SENT)?;
        }
        let wanted = HashSet::<_>::from_iter(wanted);
        for (path, digest, bytes) in
            self.directories.iter().filter(|directory| wanted.contains(&directory.1))
        {
            blobs.insert(*digest, LocalBlob::Bytes(bytes.clone()));
            blobs.extend(self.files.blobs_in(path));
            blobs.extend(self.generated.get(path).into_iter().flatten().cloned());
        }
        cas.upload(&blobs, &Progress::new("Sending")).await.context(NOT_SENT)
    }
}

/// Links the directories to their parents, and encodes them. The root comes last.
fn encode(mut directories: BTreeMap<String, reapi::Directory>) -> Vec<(String, Digest, Bytes)> {
    let mut encoded = Vec::new();
    // A path sorts after its parent's.
    while let Some((path, mut directory)) = directories.pop_last() {
        directory.directories.sort_by(|left, right| left.name.cmp(&right.name));
        let bytes = directory.encode_to_vec();
        let digest = Digest::of(Function::Sha256, &bytes);
        if !path.is_empty() {
            let (parent, name) = split(&path);
            let node =
                reapi::DirectoryNode { name: name.to_owned(), digest: Some(digest.to_proto()) };
            directories.entry(parent.to_owned()).or_default().directories.push(node);
        }
        encoded.push((path, digest, bytes.into()));
    }
    encoded
}
