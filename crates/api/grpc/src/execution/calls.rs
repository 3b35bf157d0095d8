//! Admits a call of the subcommand `run`: checks its permission, and decides which runners it may
//! have.

use std::{sync::Arc, time::Duration};

use bbb_access::{Caller, Rights};
use bbb_digest::{Digest, Function};
use bbb_platform::{
    ActionOptions,
    names::{ARCH, POOL},
    run::{CHECKOUT_HEADER, CallOptions, REPOSITORY},
};
use bbb_scheduler::{CallGrant, Owner, Restrictions, Submission, SubmissionKind};
use bbb_store::Error;
use bbb_telemetry::Client;
use http::HeaderMap;
use tonic::Status;

use super::Execution;
use crate::status::{self, IntoStatus as _};

/// A call's token lasts for the call's timeout, and this long for its wait in the queue.
pub(super) const TOKEN_MARGIN: Duration = Duration::from_hours(1);

/// The limit on the value of [`CHECKOUT_HEADER`].
const MAX_CHECKOUT_BYTES: usize = 256;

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
        let key = &submission.key;
        let rights =
            self.gate.authorize(caller, &key.instance, Rights::RUN).map_err(Error::into_status)?;
        if submission.mergeable || options.uses_docker || options.uses_devices_or_resources() {
            return Err(status::failed_precondition(format!(
                "an action with {REPOSITORY} needs do_not_cache, and gets neither Docker nor devices"
            )));
        }
        if call.job.is_empty() {
            return Err(status::failed_precondition("this client is too old for run; upgrade it"));
        }
        let checkout = checkout(headers)?;
        let lifetime = submission.timeout.saturating_add(TOKEN_MARGIN);
        let token = (self.gate.authenticator())
            .call_token((caller, client), headers, &key.instance, lifetime)
            .await
            .ok_or_else(|| status::unavailable("cannot make a token for the call; try again"))?;
        let keys = runner_keys((caller.name(), rights), submission, call, options.image.as_deref());
        submission.kind = SubmissionKind::Call(Arc::new(CallGrant { checkout, token, ..keys }));
        // A call is placed by its runner, which has most of its inputs.
        submission.inputs = Arc::default();
        // Otherwise calls could use up the caller's `max_slots`, and wait for their own actions.
        submission.share.name = format!("{} (run)", submission.share.name).into();
        Ok(())
    }
}

fn checkout(headers: &HeaderMap) -> Result<String, Status> {
    let Some(value) = headers.get(CHECKOUT_HEADER) else { return Ok(String::new()) };
    let text = value.to_str().ok().filter(|text| text.len() <= MAX_CHECKOUT_BYTES);
    text.map(str::to_owned).ok_or_else(|| {
        Status::invalid_argument(format!(
            "the header {CHECKOUT_HEADER} must have at most {MAX_CHECKOUT_BYTES} ASCII characters"
        ))
    })
}

/// A grant that has only the parts which decide the runners that a call may get.
fn runner_keys(
    (identity, rights): (&str, Rights),
    submission: &Submission,
    call: &CallOptions,
    image: Option<&str>,
) -> CallGrant {
    let Restrictions { scope, shares, no_network, may_run_containers } =
        &submission.key.restrictions;
    let platform = submission.requirement.iter().filter(|(name, _)| [ARCH, POOL].contains(name));
    let caller = Fields::default()
        .with([identity, submission.key.instance.as_str(), &call.repository])
        .with([rights.joined(",")])
        .with(scope.as_deref())
        .with(image)
        .with(platform.flat_map(|(name, value)| [name, value]))
        .with([submission.demand.memory_bytes.to_be_bytes()])
        // With the last flag, a job has the same keys through a node of the last release.
        .with([[*shares, *no_network, *may_run_containers, true].map(u8::from)])
        .with([submission.trust_epoch.to_be_bytes()]);
    // A daemon or a file can keep a secret, so a runner passes to another job only if that has the
    // same secrets. The steps of one job keep their runner, whichever secrets each has.
    let mut secrets = Vec::from_iter(submission.secrets.expose());
    secrets.sort();
    let with_secrets = caller.clone().with(secrets.into_iter().flat_map(|it| [&it.0, &it.1]));
    let owner = caller.digest().hex().as_str().to_owned();
    let job = Fields::default().with([&owner, &call.job]);
    CallGrant {
        runner_key: with_secrets.short_hash(),
        job_key: job.short_hash().max(1),
        owner: Owner::Caller(owner),
        has_internet: rights.allows_any(Rights::INTERNET),
        ..CallGrant::default()
    }
}

