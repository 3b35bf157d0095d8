//! Infers dependencies between the actions of a build, so that the scheduler can learn its critical
//! path.
//!
//! Clients send no action graph. But an action is submitted soon after its last dependency has
//! finished, and has an output of that dependency among its inputs. Only this node's operations are
//! seen.

use std::{
    collections::VecDeque,
    convert::Infallible,
    sync::{Arc, Mutex},
};

use bbb_reapi::Command;
use bbb_scheduler::{ActionKind, Submission};
use bbb_store::Subtree;
use bbb_sync::lock;
use quick_cache::sync::Cache;

const MAX_BUILDS: usize = 256;
/// How many of the latest actions of a build are remembered, and how many outputs of each.
const MAX_ACTIONS: usize = 32;
const MAX_PATHS: usize = 4;
const MAX_PATH_BYTES: usize = 512;

/// The recently finished actions of one build, newest first.
type RecentActions = Arc<Mutex<VecDeque<FinishedAction>>>;

struct FinishedAction {
    kind: ActionKind,
    output_paths: Vec<String>,
}

/// The outputs of the actions that have ended last, by invocation.
pub(super) struct RecentOutputs(Cache<Arc<str>, RecentActions>);

/// The outputs of an action that has not ended yet.
pub(super) struct ExpectedOutputs {
    recent: RecentActions,
    kind: ActionKind,
    paths: Vec<String>,
}

impl RecentOutputs {
    pub(super) fn new() -> Self {
        Self(Cache::new(MAX_BUILDS))
    }

    /// Fills in [`Submission::predecessors`]. Returns the outputs to record when the action
    /// finishes. `None` if the action has no invocation id, or no [`ActionKind`] that identifies it
    /// across builds.
    pub(super) fn infer_dependencies(
        &self,
        submission: &mut Submission,
        command: &Command,
        inputs: &Subtree,
    ) -> Option<ExpectedOutputs> {
        let kind = ActionKind::of_action(&submission.key.instance, &submission.description)?;
        if submission.invocation.is_empty() {
            return None;
        }
        let Ok(recent) = self.0.get_or_insert_with(&submission.invocation, || {
            Ok::<_, Infallible>(RecentActions::default())
        });
        let is_dependency = |action: &&FinishedAction| {
            action.output_paths.iter().any(|path| contains_path(inputs, path))
        };
        submission.predecessors =
            lock(&recent).iter().filter(is_dependency).map(|action| action.kind).collect();
        let paths = command
            .outputs
            .iter()
            .map(|output| &*output.declared)
            .filter(|path| path.len() <= MAX_PATH_BYTES);
        Some(ExpectedOutputs {
            recent,
            kind,
            paths: paths.take(MAX_PATHS).map(str::to_owned).collect(),
        })
    }
}

impl ExpectedOutputs {
    pub(super) fn record_finished(self) {
        let mut recent = lock(&self.recent);
        recent.truncate(MAX_ACTIONS - 1);
        recent.push_front(FinishedAction { kind: self.kind, output_paths: self.paths });
    }
}

/// Whether the tree has a file or a folder at `path`. The binary search relies on REAPI's rule that
/// files are sorted.
fn contains_path(tree: &Subtree, path: &str) -> bool {
    match path.split_once('/') {
        Some((folder, rest)) => tree.child(folder).is_some_and(|child| contains_path(child, rest)),
        None => {
            tree.child(path).is_some()
                || tree
                    .directory()
                    .files
                    .binary_search_by(|file| file.name.as_str().cmp(path))
                    .is_ok()
        }
    }
}
