//! What the pages derive from the rows and the profile of one build: its summary, its actions, and its timeline with the
//! critical path. Nothing here knows requests or pages.

mod action_set;
mod critical_path;
mod summary;
mod timeline;

pub use action_set::{Action, ActionSet, Converter};
pub use summary::Summary;
pub use timeline::{Step, Timeline, Usage, WorkerUsage};
