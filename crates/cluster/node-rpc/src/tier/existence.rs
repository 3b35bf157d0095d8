//! Existence checks (`FindMissingBlobs`) in a cluster. With bucket format 1, each digest goes to
//! its owner node in batches, so that the cluster shares one existence cache. With format 2, this
//! node's own index answers.

use std::collections::{BTreeMap, HashSet};

use bbb_digest::{Digest, Function};
use bbb_membership::MemberId;
use bbb_reapi::{
    ToProto as _, digest, function_code,
    proto::reapi::{FindMissingBlobsRequest, FindMissingBlobsResponse},
};
use bbb_store::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::{CallError, call::WaitsFor, stats::add};

use super::InstanceTier;

/// Keeps a request below 4 MiB for every digest function.
const MAX_DIGESTS_PER_CALL: usize = 24_000;

/// Maximum number of concurrent calls per `find_missing`.
const MAX_CALLS: usize = 16;

const FIND_MISSING: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs";

/// The owner (`None` for this node) and the digest function, of which a request can have only one.
type BatchKey = (Option<MemberId>, Function);

impl InstanceTier {
    /// Asks the owners which blobs are missing, and returns those without
    /// duplicates. Falls back to the bucket for an owner that fails.
    pub(super) async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        if self.tier.has_pack_index() {
            return self.neither_pending_nor_stored(digests).await;
        }
        let mut seen = HashSet::with_capacity(digests.len());
        // Only the digests that this node does not already know to be in the bucket.
        let unknown = self.existence.unknown(digests);
        let unknown = unknown.into_iter().filter(|digest| seen.insert(*digest));
        let mut batches: BTreeMap<BatchKey, Vec<Digest>> = BTreeMap::new();
        {
            let view = self.tier.view.borrow();
            for digest in unknown {
                let owner = view.owners(digest.hash())[0].filter(|owner| *owner != view.me());
                let key = (owner.cloned(), digest.function());
                batches.entry(key).or_default().push(digest);
            }
        }
        let mut calls = Vec::new();
        for ((owner, function), digests) in batches {
            for part in digests.chunks(MAX_DIGESTS_PER_CALL) {
                calls.push((owner.clone(), function, part.to_vec()));
            }
        }
        let answers = stream::iter(calls)
            .map(|(owner, function, digests)| self.missing_of(owner, function, digests))
            .buffer_unordered(MAX_CALLS);
        answers.try_concat().await
    }

    async fn missing_of(
        &self,
        owner: Option<MemberId>,
        function: Function,
        digests: Vec<Digest>,
    ) -> Result<Vec<Digest>> {
        let Some(owner) = owner else { return self.neither_pending_nor_stored(&digests).await };
        match self.find_missing_at(&owner, function, &digests).await {
            Ok(missing) => Ok(missing),
            Err(error) => {
                if matches!(error, CallError::Skipped) {
                    add(&self.tier.counters.skipped_by_breaker, 1);
                }
                add(&self.tier.counters.fallbacks, 1);
                tracing::debug!(%owner, %error, "Existence check at the owner failed; using the bucket");
                self.neither_pending_nor_stored(&digests).await
            }
        }
    }

    async fn find_missing_at(
        &self,
        owner: &MemberId,
        function: Function,
        digests: &[Digest],
    ) -> Result<Vec<Digest>, CallError> {
        let request = FindMissingBlobsRequest {
            instance_name: self.instance.to_string(),
            blob_digests: digests.iter().map(|digest| digest.to_proto()).collect(),
            digest_function: function_code(function) as i32,
        };
        add(&self.tier.counters.existence_calls, 1);
        let peer = self.tier.peer(owner);
        let permits = peer.acquire_permits(WaitsFor::Bucket)?;
        let answer = peer.call(permits, FIND_MISSING, request, self.timeouts().existence).await;
        let answer: FindMissingBlobsResponse = answer?;
        if answer.missing_blob_digests.is_empty() {
            return Ok(Vec::new());
        }
        // Ignore duplicates and digests that were not requested.
        let mut queried: HashSet<Digest> = digests.iter().copied().collect();
        let named = answer.missing_blob_digests.iter();
        let named = named.filter_map(|named| digest(function, named).ok());
        Ok(named.filter(|digest| queried.remove(digest)).collect())
    }
}
