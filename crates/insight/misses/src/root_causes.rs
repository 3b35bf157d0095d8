//! Follows changed generated inputs back to the sources, options and variables that changed them. A
//! link action that missed the cache is thus blamed on the edited `a.c`, not on `a.o`.
//!
//! A step is taken only with proof: one version of the generating action wrote the earlier content
//! of the input, and another wrote the later content. Without that proof the generated file itself
//! is the cause. An action that has run again for a changed tool has replaced its earlier result,
//! so its later content suffices.
//!
//! A [`Request`] is one recorded cache hit or miss of an action.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use bbb_action_diff::{ChangeSummary, FileChange, TreeEntry, TreeNode, around_configuration};
use bbb_digest::Digest;
use bbb_rows::{Cause, CauseKind, Change, Outcome};
use futures::FutureExt as _;
use futures::future::BoxFuture;

use crate::Result;
use crate::comparer::{Comparer, VersionDiff};
use crate::earlier::EarlierRequests;
use crate::request::{Interner, Request, Requests};

/// The most causes of one action.
const MAX_CAUSES: usize = 20;
/// The most inputs for which one analysis searches the history, and the longest chain of such
/// searches.
const MAX_SEARCHES: usize = 200;
const MAX_DEPTH: usize = 16;
/// How many rows one such search reads, and how many actions it tries.
const SEARCHED_ROWS: usize = 64;
const TRIED_ACTIONS: usize = 4;

/// The root causes of one action.
#[derive(Clone, Debug, Default)]
pub(crate) struct RootCauses {
    pub(crate) causes: BTreeSet<Cause>,
    /// Whether there may be further ones.
    pub(crate) has_more: bool,
}

impl RootCauses {
    fn add(&mut self, cause: Cause) {
        self.causes.insert(cause);
        if self.causes.len() > MAX_CAUSES {
            self.causes.pop_last();
            self.has_more = true;
        }
    }

    fn merge(&mut self, other: &Self) {
        self.has_more |= other.has_more;
        other.causes.iter().cloned().for_each(|cause| self.add(cause));
    }
}

/// The outputs of a miss, and of the version that it was compared with.
#[derive(Default)]
pub(crate) struct Outputs {
    pub(crate) before: Vec<TreeEntry>,
    pub(crate) after: Vec<TreeEntry>,
}

/// Tracks which action of a build wrote which file. It must see the misses in the order of their
/// start.
pub(crate) struct CauseTracer<'a> {
    comparer: &'a Comparer<'a>,
    earlier: &'a EarlierRequests,
    /// The misses by the content of their output files.
    writers: HashMap<Digest, Vec<&'a Request>>,
    /// The root causes of each change of a file from one content to another; `None` if they are
    /// ambiguous or were not found.
    changed_files: HashMap<(Digest, Digest), Option<RootCauses>>,
    /// For each output of an action that has run because a tool had changed, that tool.
    changed_tools: HashMap<Digest, Cause>,
    /// For each changed output directory, the build that it was compared with, and its root causes.
    changed_directories: HashMap<String, (&'a str, RootCauses)>,
    /// The root causes of each test, by its label.
    tests: HashMap<&'a str, RootCauses>,
    /// The cache hits by the folder of their first output, and by the size of all their outputs.
    hits_by_folder: HashMap<&'a str, Vec<&'a Request>>,
    hits_by_size: HashMap<u64, Vec<&'a Request>>,
    searches: usize,
}

impl<'a> CauseTracer<'a> {
    pub(crate) fn new(
        comparer: &'a Comparer<'a>,
        earlier: &'a EarlierRequests,
        all: &'a Requests,
    ) -> Self {
        let mut hits_by_folder = HashMap::<_, Vec<_>>::new();
        let mut hits_by_size = HashMap::<_, Vec<_>>::new();
        for hit in all.0.iter().filter(|request| request.outcome == Outcome::Hit) {
            hits_by_folder.entry(folder(&hit.output)).or_default().push(hit);
            hits_by_size.entry(hit.output_bytes).or_default().push(hit);
        }
        Self {
            comparer,
            earlier,
            writers: HashMap::new(),
            changed_files: HashMap::new(),
            changed_tools: HashMap::new(),
            changed_directories: HashMap::new(),
            tests: HashMap::new(),
            hits_by_folder,
            hits_by_size,
            searches: 0,
        }
    }

