//! Runs actions for real: a disk store, a sandbox with namespaces and one without, and the worker
//! on top.

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "a rig for tests; clippy sees tests only by their attribute"
)]

mod bases;
mod differential;
mod endings;
mod figures;
mod folder_reuse;
mod full;
mod hostile;
mod input_metadata;
mod inputs;
mod other_programs;
mod outputs;
mod persistent;
mod rig;
mod scheduler_link;
mod scratch;
mod slots;
mod unprivileged;
mod whole_root;
mod wrappers;
