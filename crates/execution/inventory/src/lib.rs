//! Keeps the promise that a cache hit is a result which a worker of its pool would give today
//! (`docs/concepts/keys.md`, ADR 156).
//!
//! A *tool* is a file of the host that an action has opened, or a setting of the worker. A
//! *toolset* has all tools that one worker has used since one of them last changed. Each result
//! carries a [`Stamp`], which names its toolset.
//!
//! - On each worker, a [`ToolRecorder`] collects the toolset and reports it to the leader.
//! - On the leader, the [`Keeper`] adds each report to the *inventory*, has the pool's other
//!   workers check the same tools, and stores the inventory.
//! - On each node, a [`Follower`] reads the stored inventory, and judges stamps from memory.
//!
//! The crate knows neither actions nor results, and nothing of how messages travel.

mod follower;
mod inventory;
mod keeper;
mod messages;
mod recorder;
mod reporter;
mod stored;
#[cfg(test)]
mod tests;
mod verdicts;
mod versions;

pub use follower::Follower;
pub use keeper::Keeper;
pub use messages::{Answer, Leader, Report, Stamp, Tool, ToolList};
pub use recorder::{ToolRecorder, ToolUse, Viewer};
pub use reporter::{CHECK_EVERY, Reporter};
pub use verdicts::{Verdict, Verdicts};
pub use versions::{ARCHITECTURE, DEFAULT_IMAGE, SANDBOX_FLAGS, Versions};

/// The folder of the inventory, in the bucket or in `--cache_dir`.
pub const FOLDER: &str = "tools/v1";
