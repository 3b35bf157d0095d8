//! Finds wrong results by executing a sample of actions again, as plain commands, and comparing the
//! outputs (`--recheck_every`). The sample is drawn from cache hits, reused results and the results
//! of persistent workers.
//!
//! A recheck replaces no cached result, and skips actions that use the network, a device or a
//! counted resource.
//!
//! `queue` samples the results, `rerun` executes their actions, `verdict` blames a difference on
//! the writer, a worker, a shortcut or nondeterminism, and `rows` records it.

mod candidate;
mod queue;
mod rerun;
mod reuse;
mod rows;
#[cfg(test)]
mod tests;
mod verdict;
mod warm;

pub use queue::Rechecks;
pub use rerun::Rerun;
pub use warm::WarmResult;
