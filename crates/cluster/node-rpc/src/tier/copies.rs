//! Replication for this node's write-back queue. It picks a peer to store the replica of each
//! pending write, announces the write, and lets the queue check whether the replicas that it stores
//! for other nodes are still needed.

use std::sync::Arc;

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionResult, Cas, EntryKind, QueueEntry, Result};
use bbb_tiers::{Replica, ReplicaAvailability, ReplicaOrigin, ReplicaPeers};
use prost::Message as _;

use super::PeerTier;
use crate::{pending::ReplicaData, stats::add};

/// How many peers are tried beyond those that are wanted.
const MAX_SPARE_PEERS: usize = 2;

impl PeerTier {
    async fn replicate(
        &self,
        instance: &InstanceName,
        digest: Digest,
        data: ReplicaData<'_>,
        wanted: usize,
    ) -> Replica {
        // A node that is not met yet would not hear of the entry.
        self.writers.meeting.ended().await;
        if self.availability() == ReplicaAvailability::Alone {
            return Replica::NotNeeded;
        }
        let view = self.current_view();
        let mut holders = Vec::new();
        for peer in self.writers.replica_targets(&view, wanted + MAX_SPARE_PEERS) {
            match peer.replica_sender.send(view.me(), instance, digest, data.clone()).await {
                Ok(()) => {
                    add(&self.counters.copies, 1);
                    holders.push(Arc::clone(&peer.id().name));
                }
                Err(error) => {
                    tracing::debug!(holder = %peer.id(), %digest, %error, "Failed to copy a write-back to another node");
                }
            }
            if holders.len() == wanted {
                break;
            }
        }
        if holders.is_empty() {
            self.log_no_replica();
            return Replica::Refused;
        }
        Replica::On(holders)
    }

    fn log_no_replica(&self) {
        if let Some(left_out) = self.no_replica_log.admit() {
            tracing::info!(
                left_out,
                "No other node takes copies of write-backs; writes wait for the bucket. Set --write_back on at least two nodes"
            );
        }
    }
}

#[dyn_async]
impl ReplicaPeers for PeerTier {
    fn availability(&self) -> ReplicaAvailability {
        let view = self.current_view();
        if self.is_meeting() {
            // `replicate` waits for the members.
            ReplicaAvailability::Possible
        } else if view.is_alone() && self.listed.exceed(&view) {
            // The other nodes may serve the same clients, and would miss what is pending here.
            ReplicaAvailability::Impossible
        } else if view.is_alone() {
            ReplicaAvailability::Alone
        } else if !self.writers.has_replica_target(&view) {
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
        wanted: usize,
    ) -> Replica {
        let is_in_bucket = self.bucket.unknown(instance, &[digest]).is_empty();
        if is_in_bucket {
            return Replica::NotNeeded;
        }
        self.replicate(instance, digest, ReplicaData::Blob(local), wanted).await
    }

    async fn replicate_result(
        &self,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
        wanted: usize,
    ) -> Replica {
        let data = ReplicaData::Result(result.encode_to_vec().into());
        self.replicate(instance, action, data, wanted).await
    }

    async fn announce(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
        replica: Replica,
    ) {
        let mut holders = vec![self.me().name];
        if let Replica::On(names) = replica {
            holders.extend(names);
        }
        self.writers.announce(holders, instance, kind, digest).await;
    }

    async fn is_left_to(&self, origin: &ReplicaOrigin, replica: &QueueEntry) -> bool {
        // The origin need not be asked about a blob that this node has seen reach the bucket.
        let is_in_bucket = replica.kind == EntryKind::Blob
            && self.bucket.unknown(&replica.instance, &[replica.digest]).is_empty();
        !is_in_bucket && self.writers.is_left_to(&self.current_view(), origin, replica).await
    }

    async fn is_uploaded(&self, instance: &InstanceName, digest: Digest) -> Result<bool> {
        let bucket = Arc::clone(&self.bucket).backing_store(instance).cas;
        Ok(bucket.find_missing(&[digest]).await?.is_empty())
    }
}
