//! [`Format1`], a node's handle on the objects of format 1. The other modules add its operations.

use std::sync::Arc;

use bbb_bucket_client::{budget::BufferBudget, store::BucketClient};
use bbb_bucket_layout::keys::ObjectKeys;

/// What all reads of format 1 share.
#[derive(Debug)]
pub struct Format1 {
    pub(crate) keys: ObjectKeys,
    pub(crate) store: Arc<BucketClient>,
    pub(crate) budget: Arc<BufferBudget>,
}

impl Format1 {
    /// Creates the handle. Sends no request.
    pub fn new(
        store: &Arc<BucketClient>,
        keys: &ObjectKeys,
        budget: &Arc<BufferBudget>,
    ) -> Arc<Self> {
        Arc::new(Self { keys: keys.clone(), store: Arc::clone(store), budget: Arc::clone(budget) })
    }
}
