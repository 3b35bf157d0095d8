//! Turns an input tree into an exec root that behaves like a private copy of it.
//!
//! The exec root is a `plain` folder, whose entries the `pool` *lends* to one action after another
//! and checks for changes in between. Or it is an overlay of these layers, from the top down:
//!
//! | layer | holds | belongs to |
//! |---|---|---|
//! | upper | the parents of outputs, and all that the command writes | the action |
//! | delta | the entries in which the tree differs from the base | the action, then the `pool` |
//! | base | a whole tree | all actions with similar trees |
//! | order | the entry names of merged directories, to fix their listing order | the action |
//!
//! Layers own their files, and nothing that an action can see changes while it runs. Once a layer
//! is idle, new layers take its directories and large files by renaming them.
//!
//! Both ways have the same steps: `plan` decides where each entry comes from, `layout` creates the
//! entries, and `fill` writes the content of the files. Lazy inputs defer a part of `fill` until
//! the command reads them.
//!
//! This crate knows nothing of tasks, commands or results.

mod changes;
mod diff;
mod error;
mod fetch;
mod fill;
mod input_tree;
mod inputs;
mod layout;
mod method;
mod node;
mod os;
mod overlay;
mod plain;
mod plan;
mod pool;
mod request;
mod size;
mod staging;
#[cfg(test)]
mod test_trees;
#[cfg(test)]
mod tests;
mod times;
mod tools;
mod tree_writer;

pub use error::Error;
pub use fetch::BlobSources;
pub use input_tree::InputTree;
pub use inputs::{ActionSpace, InputDirectory, InputFile, StagedInputs};
pub use method::{StagingChoice, StagingMethod};
pub use os::{NOATIME, open_beneath};
pub use overlay::OverlayFolders;
pub use pool::LayerBudget;
pub use request::{Pooling, Sharing, StagingRequest};
pub use staging::Staging;
pub use times::InputTimes;
pub use tree_writer::{DIRECTORY_MODE, mode};