    /// The root causes of `miss`, which the later misses that read its `outputs` inherit.
    pub(crate) async fn trace(
        &mut self,
        miss: &'a Request,
        compared: &VersionDiff<'a>,
        outputs: &Outputs,
    ) -> Result<RootCauses> {
        if miss.is_test_report() {
            // Its log and its arguments differ with each test run, so the action that writes
            // `test.xml` inherits the causes of its test.
            return Ok(self.tests.get(&*miss.target).cloned().unwrap_or_default());
        }
        let root_causes = self.root_causes(compared.earlier, miss, &compared.changes, 0).await?;
        if miss.is_test() {
            self.tests.insert(&miss.target, root_causes.clone());
        }
        let before: HashMap<_, _> = outputs.before.iter().map(|it| (&it.name, &it.node)).collect();
        for TreeEntry { name, node } in &outputs.after {
            match (before.get(name), node) {
                (Some(TreeNode::File { digest: old, .. }), TreeNode::File { digest, .. }) => {
                    self.record_file_change(*old, *digest, &root_causes);
                }
                (Some(&old), TreeNode::Tree { .. } | TreeNode::Directory { .. }) if old != node => {
                    let compared_with = &*compared.earlier.invocation;
                    self.changed_directories
                        .insert(name.clone(), (compared_with, root_causes.clone()));
                }
                _ => {}
            }
            if let TreeNode::File { digest, .. } = node {
                self.writers.entry(*digest).or_default().push(miss);
            }
        }
        Ok(root_causes)
    }

    /// Notes that an action has written `outputs` anew because `tool` had changed.
    pub(crate) fn record_changed_tool(&mut self, tool: &str, outputs: &[TreeEntry]) {
        for content in outputs.iter().filter_map(|output| output.node.digest()) {
            self.changed_tools.insert(content, Cause::new(CauseKind::Tool, Change::Changed, tool));
        }
    }

    /// Two actions can make the same change to their outputs. If their root causes differ, the
    /// change is recorded as ambiguous.
    fn record_file_change(&mut self, before: Digest, after: Digest, root_causes: &RootCauses) {
        if before != after {
            let known = self.changed_files.entry((before, after));
            known
                .and_modify(|known| _ = known.take_if(|known| known.causes != root_causes.causes))
                .or_insert_with(|| Some(root_causes.clone()));
        }
    }

