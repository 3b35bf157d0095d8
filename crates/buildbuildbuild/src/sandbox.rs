//! What the worker, `doctor` and `replay` need to start a sandbox on this machine, and the remedies
//! if it refuses.

pub(crate) mod containers;
pub(crate) mod namespaces;
