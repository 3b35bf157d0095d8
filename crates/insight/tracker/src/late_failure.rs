//! The row which says that `run` has failed after its command had passed, as when it cannot fetch
//! an output. The call's events have ended by then, and may belong to another node.

use bbb_reapi::{proto::reapi::ExecuteResponse, status::Code};
use bbb_rows::{ActionRow, CALL_TOOL, Timestamp, stand_in};
use bbb_scheduler::{End, OperationState, Stage};
use prost::Message as _;

use crate::{live::is_call, request::digest_text};

/// The gRPC status of the row.
const ABORTED: u64 = 10;

/// `None` unless the operation is a call whose command has exited with 0.
pub(crate) fn row(state: &OperationState) -> Option<ActionRow> {
    let Stage::Completed { end: End::Decided(response), .. } = &state.stage else { return None };
    let response = is_call(state).then(|| ExecuteResponse::decode(&**response).ok())??;
    let has_passed = response.status.unwrap_or_default().code == Code::Ok as i32
        && response.result?.exit_code == 0;
    has_passed.then(|| ActionRow {
        ts: Timestamp::now(),
        instance: state.key.instance.as_str().to_owned(),
        invocation: state.invocation.to_string(),
        tool: CALL_TOOL.to_owned(),
        digest_function: state.key.action.function().name().to_owned(),
        action: stand_in(&digest_text(state.key.action)),
        status: ABORTED,
        identity: state.description.identity.clone(),
        scope: state.key.restrictions.scope.as_deref().unwrap_or_default().to_owned(),
        ..ActionRow::default()
    })
}
