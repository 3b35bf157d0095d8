//! The route `/access/rotation`, with which `deploy --rotate` replaces the signing key.

use std::time::{Duration, SystemTime};

use axum::{
    Extension, Router,
    extract::{Query, State},
    http::{Extensions, StatusCode},
    routing::put,
};
use bbb_access::{Gate, TokenHash};
use bbb_node_rpc::work::SchedulerHandle;
use bbb_scheduler::OperationState;
use bbb_sync::{unix_ms, wall_clock};
use serde::Deserialize;

use super::{
    confirmation::Propagation,
    identities::{HttpError, http_error, identities},
    route_rules::caller,
};

#[derive(Deserialize)]
struct BeginQuery {
    /// The hashes of the old secrets, with commas between them.
    revoke: String,
}

#[derive(Deserialize)]
struct FinishQuery {
    /// The answer of [`begin`].
    began_ms: u64,
}

pub(super) fn routes(gate: Gate, scheduler: SchedulerHandle) -> Router {
    let route = put(begin).delete(finish);
    Router::new().route("/access/rotation", route).with_state((gate, scheduler))
}

/// Answers with the Unix time in milliseconds at which the nodes have learned the new key.
async fn begin(
    State((gate, _)): State<(Gate, SchedulerHandle)>,
    Extension(propagation): Extension<Propagation>,
    extensions: Extensions,
    Query(BeginQuery { revoke }): Query<BeginQuery>,
) -> Result<String, HttpError> {
    let hashes: Option<Vec<_>> = revoke.split_terminator(',').map(TokenHash::parse).collect();
    let hashes = hashes.ok_or((StatusCode::BAD_REQUEST, "revoke takes hashes\n".to_owned()))?;
    identities(&gate)?.begin_rotation(&caller(&extensions), &hashes).await.map_err(http_error)?;
    propagation.confirm().await;
    Ok(unix_ms(wall_clock()).to_string())
}

/// Deletes the old keys, and answers `true`. While an action or call may still have a lease or
/// token that they have signed, it answers `false` instead.
async fn finish(
    State((gate, scheduler)): State<(Gate, SchedulerHandle)>,
    Extension(propagation): Extension<Propagation>,
    Query(FinishQuery { began_ms }): Query<FinishQuery>,
) -> Result<String, HttpError> {
    let began = Duration::from_millis(began_ms);
    let is_older = |state: &OperationState| {
        state.queued_at.duration_since(SystemTime::UNIX_EPOCH).is_ok_and(|queued| queued <= began)
    };
    let older = bbb_tracker::search_live(&*scheduler.dispatch(), is_older, 1).await;
    let is_unused = older.complete && older.actions.is_empty();
    if is_unused {
        identities(&gate)?.finish_rotation().await.map_err(http_error)?;
        propagation.confirm().await;
    }
    Ok(is_unused.to_string())
}
