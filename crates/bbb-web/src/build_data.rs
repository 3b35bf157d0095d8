//! What the pages derive from a build's rows and profile, and the caches for it. Nothing here knows
//! requests or HTML.

pub(crate) mod action_set;
mod critical_path;
pub(crate) mod memo;
pub(crate) mod summary;
pub(crate) mod timeline;