    /// The root causes of the `changes` between two versions of an action. `depth` counts the
    /// nested searches that have led here.
    fn root_causes<'s>(
        &'s mut self,
        before: &'s Request,
        after: &'s Request,
        changes: &'s ChangeSummary,
        depth: usize,
    ) -> BoxFuture<'s, Result<RootCauses>> {
        let root_causes = async move {
            let mut root_causes =
                RootCauses { has_more: changes.inputs.truncated, ..RootCauses::default() };
            for cause in &changes.settings {
                let name =
                    if cause.kind == CauseKind::Command { &*after.target } else { &cause.name };
                root_causes.add(self.cause(cause.kind, cause.change, name));
            }
            for input in &changes.inputs.changes {
                match self.inherited_causes(before, after, input, depth).await? {
                    Some(inherited) => root_causes.merge(&inherited),
                    None => root_causes.add(self.cause_of_input(after, input)),
                }
            }
            Ok(root_causes)
        };
        root_causes.boxed()
    }

    /// The root causes of an input that an action of this build generated. `None` if the input
    /// itself counts as the cause.
    async fn inherited_causes(
        &mut self,
        before: &Request,
        after: &Request,
        input: &FileChange,
        depth: usize,
    ) -> Result<Option<RootCauses>> {
        // A source file is not followed, even if an action has written a copy with the same digest.
        // The path identifies a source only if the build tool keeps its outputs in a folder such as
        // `bazel-out`.
        if is_generated(&after.output) && !is_generated(&input.path) {
            return Ok(None);
        }
        let mut folders = input.path.match_indices('/').map(|(at, _)| &input.path[..at]);
        if let Some((build, root_causes)) =
            folders.find_map(|path| self.changed_directories.get(path))
        {
            // The input lies in a generated directory. That directory's causes apply only if its
            // action was compared with the build of `before`, or with another of the same user and
            // branch.
            return Ok(self
                .earlier
                .share_origin(build, &before.invocation)
                .then(|| root_causes.clone()));
        }
        let (Some(TreeNode::File { digest: old, .. }), Some(TreeNode::File { digest: new, .. })) =
            (&input.before, &input.after)
        else {
            return Ok(None);
        };
        if let Some(known) = self.changed_files.get(&(*old, *new)) {
            return Ok(known.clone());
        }
        if let Some(tool) = self.changed_tools.get(new).filter(|_| old != new) {
            return Ok(Some(RootCauses { causes: [tool.clone()].into(), has_more: false }));
        }
        if old == new || !is_generated(&input.path) || depth >= MAX_DEPTH {
            return Ok(None);
        }
        let root_causes = self.search_history(before, &input.path, (*old, *new), depth).await?;
        self.changed_files.insert((*old, *new), root_causes.clone());
        Ok(root_causes)
    }

    /// Finds the two versions of the action that wrote an input, and returns the root causes of
    /// their difference. This is needed if that action was a cache hit in this build, or has run
    /// again since `reader`, the earlier request that read the input.
    async fn search_history(
        &mut self,
        reader: &Request,
        path: &str,
        (old, new): (Digest, Digest),
        depth: usize,
    ) -> Result<Option<RootCauses>> {
        if self.searches >= MAX_SEARCHES {
            return Ok(Some(RootCauses { has_more: true, ..RootCauses::default() }));
        }
        self.searches += 1;
        let candidates = self.possible_writers(path, new);
        let Some(writer) = self.first_to_write(candidates, new).await? else { return Ok(None) };
        let index = &self.comparer.sources.index;
        // All versions of an action have the same `shape`.
        let mut rows = index.of_shape(writer.shape, Some(reader.ts), SEARCHED_ROWS).await?;
        // Another person's version can have the same output, and differ by that person's edits.
        rows.retain(|row| self.earlier.share_origin(&row.invocation, &reader.invocation));
        let mut names = Interner::default();
        let mut versions: Vec<_> =
            rows.iter().filter_map(|it| Request::of(it, &mut names)).collect();
        versions.dedup_by_key(|version| version.digest);
        let versions = versions.iter().take(TRIED_ACTIONS).collect();
        let Some(version) = self.first_to_write(versions, old).await? else { return Ok(None) };
        let Some(changes) = self.comparer.compare(version, writer).await? else { return Ok(None) };
        Ok(Some(self.root_causes(version, writer, &changes, depth + 1).await?))
    }

    /// Guesses which actions wrote the file. The row of a cache hit has only its first output and
    /// the total output size, so hits are matched by folder and by size.
    fn possible_writers(&self, path: &str, content: Digest) -> Vec<&'a Request> {
        let mut neighbours = self.hits_by_folder.get(folder(path)).cloned().unwrap_or_default();
        neighbours.sort_by_cached_key(|hit| {
            Reverse(hit.output.bytes().zip(path.bytes()).take_while(|(a, b)| a == b).count())
        });
        let lists = [
            self.writers.get(&content),
            Some(&neighbours),
            self.hits_by_size.get(&content.size_bytes()),
        ];
        lists
            .into_iter()
            .flatten()
            .flat_map(|list| list.iter().take(TRIED_ACTIONS))
            .copied()
            .collect()
    }

    /// The first of `requests` that has an output with the digest `content`.
    async fn first_to_write<'r>(
        &self,
        requests: Vec<&'r Request>,
        content: Digest,
    ) -> Result<Option<&'r Request>> {
        for request in requests {
            let outputs = self.comparer.outputs(request).await?;
            if outputs.iter().any(|output| output.node.digest() == Some(content)) {
                return Ok(Some(request));
            }
        }
        Ok(None)
    }

    fn cause_of_input(&self, reader: &Request, input: &FileChange) -> Cause {
        let change = Change::between(input.before.as_ref(), input.after.as_ref());
        let path = &*input.path;
        // The input roots differ, but no path below them can be named.
        if path == "." {
            self.cause(CauseKind::Inputs, Change::Changed, "")
        } else if let Some(path) = runfile(path) {
            self.cause(CauseKind::File, change, path)
        } else if !is_generated(path) {
            self.cause(CauseKind::File, change, path)
        } else if path.ends_with(".params") {
            // Bazel writes long command lines to such files.
            self.cause(CauseKind::Command, Change::Changed, &reader.target)
        } else {
            self.cause(CauseKind::Generated, change, path)
        }
    }

    fn cause(&self, kind: CauseKind, change: Change, name: &str) -> Cause {
        let masked = self.comparer.sources.redaction.text(name);
        Cause::new(kind, change, masked.as_deref().unwrap_or(name))
    }
}

fn folder(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
}

fn is_generated(path: &str) -> bool {
    path.starts_with("bazel-out/") || around_configuration(path).is_some()
}

/// The path in the workspace of a file among the runfiles of a Bazel test or tool.
fn runfile(path: &str) -> Option<&str> {
    path.split_once(".runfiles/_main/").map(|(_, path)| path)
}
