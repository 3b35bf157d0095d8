//! A bounded in-memory cache of the actions that this node has recently served or executed.
//! `action_rows.rs` uses it to guess the reason of a cache miss, and to detect nondeterminism: two
//! successful executions of one action with different outputs. It is empty after a restart.

use std::collections::BTreeMap;

use std::sync::Arc;

use bbb_action_diff::{TreeEntry, TreeNode};
use bbb_digest::Digest;
use bbb_rows::{ActionRow, ConflictRow, MissReason, Outcome};
use bbb_scheduler::ActionKey;
use quick_cache::{Weighter, unsync::Cache};

use crate::comparison::ActionFieldHashes;
use crate::request::{bounded, digest_text};
use crate::result::is_test;
use crate::shape::hash;

/// About the memory of a cache entry without its outputs.
const ENTRY_BYTES: usize = 200;
/// The most paths that a conflict names.
const MAX_CONFLICT_PATHS: usize = 20;

pub(crate) struct ActionHistory {
    /// By action.
    results: Cache<u64, KnownResult, ResultWeight>,
    /// The latest version of each action, under two keys: its [shape](crate::shape) (target,
    /// mnemonic and output paths), and a hash of shape and first output, whose path includes the
    /// configuration.
    latest: Cache<u64, PreviousAction>,
    /// By action and invocation: whether a result had been seen when the lookup failed.
    failed_lookups: Cache<u64, bool>,
    /// Actions whose result lacked an output at the last lookup.
    incomplete: Cache<u64, ()>,
    /// Actions whose result was made with a tool that had changed at the last lookup.
    changed_tools: Cache<u64, Arc<str>>,
}

/// The last action of a shape.
#[derive(Clone, Copy, Debug)]
struct PreviousAction {
    action: Digest,
    hashes: Option<ActionFieldHashes>,
}

/// Why an action runs. The reason is `Unknown` if the action and `previous` must be read to find
/// it.
#[derive(Clone, Debug)]
pub(crate) struct MissCause {
    pub(crate) reason: MissReason,
    pub(crate) previous: Option<Digest>,
    pub(crate) changed_tool: Option<Arc<str>>,
}

impl From<MissReason> for MissCause {
    fn from(reason: MissReason) -> Self {
        Self { reason, previous: None, changed_tool: None }
    }
}

struct KnownResult {
    failed: bool,
    worker: String,
    outputs_hash: u64,
    outputs: Box<[TreeEntry]>,
}

#[derive(Clone)]
struct ResultWeight;

impl Weighter<u64, KnownResult> for ResultWeight {
    fn weight(&self, _: &u64, result: &KnownResult) -> u64 {
        let output_bytes = |output: &TreeEntry| match &output.node {
            TreeNode::Symlink { target } => {
                size_of::<TreeEntry>() + output.name.len() + target.len()
            }
            _ => size_of::<TreeEntry>() + output.name.len(),
        };
        (ENTRY_BYTES + result.worker.len() + result.outputs.iter().map(output_bytes).sum::<usize>())
            as u64
    }
}

impl ActionHistory {
    pub(crate) fn new(memory_bytes: usize) -> Self {
        let entries = memory_bytes / ENTRY_BYTES;
        Self {
            results: Cache::with_weighter(memory_bytes as u64 / 2, ResultWeight),
            latest: Cache::new(entries * 3 / 8),
            failed_lookups: Cache::new(entries / 8),
            incomplete: Cache::new(entries / 8),
            changed_tools: Cache::new(entries / 8),
        }
    }

    pub(crate) fn lookup_failed(&mut self, key: &ActionKey, invocation: &str) {
        let id = hash(key);
        self.failed_lookups.insert(hash((id, invocation)), self.results.get(&id).is_some());
    }

    pub(crate) fn knows(&self, key: &ActionKey) -> bool {
        self.results.contains_key(&hash(key))
    }

    pub(crate) fn found_incomplete(&mut self, key: &ActionKey) {
        self.incomplete.insert(hash(key), ());
    }

    pub(crate) fn found_changed_tool(&mut self, key: &ActionKey, tool: Arc<str>) {
        // Other tools may give other outputs, which is no conflict.
        self.results.remove(&hash(key));
        self.changed_tools.insert(hash(key), tool);
    }