/// Lists of byte strings, encoded so that different lists never give the same bytes.
#[derive(Clone, Default)]
pub(super) struct Fields(Vec<u8>);

impl Fields {
    /// Adds a list. Each item follows a 1 and its length, and a 0 ends the list.
    pub(super) fn with(mut self, list: impl IntoIterator<Item: AsRef<[u8]>>) -> Self {
        for item in list {
            let item = item.as_ref();
            self.0.push(1);
            self.0.extend((item.len() as u64).to_be_bytes());
            self.0.extend(item);
        }
        self.0.push(0);
        self
    }

    fn digest(&self) -> Digest {
        Digest::of(Function::Sha256, &self.0)
    }

    /// The start of the digest.
    pub(super) fn short_hash(&self) -> u64 {
        self.digest().hash().first_chunk().map_or(0, |start| u64::from_be_bytes(*start))
    }
}

#[cfg(test)]
mod tests {
    use bbb_scheduler::ActionKey;

    use super::*;

    fn submission(secrets: &[(&str, &str)]) -> Submission {
        let key = ActionKey::new(Default::default(), Digest::empty(Function::Sha256));
        let secrets = secrets.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        Submission { secrets: secrets.collect(), ..Submission::of(key) }
    }

    fn keys(job: &str, secrets: &[(&str, &str)]) -> CallGrant {
        let call = CallOptions { job: job.into(), ..CallOptions::default() };
        runner_keys(("ann", Rights::RUN), &submission(secrets), &call, None)
    }

    #[test]
    fn a_job_keeps_its_runner_with_other_secrets_and_passes_it_on_only_with_the_same() {
        let build = keys("1", &[]);
        let publish = keys("1", &[("A", "a"), ("B", "b")]);
        assert_eq!((&build.owner, build.job_key), (&publish.owner, publish.job_key));
        assert_ne!(build.runner_key, publish.runner_key);
        let next = keys("2", &[("B", "b"), ("A", "a")]);
        assert_eq!((&next.owner, next.runner_key), (&publish.owner, publish.runner_key));
        assert_ne!(next.job_key, publish.job_key);
    }

    #[test]
    fn the_end_of_a_name_does_not_pass_for_the_start_of_its_secret() {
        assert_ne!(keys("1", &[("A", "bc")]).runner_key, keys("1", &[("Ab", "c")]).runner_key);
    }

    #[test]
    fn each_part_of_the_caller_changes_the_owner() {
        let plain = submission(&[]);
        let call = CallOptions { job: "1".into(), ..CallOptions::default() };
        let owner = |caller, call, image| runner_keys(caller, &plain, call, image).owner;
        let ann = ("ann", Rights::RUN);
        let mut owners = vec![
            owner(ann, &call, None),
            owner(ann, &call, Some("")),
            owner(("bob", Rights::RUN), &call, None),
            owner(("ann", Rights::ALL), &call, None),
            owner(("ann", Rights::RUN.with(Rights::INTERNET)), &call, None),
        ];
        let elsewhere = CallOptions { repository: "app".into(), ..call.clone() };
        owners.push(owner(ann, &elsewhere, None));
        let changes: [fn(&mut Submission); 9] = [
            |it| it.key.instance = "ci".parse().unwrap(),
            |it| it.key.restrictions.scope = Some("pr".into()),
            |it| it.key.restrictions.shares = true,
            |it| it.key.restrictions.no_network = true,
            |it| it.trust_epoch = 1,
            |it| it.requirement = it.requirement.with([(ARCH, "arm64")]),
            |it| it.requirement = it.requirement.with([(POOL, "large")]),
            |it| it.requirement = it.requirement.with([(POOL, "small")]),
            |it| it.demand.memory_bytes = 1 << 30,
        ];
        for change in changes {
            let mut changed = plain.clone();
            change(&mut changed);
            owners.push(runner_keys(ann, &changed, &call, None).owner);
        }
        assert_eq!(std::collections::HashSet::<&Owner>::from_iter(&owners).len(), owners.len());
    }

    #[test]
    fn the_checkout_is_optional_and_bounded() {
        let of = |value: &str| {
            let name = http::HeaderName::from_static(CHECKOUT_HEADER);
            checkout(&HeaderMap::from_iter([(name, value.parse().unwrap())])).ok()
        };
        assert_eq!(checkout(&HeaderMap::new()).unwrap(), "");
        assert_eq!(of("abc").unwrap(), "abc");
        assert_eq!(of(&"a".repeat(MAX_CHECKOUT_BYTES + 1)), None);
    }
}
