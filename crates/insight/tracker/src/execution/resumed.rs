//! Ends the build of a call whose client has come from another node, which may be gone.

use bbb_build_events::{Ingest, Sender};
use bbb_reapi::Action;
use bbb_scheduler::{OperationState, Stage};

use super::outcome::OperationOutcome;

/// A call that its caller follows with `WaitExecution`.
pub struct ResumedCall {
    /// Stores the events.
    pub ingest: Ingest,
    /// The caller; `None` without a policy.
    pub sender: Option<Sender>,
    /// The call's `Action` message.
    pub action: Action,
}

impl ResumedCall {
    /// Records the end, if `state` has one.
    pub fn end(self, state: &OperationState) {
        let Stage::Completed { end, .. } = &state.stage else { return };
        let id = state.invocation.to_string();
        let call = self.ingest.resume_call(id, state.key.instance.clone(), self.sender);
        OperationOutcome::of(end).end_call(
            call,
            self.action.command,
            self.action.timeout.is_some(),
        );
    }
}
