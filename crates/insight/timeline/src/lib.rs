//! Analyses one build for the pages of `bbb-web`: its summary, its actions, its timeline with the
//! critical path, and where its time went.
//!
//! The inputs are the rows that the cluster recorded, one for each request for an action, and
//! Bazel's profile. [`ActionConverter`] turns rows into an [`ActionSet`], and [`Timeline::new`]
//! computes the rest from that set. This crate does no I/O and knows nothing of HTTP or HTML.

mod action_name;
mod action_set;
mod clocks;
mod critical_path;
#[cfg(test)]
mod fixtures;
mod span_match;
mod step;
mod summary;
mod time_spent;
mod timeline;
mod totals;

pub use action_name::action_name;
pub use action_set::{Action, ActionConverter, ActionSet, Progress};
pub use critical_path::CriticalPath;
pub use step::TimelineStep;
pub use summary::BuildSummary;
pub use time_spent::{Delay, TimeCause, TimeSpent};
pub use timeline::{LegendEntry, Timeline};
pub use totals::{ExecutionTotals, WorkerTotals};
