//! Tests of whole streams, on nodes that share a store.

mod calls;
mod clock;
mod maintenance;
mod rig;
mod runs;
mod streams;
mod summary;
