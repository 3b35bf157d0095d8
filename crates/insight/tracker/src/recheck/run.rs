//! The parts of a result that a recheck compares.

use bbb_action_diff::TreeEntry;
use bbb_digest::Digest;
use bbb_reapi::RequestMetadata;
use bbb_rows::ActionRow;
use bbb_scheduler::LayerUse;
use bbb_store::ActionResult;

use crate::result::{self, is_test, worker_text};

/// What one run of an action gave.
#[derive(Clone)]
pub(super) struct Run {
    pub(super) worker: String,
    pub(super) has_passed: bool,
    pub(super) outputs: Vec<TreeEntry>,
}

impl Run {
    pub(super) fn of(action: Digest, metadata: &RequestMetadata, result: &ActionResult) -> Self {
        let mut row = ActionRow::default();
        let mut outputs = result::fill(&mut row, action.function(), result);
        let has_passed = result.exit_code == 0;
        if !has_passed || is_test(&metadata.mnemonic) {
            outputs.clear();
        }
        Self { worker: row.worker, has_passed, outputs }
    }

    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        self.has_passed == other.has_passed && self.outputs == other.outputs
    }
}

pub(super) fn text_of(result: &ActionResult, name: &str) -> Option<String> {
    worker_text(&result.execution_metadata.as_ref()?.auxiliary_metadata, name)
}

/// Workers of earlier releases give a check to a persistent worker too, and not all workers have an
/// input layer. Such a run proves nothing.
pub(super) fn ran_as_asked(result: &ActionResult, layer_use: LayerUse) -> bool {
    let has_used = |name| text_of(result, name).is_some_and(|text| text.starts_with("used"));
    !has_used("persistent_worker") && has_used("input_layer") == (layer_use == LayerUse::Always)
}
