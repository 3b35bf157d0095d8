//! Answers a retry from the action cache. An earlier attempt may have cached its result and then
//! lost its report.

use std::{sync::Arc, time::Duration};

use bbb_reapi::{proto::reapi, to_system_time};
use bbb_scheduler::{Outcome, Task};
use bbb_store::{ActionResult, Instances, Provenance, Scoped, WithOffline};
use bbb_sync::with_causes;
use prost::Message as _;
use tokio::time::timeout;

/// How long the lookup may delay a retry.
const LOOKUP_DEADLINE: Duration = Duration::from_secs(10);

/// Timestamps are truncated to this precision when they are sent between nodes.
const PRECISION: Duration = Duration::from_micros(1);

/// The outcome of a retry that need not run. `None` also if the lookup fails, since running the
/// action is always right.
pub(crate) async fn look_up(instances: &Instances, task: &Task) -> Option<Outcome> {
    let submission = &task.submission;
    // Actions that are not mergeable set `do_not_cache`, so they have no cached result.
    if !submission.is_retry || !submission.mergeable {
        return None;
    }
    let action = submission.key.action;
    let mut cache = instances.get(&submission.key.instance).action_cache;
    if let Some(scope) = &submission.key.restrictions.scope {
        // The worker does not know the scope's lifetime. An earlier attempt of this operation is
        // not older than the operation.
        let lifetime = task.queued_at.elapsed().unwrap_or_default() + LOOKUP_DEADLINE;
        cache = Arc::new(Scoped::new(cache, Arc::clone(scope), lifetime));
    }
    if submission.key.restrictions.no_network {
        // Results of commands that were denied the network have separate keys.
        cache = Arc::new(WithOffline(cache));
    }
    let result = match timeout(LOOKUP_DEADLINE, cache.get(action)).await.ok()? {
        Ok(result) => result?,
        Err(error) => {
            tracing::debug!(%action, error = with_causes(&error), "Failed to look up a retry in the action cache; running it");
            return None;
        }
    };
    // With `skip_cache_lookup`, the result must not have been visible before the request.
    let is_from_this_operation = is_result_of(task, &result);
    if !is_from_this_operation && !submission.accepts_cached {
        return None;
    }
    let mut result = Arc::unwrap_or_clone(result);
    Provenance::remove(&mut result);
    let response = reapi::ExecuteResponse {
        result: Some(result),
        cached_result: !is_from_this_operation,
        ..reapi::ExecuteResponse::default()
    };
    Some(Outcome::Decided(response.encode_to_vec().into()))
}

/// Whether an attempt of this very operation made the result. The time at which it was queued
/// identifies it.
fn is_result_of(task: &Task, result: &ActionResult) -> bool {
    let queued =
        result.execution_metadata.as_ref().and_then(|times| times.queued_timestamp.as_ref());
    queued.is_some_and(|queued| {
        let apart = to_system_time(queued).duration_since(task.queued_at);
        apart.unwrap_or_else(|earlier| earlier.duration()) < PRECISION
    })
}
