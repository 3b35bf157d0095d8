//! The first step of staging, without I/O: decides for each entry of a new layer or plain folder
//! whether it is created, left to the base layer, or moved from an idle layer.

use std::{
    collections::{HashSet, VecDeque},
    iter,
    path::Path,
    sync::{Arc, Mutex, OnceLock, atomic::AtomicBool},
};

use bbb_reads::SubtreeEntry;
use bbb_reapi::{FileName, OutputPath};
use bbb_store::Subtree;

use crate::{
    diff::{BaseEntry, DirectoryDiff},
    node::{FileState, MovableEntry, StagedDirectory, join},
    size::StagingCost,
};

/// The directories to create: the root first, and parents before their children.
pub(crate) struct Plan {
    pub(crate) directories: Vec<PlannedDirectory>,
}

pub(crate) struct PlannedDirectory {
    pub(crate) path: String,
    pub(crate) tree: Arc<Subtree>,
    pub(crate) node: Arc<StagedDirectory>,
    /// In the order of [`SubtreeEntry::all_of`].
    pub(crate) origins: Vec<Origin>,
    pub(crate) whiteouts: Vec<FileName>,
    /// Whether it has other names than the base's directory that it merges with.
    pub(crate) names_differ_from_base: bool,
}

/// Where an entry comes from.
pub(crate) enum Origin {
    Created,
    Base,
    Moved(Box<Location>),
}

/// A path in an idle layer.
pub(crate) struct Location {
    pub(crate) layer: Arc<Path>,
    pub(crate) path: String,
}

/// Takes a staged copy of an entry from an idle layer, if one has it. The arguments are the
/// path of the parent, the name and the entry.
pub(crate) type TakeSpare<'a> =
    &'a mut dyn FnMut(&str, &str, SubtreeEntry<'_>) -> Option<(MovableEntry, Location)>;

/// An idle folder whose entries are moved to the same paths in a new one.
pub(crate) struct Donor {
    pub(crate) root: Arc<StagedDirectory>,
    pub(crate) layer: Arc<Path>,
}

/// What only the plan of a plain folder has.
#[derive(Default)]
struct PlainOptions<'a> {
    donor: Option<&'a Donor>,
    /// The directories that get entries besides their inputs, and so must be new.
    extended: HashSet<&'a str>,
}

/// A planned directory whose subdirectories have no nodes yet.
struct Draft<'a> {
    path: String,
    tree: &'a Arc<Subtree>,
    /// The directory at the same path in the base or the donor.
    old: Option<&'a StagedDirectory>,
    diff: Option<DirectoryDiff<'a>>,
    origins: Vec<Origin>,
    files: Vec<Arc<FileState>>,
    /// `None` for one that has a draft of its own.
    below: Vec<Option<Arc<StagedDirectory>>>,
}

impl Plan {
    /// Plans all of `tree`, or with a `base` what differs from that.
    pub(crate) fn new(
        tree: &Arc<Subtree>,
        base: Option<&StagedDirectory>,
        take_spare: TakeSpare<'_>,
    ) -> Self {
        Self::with_options(tree, base, &PlainOptions::default(), take_spare)
    }

    /// Plans all of `tree`, for a folder in which the command needs `directories`.
    pub(crate) fn plain(
        tree: &Arc<Subtree>,
        donor: Option<&Donor>,
        directories: &[OutputPath],
        take_spare: TakeSpare<'_>,
    ) -> Self {
        let extended = directories.iter().map(OutputPath::as_str).collect();
        Self::with_options(
            tree,
            donor.map(|donor| &*donor.root),
            &PlainOptions { donor, extended },
            take_spare,
        )
    }

    fn with_options(
        tree: &Arc<Subtree>,
        old: Option<&StagedDirectory>,
        options: &PlainOptions<'_>,
        take_spare: TakeSpare<'_>,
    ) -> Self {
        // Trees can be too deep for recursion.
        let mut pending = VecDeque::from([Draft::new(String::new(), tree, old)]);
        let mut drafts = Vec::new();
        while let Some(mut draft) = pending.pop_front() {
            pending.extend(draft.choose_origins(options, take_spare));
            drafts.push(draft);
        }
        // Drafts were queued breadth first, so in reverse order each parent finds its children at
        // the front of `finished`.
        let mut finished = VecDeque::new();
        let mut directories = Vec::new();
        for draft in drafts.into_iter().rev() {
            let planned = draft.finish(options, &mut finished);
            finished.push_back(Arc::clone(&planned.node));
            directories.push(planned);
        }
        directories.reverse();
        Self { directories }
    }

