//! Finds the actions that an action has waited for, so that the scheduler learns the paths through a build.
//!
//! Clients send no graph. But an action is submitted soon after the last one that it depends on has ended, and has an
//! output of that one among its inputs. Only this node's operations are seen.

use std::{
    collections::VecDeque,
    convert::Infallible,
    fmt,
    sync::{Arc, Mutex},
};

use bbb_reapi::Command;
use bbb_scheduler::{Kind, Submission};
use bbb_store::Subtree;
use bbb_sync::lock;
use quick_cache::sync::Cache;

const MAX_BUILDS: usize = 256;
/// How many of the latest actions of a build are remembered, and how many outputs of each.
const MAX_ACTIONS: usize = 32;
const MAX_PATHS: usize = 4;
const MAX_PATH_BYTES: usize = 512;

type Latest = Arc<Mutex<VecDeque<(Kind, Vec<String>)>>>;

/// The outputs of the actions that have ended last, by invocation.
pub(super) struct RecentOutputs(Cache<Arc<str>, Latest>);

/// The outputs of an action that has not ended yet.
pub(super) struct ExpectedOutputs {
    latest: Latest,
    kind: Kind,
    paths: Vec<String>,
}

impl RecentOutputs {
    pub(super) fn new() -> Self {
        Self(Cache::new(MAX_BUILDS))
    }

    /// Fills in [`Submission::after`]. Returns what to note when the action ends.
    pub(super) fn link(
        &self,
        submission: &mut Submission,
        command: &Command,
        inputs: &Subtree,
    ) -> Option<ExpectedOutputs> {
        let kind = Kind::of_action(&submission.key.instance, &submission.description)?;
        if submission.invocation.is_empty() {
            return None;
        }
        let Ok(latest) = self
            .0
            .get_or_insert_with(&submission.invocation, || Ok::<_, Infallible>(Latest::default()));
        let is_read =
            |(_, paths): &&(Kind, Vec<String>)| paths.iter().any(|path| has(inputs, path));
        submission.after = lock(&latest).iter().filter(is_read).map(|(kind, _)| *kind).collect();
        let paths = command
            .outputs
            .iter()
            .map(|output| &*output.declared)
            .filter(|path| path.len() <= MAX_PATH_BYTES);
        Some(ExpectedOutputs {
            latest,
            kind,
            paths: paths.take(MAX_PATHS).map(str::to_owned).collect(),
        })
    }
}

impl ExpectedOutputs {
    pub(super) fn ended(self) {
        let mut latest = lock(&self.latest);
        latest.truncate(MAX_ACTIONS - 1);
        latest.push_front((self.kind, self.paths));
    }
}

impl fmt::Debug for RecentOutputs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecentOutputs").finish_non_exhaustive()
    }
}

/// Whether the tree has a file or a folder at `path`. REAPI asks for sorted files.
fn has(tree: &Subtree, path: &str) -> bool {
    match path.split_once('/') {
        Some((folder, rest)) => tree.child(folder).is_some_and(|child| has(child, rest)),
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
