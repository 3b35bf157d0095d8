//! What the pages derive from the rows and the profile of one build: its summary, its actions, its timeline with the
//! critical path, and where its time went. Nothing here knows requests or pages.

mod action_name;
mod action_set;
mod critical_path;
#[cfg(test)]
mod rig;
mod summary;
mod time_spent;
mod timeline;

pub use action_name::action_name;
pub use action_set::{Action, ActionSet, Converter, Progress};
pub use summary::Summary;
pub use time_spent::{Cause, Delay, TimeSpent};
pub use timeline::{Colour, Step, Timeline, Usage, WorkerUsage};
