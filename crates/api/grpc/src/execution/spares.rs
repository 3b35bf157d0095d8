//! Notices the calls of `run` that have made a shared save, and builds from such a call the
//! submission that prepares a spare runner.

use std::{sync::Arc, time::Duration};

use bbb_access::{Caller, Rights};
use bbb_digest::{Digest, InstanceName};
use bbb_platform::ActionOptions;
use bbb_reapi::proto::reapi::ExecuteResponse;
use bbb_scheduler::{
    ActionKey, CallGrant, Description, End, Restrictions, SPARE, Share, Stage, Submission,
    SubmissionKind,
};
use prost::Message as _;
use tokio::sync::mpsc;

use super::{
    Execution, Reruns,
    calls::{Fields, TOKEN_MARGIN},
    loaded::apply_routing_policy,
};

/// How long a save's warm command may take.
const WARM_TIMEOUT: Duration = Duration::from_mins(15);

/// A call that has passed with `--save`, without a scope and without a secret. Its worker may still
/// be storing the save, or may have refused to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavingCall {
    /// The instance of the call.
    pub instance: InstanceName,
    /// Its action. The digest lets a reader fetch the call's files.
    pub action: Digest,
    /// Equal for the calls whose saves replace each other.
    pub series: u64,
}

/// A [`SavingCall`] that has not ended.
pub(super) struct ExpectedSave(SavingCall, mpsc::Sender<SavingCall>);

impl Execution {
    pub(super) fn expected_save(
        &self,
        caller: &Caller,
        submission: &Submission,
        options: &ActionOptions,
    ) -> Option<ExpectedSave> {
        let ActionKey { instance, action, restrictions } = &submission.key;
        let call = options.call.as_ref().filter(|call| call.saves)?;
        let is_shared = self.gate.policy().rights(caller, instance).allows_any(Rights::UPLOAD)
            && restrictions.scope.is_none()
            && options.secret_names.is_empty();
        let series = Fields::default()
            .with([instance.as_str(), &call.repository])
            .with(submission.requirement.iter().flat_map(<[&str; 2]>::from))
            .short_hash();
        let call = SavingCall { instance: instance.clone(), action: *action, series };
        Some(ExpectedSave(call, self.saving_calls.clone().filter(|_| is_shared)?))
    }
}

impl ExpectedSave {
    pub(super) fn report_if_passed(self, stage: &Stage) {
        if SavingCall::exit_code(stage) == Some(0) {
            let _full = self.1.try_send(self.0);
        }
    }
}

impl SavingCall {
    /// The exit code of a call that has completed. `None` if its command has not run.
    pub fn exit_code(stage: &Stage) -> Option<i32> {
        let Stage::Completed { end: End::Decided(response), .. } = stage else { return None };
        Some(ExecuteResponse::decode(&**response).ok()?.result?.exit_code)
    }

    /// The [`RunnerState::key`](bbb_scheduler::RunnerState::key) of its spares.
    pub fn spare_key(&self) -> u64 {
        Fields::default().with([self.action.hash()]).short_hash()
    }
}

impl Reruns {
    /// The call that prepares a spare of the save of `call`. `None` if its files are gone.
    pub async fn spare(&self, call: &SavingCall) -> Option<Submission> {
        let restrictions = Restrictions { no_network: true, ..Restrictions::default() };
        let key = ActionKey { instance: call.instance.clone(), action: call.action, restrictions };
        let token = self.identities.spare_token(&call.instance, WARM_TIMEOUT + TOKEN_MARGIN)?;
        let (owner, runner_key) = (SPARE.to_owned(), call.spare_key());
        let grant = CallGrant { owner, runner_key, token, ..CallGrant::default() };
        let description = Description {
            mnemonic: "Spare".into(),
            identity: SPARE.into(),
            source: bbb_tracker::PRIVATE_SOURCE.into(),
            ..Description::default()
        };
        let mut submission = Submission {
            kind: SubmissionKind::Call(Arc::new(grant)),
            priority: i32::MAX,
            share: Share { name: SPARE.into(), ..Share::default() },
            description: description.into(),
            timeout: WARM_TIMEOUT,
            inputs: Arc::default(),
            accepts_cached: false,
            ..self.load(key).await?
        };
        apply_routing_policy(Some(&self.identities), None, &mut submission);
        Some(submission)
    }
}
