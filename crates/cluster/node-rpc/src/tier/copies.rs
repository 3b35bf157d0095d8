//! Gives this node's write-back queue its view of the cluster: where copies go, and what became of the originals of the
//! copies that it holds.

use std::sync::Arc;

use async_trait::async_trait;
use bbb_digest::{Digest, InstanceName};
use bbb_membership::ClusterView;
use bbb_store::{ActionResult, Cas, QueueEntry, Result};
use bbb_tiers::{CopyHolders, CopyOrigin, CopyOutlook, Original};
use prost::Message as _;

use super::PeerTier;
use crate::{pending::CopyData, stats::add};

/// How many nodes are offered a copy before the entry is written through.
const MAX_HOLDERS_OFFERED: usize = 3;

impl PeerTier {
    /// Returns whether a node has taken the copy.
    async fn copy(&self, instance: &InstanceName, digest: Digest, data: CopyData<'_>) -> bool {
        let view = self.current_view();
        for holder in self.writers.copy_holders(&view, MAX_HOLDERS_OFFERED) {
            match holder.copies.send(view.me(), instance, digest, data.clone()).await {
                Ok(()) => {
                    add(&self.counters.copies, 1);
                    return true;
                }
                Err(error) => {
                    tracing::debug!(holder = %holder.id(), %digest, %error, "Failed to copy a write-back to another node");
                }
            }
        }
        self.report_no_copy();
        false
    }

    fn report_no_copy(&self) {
        if let Some(left_out) = self.no_copy_log.admit() {
            tracing::info!(
                left_out,
                "No other node takes copies of write-backs; writes wait for the bucket. Set --write_back on at least two nodes"
            );
        }
    }

    fn current_view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.borrow())
    }
}

#[async_trait]
impl CopyHolders for PeerTier {
    fn outlook(&self) -> CopyOutlook {
        let view = self.current_view();
        if view.is_alone() {
            CopyOutlook::Alone
        } else if self.writers.copy_holders(&view, 1).is_empty() {
            self.report_no_copy();
            CopyOutlook::Impossible
        } else {
            CopyOutlook::Possible
        }
    }

    async fn copy_blob(&self, instance: &InstanceName, digest: Digest, local: &dyn Cas) -> bool {
        let is_in_bucket =
            Arc::clone(&self.bucket).existence(instance).unknown(&[digest]).is_empty();
        is_in_bucket || self.copy(instance, digest, CopyData::Blob(local)).await
    }

    async fn copy_result(
        &self,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
    ) -> bool {
        self.copy(instance, action, CopyData::Result(result.encode_to_vec().into())).await
    }

    async fn original(&self, origin: &CopyOrigin, copy: &QueueEntry) -> Original {
        self.writers.original(&self.current_view(), origin, copy).await
    }

    async fn is_uploaded(&self, instance: &InstanceName, digest: Digest) -> Result<bool> {
        let existence = Arc::clone(&self.bucket).existence(instance);
        Ok(existence.find_missing(&[digest]).await?.is_empty())
    }
}
