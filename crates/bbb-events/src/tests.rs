//! Tests of whole streams, on nodes that share a store.

mod rig;
mod streams;
mod upkeep;
