//! Compares two given actions in the CAS: arguments, variables, properties and input files, down to
//! the changed lines. It also reads one action for display. `bbb-misses` chooses which actions to
//! compare.
//!
//! The results are plain data for pages, JSON and terminals. Secret values are masked in all of
//! them, and each comparison reads a bounded amount. The crate does not know where earlier actions
//! are recorded.

mod action;
mod action_diff;
mod changes;
mod configuration;
mod execution_log;
mod explanation;
mod json;
mod load;
mod mask;
mod outputs;
mod terminal;
#[cfg(test)]
mod tests;
mod text_diff;
mod tree;
mod tree_diff;
mod whitespace;

pub use action::{ActionView, Variable, load_action};
pub use action_diff::{ActionDiff, ValueChange, diff_actions};
pub use changes::{ChangeSummary, compare_actions};
pub use configuration::{around_configuration, buck2_target};
pub use execution_log::ExecutionLog;
pub use explanation::{EarlierBuild, Explanation, explain_against};
pub use load::{
    Error, action_digest, if_readable, parse_digest, read_action, read_command, read_directory,
};
pub use mask::MASK;
pub use outputs::{conflict_files, outputs};
pub use terminal::Printable;
pub use text_diff::{DiffLine, LineKind, TextDiff, diff_text};
pub use tree::{TreeEntry, TreeNode, entries, list_directory};
pub use tree_diff::{
    ChangeFilter, FileChange, TreeDiff, changed_paths, changed_paths_among, diff_trees,
};
pub use whitespace::trailing_whitespace;
