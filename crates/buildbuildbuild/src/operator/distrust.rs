//! The HTTP routes with which the subcommand `distrust` turns bad action results into cache misses
//! (`docs/how-to/remove-bad-results.md`). `bbb-distrust` applies the cutoffs that they set.

mod cutoff;
mod writer;

pub(crate) use cutoff::routes as cutoff_routes;
pub(crate) use writer::routes as writer_routes;
