//! Builds from a call that has made a shared save the submission that prepares a spare runner.

use std::{sync::Arc, time::Duration};

use bbb_digest::{Digest, InstanceName};
use bbb_reapi::proto::reapi::ExecuteResponse;
use bbb_scheduler::{
    ActionKey, CallGrant, Description, End, Owner, Restrictions, SPARE, Share, Stage, Submission,
    SubmissionKind,
};
use prost::Message as _;

use super::{
    Reruns,
    calls::{Fields, TOKEN_MARGIN},
    loaded::apply_routing_policy,
};

/// How long a save's warm command may take.
const WARM_TIMEOUT: Duration = Duration::from_mins(15);

/// A call whose worker has stored a shared save.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavingCall {
    /// The instance of the call.
    pub instance: InstanceName,
    /// Its action. The digest lets a reader fetch the call's files.
    pub action: Digest,
    /// Equal for the calls whose saves replace each other.
    pub series: u64,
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
        let owner = Owner::Spare;
        let runner_key = call.spare_key();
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
