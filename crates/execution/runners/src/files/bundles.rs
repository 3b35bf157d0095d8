//! Replaces the bundles in the tree of a call by their members. `bbb-git` describes a bundle.

use std::{
    cell::RefCell,
    collections::{HashMap, HashSet},
    io::{self, Write},
    ops::Range,
    sync::Arc,
};

use bbb_digest::{Digest, Function};
use bbb_git::{BUNDLE_PREFIX, MAX_BUNDLE_BYTES, Member};
use bbb_reapi::{Directory, FileName, FileNode, NodeProperties};
use bbb_store::Subtree;
use bbb_worker::untrusted::deeper;

use super::ReadBlob;

/// A client sends no more files, but a tree can name one bundle many times.
const MAX_MEMBERS: usize = 1_000_000;

/// The members of each bundle, with the places of their content.
type Members = HashMap<Digest, Vec<(FileNode, Range<usize>)>>;

/// The bundles of a runner's latest tree. A later call reads only those that are new.
#[derive(Default)]
pub(super) struct Bundles(Members);

/// One pass over a tree.
struct Expansion<'a> {
    earlier: Members,
    current: &'a mut Members,
    member_count: usize,
    read_blob: &'a ReadBlob<'a>,
}

impl Bundles {
    /// The files for which `tree` stands.
    pub(super) fn expand(
        &mut self,
        tree: &Subtree,
        read_blob: &ReadBlob<'_>,
    ) -> io::Result<Arc<Subtree>> {
        let earlier = std::mem::take(&mut self.0);
        Expansion { earlier, current: &mut self.0, member_count: 0, read_blob }.folder(tree, 0)
    }

    /// Like `read_blob`, but also reads the members of the latest tree. It is fastest in the order
    /// of the tree.
    pub(super) fn reader<'a>(
        &'a self,
        read_blob: &'a ReadBlob<'a>,
    ) -> impl Fn(Digest, &mut dyn Write) -> io::Result<()> + 'a {
        let mut places = HashMap::with_capacity(self.0.values().map(Vec::len).sum());
        for (bundle, members) in &self.0 {
            places.extend(members.iter().map(|(node, range)| (&node.digest, (bundle, range))));
        }
        let latest = RefCell::new((None, Vec::new()));
        move |digest, sink| {
            let place = places.get(&digest).filter(|_| !digest.is_empty());
            let Some(&(bundle, range)) = place else { return read_blob(digest, sink) };
            let (loaded, bytes) = &mut *latest.borrow_mut();
            if *loaded != Some(bundle) {
                *loaded = None;
                bytes.clear();
                read_blob(*bundle, bytes)?;
                *loaded = Some(bundle);
            }
            sink.write_all(bytes.get(range.clone()).ok_or(io::ErrorKind::UnexpectedEof)?)
        }
    }
}

impl Expansion<'_> {
    fn folder(&mut self, tree: &Subtree, depth: usize) -> io::Result<Arc<Subtree>> {
        let below = tree.children().map(|(_, below)| self.folder(below, deeper(depth)?));
        let below = below.collect::<io::Result<_>>()?;
        let is_bundle = |node: &FileNode| node.name.as_str().starts_with(BUNDLE_PREFIX);
        let sent = tree.directory();
        if !sent.files.iter().any(is_bundle) {
            return Ok(tree.expanded(Arc::clone(sent), below));
        }
        let mut directory = Directory::clone(sent);
        directory.files.retain(|node| !is_bundle(node));
        for bundle in sent.files.iter().filter(|node| is_bundle(node)) {
            self.add_members(bundle.digest, &mut directory.files)?;
        }
        directory.sort();
        let names = HashSet::<_>::from_iter(directory.names().map(FileName::as_str));
        if names.len() < directory.names().count() {
            return Err(io::Error::other("a bundle repeats a name of its folder"));
        }
        Ok(tree.expanded(directory.into(), below))
    }

    fn add_members(&mut self, bundle: Digest, files: &mut Vec<FileNode>) -> io::Result<()> {
        let known = self.current.remove(&bundle).or_else(|| self.earlier.remove(&bundle));
        let members = known.map_or_else(|| self.read(bundle), Ok)?;
        self.member_count += members.len();
        if self.member_count > MAX_MEMBERS {
            return Err(io::Error::other(format!("bundles have more than {MAX_MEMBERS} files")));
        }
        files.extend(members.iter().map(|(node, _)| node.clone()));
        self.current.insert(bundle, members);
        Ok(())
    }

    fn read(&self, bundle: Digest) -> io::Result<Vec<(FileNode, Range<usize>)>> {
        let malformed = || io::Error::other("a bundle of files is malformed");
        if bundle.size_bytes() > MAX_BUNDLE_BYTES {
            return Err(malformed());
        }
        let mut bytes = Vec::new();
        (self.read_blob)(bundle, &mut bytes)?;
        let with_node = |(member, range): (Member<'_>, Range<usize>)| {
            let node = FileNode {
                name: FileName::new(member.name).map_err(|_| malformed())?,
                digest: Digest::of(Function::Sha256, &bytes[range.clone()]),
                is_executable: member.is_executable,
                is_tool: false,
                properties: NodeProperties { unix_mode: None, mtime: member.modified },
            };
            Ok((node, range))
        };
        Member::all_in(&bytes).ok_or_else(malformed)?.into_iter().map(with_node).collect()
    }
}
