//! The parts of a node that the pages read.

use std::sync::Arc;

use bbb_cas::Instances;

/// The state that all pages share.
pub struct Site {
    /// Blobs and action results.
    pub instances: Arc<Instances>,
}