    /// Why the action of `row` runs. `looked_up` says whether this very request found no result.
    pub(crate) fn cause(
        &mut self,
        key: &ActionKey,
        row: &ActionRow,
        hashes: Option<ActionFieldHashes>,
        looked_up: bool,
    ) -> MissCause {
        let id = hash(key);
        let lookup = self.failed_lookups.remove(&hash((id, &row.invocation)));
        // `None` if no failed lookup is known. Otherwise, whether a known result is older than that
        // lookup.
        let was_known = if looked_up { Some(true) } else { lookup.map(|(_, was_known)| was_known) };
        if let Some((_, tool)) = self.changed_tools.remove(&id) {
            return MissCause { changed_tool: Some(tool), ..MissReason::Tools.into() };
        }
        if self.incomplete.remove(&id).is_some() {
            return MissReason::Incomplete.into();
        }
        match (self.results.get(&id), was_known) {
            (Some(result), _) if result.failed => MissReason::FailedBefore.into(),
            // A result that was known when the lookup failed has been lost. One that came later was
            // still being made.
            (Some(_), Some(true)) => MissReason::Evicted.into(),
            (Some(_), Some(false)) => MissReason::Concurrent.into(),
            (Some(_), None) => MissReason::Skipped.into(),
            (None, _) => {
                self.change(key.action, row.shape, &row.output, hashes).unwrap_or_else(|| {
                    let skipped = was_known.is_none() && row.outcome == Outcome::Executed;
                    if skipped { MissReason::Skipped.into() } else { MissReason::New.into() }
                })
            }
        }
    }

    /// How an action differs from the last one of its shape. `None` if there is none, or that is
    /// the same action.
    pub(crate) fn change(
        &self,
        action: Digest,
        shape: u64,
        output: &str,
        hashes: Option<ActionFieldHashes>,
    ) -> Option<MissCause> {
        let (reason, previous) = match self.latest.get(&hash((shape, output))) {
            Some(previous) => {
                let both = hashes.zip(previous.hashes);
                (
                    both.map_or(MissReason::Unknown, |(now, before)| now.change_from(before)),
                    previous,
                )
            }
            // The shape is known only with another first output, and so from another configuration.
            None => (MissReason::Config, self.latest.get(&shape)?),
        };
        (previous.action != action)
            .then_some(MissCause { previous: Some(previous.action), ..reason.into() })
    }

    /// Stores the result of a hit or an execution. Returns a conflict if an execution gave other
    /// outputs than the known result.
    pub(crate) fn remember(
        &mut self,
        key: &ActionKey,
        row: &ActionRow,
        hashes: Option<ActionFieldHashes>,
        outputs: Vec<TreeEntry>,
    ) -> Option<ConflictRow> {
        let exact = hash((row.shape, &row.output));
        if row.shape != 0
            && self.latest.get(&exact).is_none_or(|latest| latest.action != key.action)
        {
            for shape in [row.shape, exact] {
                self.latest.insert(shape, PreviousAction { action: key.action, hashes });
            }
        }
        let id = hash(key);
        let first = self.results.get(&id).filter(|first| !first.failed);
        if first.is_some() && row.outcome == Outcome::Hit {
            return None;
        }
        // The outputs of failures and tests may differ each time, so they are never a conflict.
        let must_match = !row.failed() && !is_test(&row.mnemonic);
        let first = first.filter(|first| must_match && first.outputs_hash != row.outputs_hash);
        let conflict =
            first.map(|first| conflict_row(row, (&first.worker, &first.outputs), &outputs));
        let result = KnownResult {
            failed: row.failed(),
            worker: row.worker.clone(),
            outputs_hash: row.outputs_hash,
            outputs: outputs.into(),
        };
        self.results.insert(id, result);
        conflict
    }
}

/// Lists the outputs that differ between two executions of one action. `row` describes the second
/// execution.
pub fn conflict_row(
    row: &ActionRow,
    (first_worker, first): (&str, &[TreeEntry]),
    second: &[TreeEntry],
) -> ConflictRow {
    let mut differing = BTreeMap::<&str, [Option<&TreeNode>; 2]>::new();
    for (side, outputs) in [first, second].into_iter().enumerate() {
        for output in outputs {
            differing.entry(&output.name).or_default()[side] = Some(&output.node);
        }
    }
    differing.retain(|_, [first, second]| first != second);
    let named = || differing.iter().take(MAX_CONFLICT_PATHS);
    let paths = named().map(|(path, nodes)| {
        let is_tree = nodes.iter().flatten().all(|node| matches!(node, TreeNode::Tree { .. }));
        bounded(path).replace('\n', " ") + if is_tree { "/" } else { "" }
    });
    let digests = |side: usize| {
        let digests = named().map(|(_, nodes)| nodes[side].and_then(TreeNode::digest));
        digests
            .map(|digest| digest.map(digest_text).unwrap_or_default())
            .collect::<Vec<_>>()
            .join("\n")
    };
    ConflictRow {
        ts: row.ts,
        instance: row.instance.clone(),
        invocation: row.invocation.clone(),
        target: row.target.clone(),
        mnemonic: row.mnemonic.clone(),
        digest_function: row.digest_function.clone(),
        action: row.action.clone(),
        first_worker: first_worker.to_owned(),
        second_worker: row.worker.clone(),
        differing: differing.len() as u64,
        paths: paths.collect::<Vec<_>>().join("\n"),
        first_digests: digests(0),
        second_digests: digests(1),
        ..ConflictRow::default()
    }
}
