//! The folder that a task has through all its stages, and the disk space for it: `cleanup` hands it
//! out and takes it back, `scratch` bounds what the command writes, and `reclaim` keeps space free.

pub(crate) mod block_groups;
pub(crate) mod cleanup;
pub(crate) mod free_space;
pub(crate) mod inheritance;
mod lasting;
pub(crate) mod parts;
pub(crate) mod reclaim;
pub(crate) mod scratch;
