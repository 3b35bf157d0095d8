//! [`StagingRequest`]: what one action needs of staging.

use std::sync::Arc;

use bbb_reads::{ReadSet, SubtreeEntry};
use bbb_reapi::OutputPath;

use crate::{fetch::BlobSources, input_tree::InputTree, inputs::ActionSpace, times::InputTimes};

/// A request to stage one action's inputs.
#[derive(Clone)]
pub struct StagingRequest {
    /// The inputs.
    pub tree: InputTree,
    /// The directories that must exist; see [`InputTree::directories_to_make`].
    pub directories: Vec<OutputPath>,
    /// The declared outputs.
    pub outputs: Vec<OutputPath>,
    /// What the inputs may have in common with those of other actions.
    pub sharing: Sharing,
    /// Their times.
    pub times: InputTimes,
    /// For lazy inputs in an overlay: selects the files to write before the command starts.
    pub prefetch: Option<ReadSet>,
    /// Where the content comes from.
    pub sources: BlobSources,
    /// The action's folder.
    pub space: Arc<dyn ActionSpace>,
}

/// What an action's inputs may have in common with those of other actions.
#[derive(Clone, Debug)]
pub enum Sharing {
    /// They are new copies in a plain folder.
    Nothing,
    /// They are in a plain folder, whose files other actions may have before and afterwards.
    InTurn(Pooling),
    /// Other actions have them at the same time, through an overlay or else hard links.
    AtOnce,
}

/// How an action takes part in the pool of plain folders.
#[derive(Clone, Debug)]
pub struct Pooling {
    /// Files pass only between the actions of one instance and group.
    pub group: String,
    /// A folder that is copied as fast as this many small files is not pooled.
    pub copied_files: u64,
    /// The largest entries of the root go into an overlay below the folder, until the rest takes at
    /// most this much disk.
    pub max_bytes: u64,
}

impl StagingRequest {
    /// Divides the request between the two parts of [`InputTree::split`].
    pub(crate) fn split(self, small: InputTree, large: InputTree) -> (Self, Self) {
        let is_small = |path: &OutputPath| {
            path.segments().next().is_none_or(|top| SubtreeEntry::named(&large, top).is_none())
        };
        let (of_small, of_large) = self.directories.iter().cloned().partition(is_small);
        (
            Self { tree: small, directories: of_small, ..self.clone() },
            Self { tree: large, directories: of_large, ..self },
        )
    }
}
