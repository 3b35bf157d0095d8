//! Replication for this node's write-back queue. It picks a peer to store the replica of each
//! pending write, announces the write, and lets the queue check whether the replicas that it stores
//! for other nodes are still needed.

use std::sync::Arc;

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_membership::ClusterView;
use bbb_store::{ActionResult, Cas, EntryKind, QueueEntry, Result};
use bbb_tiers::{OriginState, Replica, ReplicaAvailability, ReplicaOrigin, ReplicaPeers};
use prost::Message as _;

use super::PeerTier;
use crate::{pending::ReplicaData, stats::add};

/// How many peers are tried before the entry is written through to the bucket.
const MAX_PEERS_TRIED: usize = 3;

impl PeerTier {
    async fn replicate(
        &self,
        instance: &InstanceName,
        digest: Digest,
        data: ReplicaData<'_>,
    ) -> Replica {
        let view = self.current_view();
        for peer in self.writers.replica_targets(&view, MAX_PEERS_TRIED) {
            match peer.replica_sender.send(view.me(), instance, digest, data.clone()).await {
                Ok(()) => {
                    add(&self.counters.copies, 1);
                    return Replica::On(Arc::clone(&peer.id().name));
                }
                Err(error) => {
                    tracing::debug!(holder = %peer.id(), %digest, %error, "Failed to copy a write-back to another node");
                }
            }
        }
        self.log_no_replica();
        Replica::Refused
    }

    fn log_no_replica(&self) {
        if let Some(left_out) = self.no_replica_log.admit() {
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

#[dyn_async]
impl ReplicaPeers for PeerTier {
    fn availability(&self) -> ReplicaAvailability {
        let view = self.current_view();
        if view.is_alone() && self.listed.exceed(&view) {
            // The other nodes may serve the same clients, and would miss what is pending here.
            ReplicaAvailability::Impossible
        } else if view.is_alone() {
            ReplicaAvailability::Alone
        } else if self.writers.replica_targets(&view, 1).is_empty() {
            self.log_no_replica();
            ReplicaAvailability::Impossible
        } else {
            ReplicaAvailability::Possible
        }
    }

    async fn replicate_blob(
        &self,
        instance: &InstanceName,
        digest: Digest,
        local: &dyn Cas,
    ) -> Replica {
        let is_in_bucket = self.bucket.unknown(instance, &[digest]).is_empty();
        if is_in_bucket {
            return Replica::NotNeeded;
        }
        self.replicate(instance, digest, ReplicaData::Blob(local)).await
    }

    async fn replicate_result(
        &self,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
    ) -> Replica {
        self.replicate(instance, action, ReplicaData::Result(result.encode_to_vec().into())).await
    }

    async fn announce(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
        replica: Replica,
    ) {
        let mut holders = vec![self.me().name];
        if let Replica::On(name) = replica {
            holders.push(name);
        }
        self.writers.announce(holders, instance, kind, digest).await;
    }

    async fn origin_state(&self, origin: &ReplicaOrigin, replica: &QueueEntry) -> OriginState {
        self.writers.origin_state(&self.current_view(), origin, replica).await
    }

    async fn is_uploaded(&self, instance: &InstanceName, digest: Digest) -> Result<bool> {
        let bucket = Arc::clone(&self.bucket).backing_store(instance).cas;
        Ok(bucket.find_missing(&[digest]).await?.is_empty())
    }
}
