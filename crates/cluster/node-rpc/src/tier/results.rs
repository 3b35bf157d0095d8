//! The peer tier's action cache: forwards each read and write to the action's owner.
//!
//! Only the owner caches a result, so a write through any node is visible on all. While the owner
//! is unreachable, other nodes use the bucket directly; the owner's copy can then be stale until it
//! expires. In a bucket with an index, each node reads and writes results itself.

use std::{fmt, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_membership::MemberId;
use bbb_reapi::{
    ToProto as _, function_code,
    proto::reapi::{GetActionResultRequest, UpdateActionResultRequest},
};
use bbb_store::{ActionCache, ActionResult, Result};
use tonic::Code;

use crate::{CallError, call::WaitsFor, stats::add};

use super::{InstanceTier, Owner};

const GET: &str = "/build.bazel.remote.execution.v2.ActionCache/GetActionResult";
const UPDATE: &str = "/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult";

#[derive(Debug)]
pub(super) struct RemoteOwnedResults {
    pub(super) instance_tier: InstanceTier,
    /// The action cache that this node serves to peers.
    pub(super) own: Arc<dyn ActionCache>,
}

impl RemoteOwnedResults {
    /// The node to ask about an action. `None` if this node answers itself, because it is the owner
    /// or the bucket has a pack index.
    fn owner(&self, action: Digest) -> Option<MemberId> {
        let tier = &self.instance_tier.tier;
        tier.owners(action).next().and_then(Owner::other).filter(|_| !tier.has_pack_index())
    }

    async fn get_from_owner(
        &self,
        owner: &MemberId,
        action: Digest,
    ) -> Result<Option<ActionResult>, CallError> {
        let request = GetActionResultRequest {
            instance_name: self.instance_tier.instance.to_string(),
            action_digest: Some(action.to_proto()),
            digest_function: function_code(action.function()) as i32,
            ..GetActionResultRequest::default()
        };
        let connections = &self.instance_tier.tier.connections;
        let within = connections.timeouts().result;
        match connections.call(owner, WaitsFor::Bucket, GET, request, within).await {
            Err(CallError::Refused(status)) if status.code() == Code::NotFound => Ok(None),
            answer => answer.map(Some),
        }
    }

    async fn put_to_owner(
        &self,
        owner: &MemberId,
        action: Digest,
        result: ActionResult,
    ) -> Result<ActionResult, CallError> {
        let request = UpdateActionResultRequest {
            instance_name: self.instance_tier.instance.to_string(),
            action_digest: Some(action.to_proto()),
            action_result: Some(result),
            digest_function: function_code(action.function()) as i32,
            ..UpdateActionResultRequest::default()
        };
        let connections = &self.instance_tier.tier.connections;
        let within = connections.timeouts().result;
        connections.call(owner, WaitsFor::Bucket, UPDATE, request, within).await
    }

    fn record_fallback(&self, owner: &MemberId, action: Digest, error: &CallError) {
        let counters = &self.instance_tier.tier.counters;
        if matches!(error, CallError::Skipped) {
            add(&counters.skipped_by_breaker, 1);
        }
        add(&counters.fallbacks, 1);
        tracing::debug!(%owner, %action, %error, "Action cache call to the owner failed; using the bucket");
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for RemoteOwnedResults {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        let tier = &self.instance_tier.tier;
        let Some(owner) = self.owner(action) else {
            return self.own.get(action).await;
        };
        add(&tier.counters.results, 1);
        match self.get_from_owner(&owner, action).await {
            Ok(result) => Ok(result.map(Arc::new)),
            Err(error) => {
                self.record_fallback(&owner, action, &error);
                self.instance_tier.bucket_results.get(action).await
            }
        }
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        let tier = &self.instance_tier.tier;
        let Some(owner) = self.owner(action) else {
            return self.own.put(action, result).await;
        };
        add(&tier.counters.results, 1);
        match self.put_to_owner(&owner, action, result.clone()).await {
            Ok(_) => Ok(()),
            // The owner may have stored the result, but writing it again is harmless.
            Err(error) => {
                self.record_fallback(&owner, action, &error);
                self.instance_tier.bucket_results.put(action, result).await
            }
        }
    }
}

impl fmt::Display for RemoteOwnedResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "owners({})", self.instance_tier.bucket_results)
    }
}
