//! Decodes the end of a scheduler operation into the status, message and result for its action row.

use bbb_build_events::{CallEnd, RecordedCall};
use bbb_digest::Digest;
use bbb_reapi::{proto::reapi::ExecuteResponse, status::Code};
use bbb_scheduler::{End, Failure};
use bbb_store::ActionResult;
use prost::Message as _;

use super::CALL_COMMAND;
use crate::result;

/// How an operation ended.
pub(super) struct OperationOutcome {
    /// The gRPC status code.
    pub(super) status: i32,
    /// The cause of a failure, for people.
    pub(super) message: String,
    pub(super) result: Option<ActionResult>,
    /// A retry found the result of another operation in the action cache.
    pub(super) is_cached: bool,
}

impl OperationOutcome {
    pub(super) fn of(end: &End) -> Self {
        let code = match end {
            End::Decided(response) => match ExecuteResponse::decode(&**response) {
                Ok(ExecuteResponse { status, result, cached_result, message, .. }) => {
                    let status = status.unwrap_or_default();
                    // A refusal has no result.
                    let causes = result::text_of(result.as_ref(), "causes").unwrap_or(message);
                    let message = result::explanation(&status.message, causes);
                    return Self { status: status.code, message, result, is_cached: cached_result };
                }
                Err(_) => Code::Internal,
            },
            // No worker has been missing, which is what the next code means in a row.
            End::Failed(failure) if failure.is_lost_call() => Code::Unavailable,
            End::Failed(Failure::Unsatisfiable(_)) => Code::FailedPrecondition,
            End::Failed(Failure::Attempts(_)) => Code::Internal,
            End::Failed(Failure::Cancelled(_)) => Code::Cancelled,
            End::Failed(Failure::Starved(_) | Failure::NotStarted) => Code::Unavailable,
        };
        let message = if let End::Failed(why) = end { why.to_string() } else { String::new() };
        Self { message, ..Self::without_result(code as i32) }
    }

    /// Ends the build of a call, unless the outcome is not known.
    pub(super) fn end_call(&self, call: RecordedCall, command: Digest, has_own_timeout: bool) {
        let end = match &self.result {
            _ if self.status == Code::Cancelled as i32 => CallEnd::Cancelled,
            _ if self.status == Code::DeadlineExceeded as i32 => {
                CallEnd::TimedOut { is_own: has_own_timeout }
            }
            _ if self.status != Code::Ok as i32 => CallEnd::Failed,
            Some(result) => CallEnd::Exited(result.exit_code),
            None => return,
        };
        let streams = (self.result.iter())
            .flat_map(|it| [("stdout", &it.stdout_digest), ("stderr", &it.stderr_digest)]);
        let output = streams.filter_map(|(name, digest)| {
            let digest = bbb_reapi::digest(command.function(), digest.as_ref()?).ok()?;
            (!digest.is_empty()).then_some((name, digest))
        });
        let output = output.chain([(CALL_COMMAND, command)]);
        let message = if end == CallEnd::Exited(0) { "" } else { &self.message };
        call.end(end, bbb_rows::with_short_hashes(message), &Vec::from_iter(output));
    }

    pub(super) fn cancelled() -> Self {
        Self::without_result(Code::Cancelled as i32)
    }

    pub(super) fn without_result(status: i32) -> Self {
        Self { status, message: String::new(), result: None, is_cached: false }
    }
}
