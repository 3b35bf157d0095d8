//! How many other nodes the list in the bucket names. A node that sees fewer members knows from
//! this that it is cut off from some, or has not found them yet.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::ClusterView;

/// The outcome of the last listing. Clones share it. It is 0 without a list, or if the listing has
/// failed.
#[derive(Clone, Debug, Default)]
pub struct ListedNodes(Arc<AtomicUsize>);

impl ListedNodes {
    /// For a node that has not read its list yet.
    pub fn unknown() -> Self {
        Self(Arc::new(AtomicUsize::new(usize::MAX)))
    }

    /// Whether nodes may run that are no members in `view`. A node that has died counts for up to
    /// three minutes.
    pub fn exceed(&self, view: &ClusterView) -> bool {
        self.0.load(Relaxed) > view.others().count()
    }

    /// Records a listing with this many other nodes.
    pub fn set(&self, others: usize) {
        self.0.store(others, Relaxed);
    }
}
