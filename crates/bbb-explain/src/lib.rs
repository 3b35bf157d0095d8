//! Reads an action from the CAS, compares two actions, and explains a cache miss.
//!
//! The results are plain data for pages, JSON and terminals. Secret values are masked in all of them, and each
//! comparison reads a bounded amount. The crate does not know where earlier actions are recorded.

mod action;
mod action_diff;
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
mod why;

pub use action::{ActionView, Variable, load_action};
pub use action_diff::{ActionDiff, ValueChange, diff_actions};
pub use load::{Error, action_digest, parse_digest, read_action, read_command, read_directory};
pub use mask::MASK;
pub use outputs::{conflict_files, diff_outputs, outputs};
pub use terminal::Printable;
pub use text_diff::{DiffLine, LineKind, TextDiff, diff_blobs, diff_text};
pub use tree::{TreeEntry, TreeNode, entries, list_directory};
pub use tree_diff::{FileChange, TreeDiff, diff_trees};
pub use why::{Explanation, explain, explain_against};
