//! Admits a call of the subcommand `run`: checks its permission, and decides which runners it may
//! have.

use std::time::Duration;

use bbb_access::{Caller, Rights};
use bbb_digest::{Digest, Function};
use bbb_platform::{ActionOptions, run::REPOSITORY};
use bbb_scheduler::{CallGrant, Submission};
use bbb_store::Error;
use bbb_telemetry::Client;
use http::HeaderMap;
use tonic::Status;

use super::Execution;
use crate::status::{self, IntoStatus as _};

/// A call's token lasts for the call's timeout, and this long for its wait in the queue.
const TOKEN_MARGIN: Duration = Duration::from_hours(1);

impl Execution {
    /// Gives the submission its [`CallGrant`], if it is a call.
    pub(super) async fn grant_call(
        &self,
        submission: &mut Submission,
        options: &ActionOptions,
        (caller, client): (&Caller, &Client),
        headers: &HeaderMap,
    ) -> Result<(), Status> {
        let Some(call) = &options.call else { return Ok(()) };
        let Submission { key, secrets, trust_epoch, .. } = &*submission;
        let rights =
            self.gate.authorize(caller, &key.instance, Rights::RUN).map_err(Error::into_status)?;
        if submission.mergeable || options.uses_docker || options.uses_devices_or_resources() {
            return Err(status::failed_precondition(format!(
                "an action with {REPOSITORY} needs do_not_cache, and gets neither Docker nor devices"
            )));
        }
        let lifetime = submission.timeout.saturating_add(TOKEN_MARGIN);
        let token = (self.gate.authenticator())
            .call_token((caller, client), headers, &key.instance, lifetime)
            .await
            .ok_or_else(|| status::unavailable("cannot make a token for the call; try again"))?;
        // A daemon or a file can keep a secret, so only a call that has it too gets that runner.
        let owner = (
            (caller.name(), rights, &key.instance, &key.restrictions),
            (&call.repository, &options.image, secrets.expose(), trust_epoch),
        );
        let runner = Digest::of(Function::Sha256, format!("{owner:?}").as_bytes());
        CallGrant { runner: runner.hex().as_str().to_owned(), token }.attach(submission);
        // Otherwise calls could use up the caller's `max_slots`, and wait for their own actions.
        submission.share.name = format!("{} (run)", submission.share.name).into();
        Ok(())
    }
}
