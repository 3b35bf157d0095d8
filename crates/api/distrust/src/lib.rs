//! Decides which cached action results are no longer served, so that a cluster recovers from bad
//! results without deleting its cache (`docs/how-to/remove-bad-results.md`).
//!
//! The action cache layer [`bbb_store::Trusted`] consults [`Distrust`] on every hit. A result
//! becomes a cache miss if it
//!
//! - was written before the cutoff time for all results, or before the cutoff of its writer;
//! - came from a persistent worker or from reuse, and [`ShortcutBans`] bans that shortcut;
//! - came from reuse, and this node does not have `--reuse=on`;
//! - was made with tools that its pool no longer has, or in an image whose tag has moved;
//! - was executed at another path than the [`CacheExecRoot`]; or
//! - is the tombstone of a removed result.
//!
//! Operators see a shortcut ban as a *cold tool* or as *wrong reuse*.
//!
//! This state is in the bucket, or in `--cache_dir` on a node without one. The HTTP routes that
//! change it are in the binary's crate.

mod cutoff_store;
pub mod cutoff_time;
mod distrust;
mod exec_root;
mod moved_tags;
mod refresh;
mod shortcut_bans;
mod stored_setting;
#[cfg(test)]
mod tests;

pub use cutoff_store::CutoffStore;
pub use distrust::{Distrust, WorkerSetup, describe_writer};
pub use exec_root::{CacheExecRoot, EXEC_ROOT_SETTING, EXEC_ROOT_SETTING_NAME, ExecRootChoice};
pub use moved_tags::MovedTags;
pub use shortcut_bans::{Shortcut, ShortcutBans};
pub use stored_setting::StoredSetting;
