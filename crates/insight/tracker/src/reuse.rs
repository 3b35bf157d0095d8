//! With `--reuse`, an action can get the result of an earlier action whose command read none of the
//! inputs that differ. This file describes such a result, for the action's row and for the message
//! to the client.

use std::sync::Arc;

use bbb_action_diff::{FileChange, TreeNode};
use bbb_digest::{Digest, Function};
use bbb_rows::{ActionRow, Reuse};
use bbb_store::ActionResult;

use crate::request::{bounded, digest_text};

/// How many changed inputs are named.
const MAX_CHANGES: usize = 20;

/// The result of an earlier execution whose read set is unchanged in the requested action.
#[derive(Clone, Debug)]
pub struct ReusableResult {
    /// The action that ran.
    pub original: Digest,
    /// Its result, whose provenance says that it is reused.
    pub result: Arc<ActionResult>,
    /// Where the inputs of both actions differ, as far as they are known.
    pub changes: Vec<FileChange>,
}

impl ReusableResult {
    /// The message for the client that gets the result.
    pub fn message(&self) -> String {
        let mut row = ActionRow::default();
        self.fill(&mut row, Reuse::Served);
        row.reuse_sentence().unwrap_or_default()
    }

    pub(crate) fn fill(&self, row: &mut ActionRow, reuse: Reuse) {
        let lines = |line: fn(&FileChange) -> String| {
            self.changes.iter().take(MAX_CHANGES).map(line).collect::<Vec<_>>().join("\n")
        };
        row.reuse = reuse;
        row.reused_from = digest_text(self.original);
        row.unread_changes = lines(|change| bounded(&change.path.replace('\n', "\\n")));
        row.unread_versions = lines(version);
    }
}

/// A short hash of the input's new content, which distinguishes a new edit from one that an earlier
/// action had already.
fn version(change: &FileChange) -> String {
    let digest = match &change.after {
        Some(TreeNode::Symlink { target }) => Some(Digest::of(Function::Sha256, target.as_bytes())),
        node => node.as_ref().and_then(TreeNode::digest),
    };
    digest.map_or_else(|| "removed".into(), |digest| digest.hex().as_str()[..8].into())
}