    pub(crate) fn root(&self) -> &Arc<StagedDirectory> {
        &self.directories[0].node
    }
}

impl<'a> Draft<'a> {
    fn new(path: String, tree: &'a Arc<Subtree>, base: Option<&'a StagedDirectory>) -> Self {
        let diff = base.map(|base| DirectoryDiff::between(base, tree));
        Self {
            path,
            tree,
            old: base,
            diff,
            origins: Vec::new(),
            files: Vec::new(),
            below: Vec::new(),
        }
    }

    /// Returns the drafts of the subdirectories that have to be created.
    fn choose_origins(
        &mut self,
        options: &PlainOptions<'_>,
        take_spare: TakeSpare<'_>,
    ) -> Vec<Self> {
        let mut drafts = Vec::new();
        let compared = self.diff.iter().flat_map(|diff| diff.entries.iter().copied());
        let compared = compared.chain(iter::repeat(BaseEntry::Unusable));
        for ((name, entry), mut in_base) in SubtreeEntry::all_of(self.tree).zip(compared) {
            let path = || join(&self.path, name);
            let is_extended = !options.extended.is_empty()
                && matches!(entry, SubtreeEntry::Directory(_))
                && options.extended.contains(&*path());
            if options.donor.is_some() {
                in_base = in_base
                    .for_moving(!is_extended && self.old.is_some_and(StagedDirectory::is_writable));
            }
            let mut origin = match (in_base, options.donor) {
                (BaseEntry::Unusable | BaseEntry::OtherDirectory(_), _) => Origin::Created,
                (_, None) => Origin::Base,
                (_, Some(donor)) => Origin::Moved(Box::new(Location {
                    layer: Arc::clone(&donor.layer),
                    path: path(),
                })),
            };
            let mut spare = None;
            if let BaseEntry::Unusable = in_base
                && !is_extended
                && let Some((part, location)) = take_spare(&self.path, name, entry)
            {
                origin = Origin::Moved(Box::new(location));
                spare = Some(part);
            }
            self.origins.push(origin);
            match (entry, in_base, spare) {
                (_, _, Some(MovableEntry::File(_, state))) => self.files.push(state),
                (_, _, Some(MovableEntry::Directory(node))) => self.below.push(Some(node)),
                (_, BaseEntry::SameFile(state), _) => self.files.push(Arc::clone(state)),
                (_, BaseEntry::SameDirectory(node), _) => self.below.push(Some(Arc::clone(node))),
                (SubtreeEntry::File(_), ..) => self.files.push(Arc::default()),
                (SubtreeEntry::Symlink(_), ..) => {}
                (SubtreeEntry::Directory(tree), ..) => {
                    let base = if let BaseEntry::OtherDirectory(base) = in_base {
                        Some(base)
                    } else {
                        None
                    };
                    drafts.push(Self::new(path(), tree, base));
                    self.below.push(None);
                }
            }
        }
        drafts
    }

    /// `finished` begins with the nodes of its drafted subdirectories, the last one first.
    fn finish(
        mut self,
        options: &PlainOptions<'_>,
        finished: &mut VecDeque<Arc<StagedDirectory>>,
    ) -> PlannedDirectory {
        for drafted in self.below.iter_mut().rev().filter(|node| node.is_none()) {
            *drafted = finished.pop_front();
        }
        let Self { path, tree, diff, origins, files, below, .. } = self;
        // Only a base shows through.
        let diff = diff.filter(|_| options.donor.is_none());
        let from_base = || origins.iter().map(|origin| matches!(origin, Origin::Base)).collect();
        let node = Arc::new(StagedDirectory {
            digest: tree.digest(),
            directory: Arc::clone(tree.directory()),
            size: StagingCost::of_tree(tree.totals()),
            files,
            below: below.into_iter().flatten().collect(),
            from_base: diff.is_some().then(from_base),
            is_complete: AtomicBool::new(false),
            watch: Mutex::default(),
            inode: OnceLock::new(),
            is_changed: options.extended.contains(&*path).into(),
        });
        let DirectoryDiff { whiteouts, names_differ_from_base, .. } = diff.unwrap_or_default();
        PlannedDirectory {
            path,
            tree: Arc::clone(tree),
            node,
            origins,
            whiteouts,
            names_differ_from_base,
        }
    }
}
