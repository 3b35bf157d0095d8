//! Tests of whole streams, on nodes that share a store.

mod clock;
mod rig;
mod runs;
mod streams;
mod summary;
mod upkeep;
