//! Reduces an `ActionResult` to the parts on which two executions of an action must agree. The
//! column `reuse` and `bbb-rechecks` compare results by this one rule.

use bbb_action_diff::TreeEntry;
use bbb_digest::Digest;
use bbb_rows::ActionRow;
use bbb_store::ActionResult;

use crate::result::{self, is_test};

/// The comparable parts of a result, and where it was produced.
#[derive(Clone, Debug)]
pub struct ResultSummary {
    /// The worker's name, which is not compared.
    pub worker: String,
    /// Whether that worker has a `--sandbox_cache`, which is not compared either.
    pub had_sandbox_cache: bool,
    /// See [`bbb_scheduler::Submission::has_distinct_times`]. Two executions that differ in this
    /// need not agree.
    pub had_distinct_times: bool,
    /// Whether the exit code is 0.
    pub has_passed: bool,
    /// The outputs, sorted by path. Empty for failures and tests, whose outputs may differ each
    /// time.
    pub outputs: Vec<TreeEntry>,
}

impl ResultSummary {
    /// Summarises a result of `action`.
    pub fn of(action: Digest, mnemonic: &str, result: &ActionResult) -> Self {
        let mut row = ActionRow::default();
        let mut outputs = result::fill(&mut row, action.function(), result);
        let has_passed = result.exit_code == 0;
        if !has_passed || is_test(mnemonic) {
            outputs.clear();
        }
        let has_text = |name| result::text_of(Some(result), name).is_some();
        Self {
            worker: row.worker,
            had_sandbox_cache: has_text("sandbox_cache"),
            had_distinct_times: has_text("input_times"),
            has_passed,
            outputs,
        }
    }

    /// Whether both have failed, or both have passed with the same outputs.
    pub fn agrees_with(&self, other: &Self) -> bool {
        self.has_passed == other.has_passed && self.outputs == other.outputs
    }
}
