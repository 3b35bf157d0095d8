//! The FUSE layer that records what a command looks at, and fetches inputs when they are read.
//!
//! Each action gets its own read-only file system as the first lower layer of its overlay. The
//! overlay asks it once for every name, and it answers from the parsed input tree:
//!
//! | the name is | answer | the command reads from |
//! |---|---|---|
//! | a directory | an empty directory | all layers |
//! | a file that is not written yet | its attributes | this layer, which fetches it at its first read |
//! | a small file in a directory that was listed | its attributes | this layer; `inodes` says why |
//! | anything else | "no such entry" | the layers below, at their own speed |
//!
//! [`LayerStager`] decides which actions get a layer, and what is fetched ahead. [`trial`] tells
//! whether layers work on this machine. The crate knows nothing of who reuses a result.

mod attributes;
mod inodes;
mod layer;
mod read_queue;
mod requests;
mod stager;
mod trial;

pub use stager::{InputLayerCounts, LayerSettings, LayerStager};
pub use trial::trial;
