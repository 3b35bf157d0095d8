//! Authenticates an external worker, and applies its policy rule: rewrites the name, pools and
//! properties of its offer, and checks which tasks it may get.

use std::{sync::Arc, time::Duration};

use bbb_access::{Caller, Credential, Error, Gate, Identities, Identity, Rights, WorkRule};
use bbb_platform::{ADMITTED_BY, DEDICATED, EXTERNAL, TAKES_SECRETS, names::WORKER};
use bbb_scheduler::{MAX_SLOTS, Platform, Task, WorkerOffer};
use bbb_telemetry::Client;
use bbb_work_wire::release;
use http::{Extensions, HeaderMap, header::AUTHORIZATION};
use tonic::Status;

const MAX_NAME_BYTES: usize = 128;
/// The limit on the texts of an offer, which every snapshot of the scheduler repeats.
const MAX_OFFER_BYTES: usize = 16 << 10;
const MAX_PREFETCH: u32 = 64;

/// A caller with the permission `work`.
#[derive(Clone)]
pub(crate) struct AuthenticatedWorker {
    pub(crate) identities: Arc<Identities>,
    pub(crate) identity: Identity,
    pub(crate) rule: Arc<WorkRule>,
    pub(crate) client: Client,
    /// The request headers with the worker's token, which is checked again while the worker stays
    /// attached.
    headers: HeaderMap,
}

impl AuthenticatedWorker {
    pub(crate) async fn authenticate(
        gate: &Gate,
        headers: HeaderMap,
        extensions: &Extensions,
    ) -> Result<Self, Status> {
        let Some(identities) = gate.authenticator().identities().cloned() else {
            return Err(Status::failed_precondition(
                "the node has no --policy, and its flags for access leave it no tokens, so it admits no external workers; `buildbuildbuild init` writes a policy",
            ));
        };
        let client = bbb_port::client::of(&headers, extensions);
        let caller =
            gate.authenticator().authenticate(&headers, &client).await.map_err(status_of)?;
        let (identity, rule) = work_rule(&caller).inspect_err(|refusal| {
            gate.audit().record_refusal(&caller, Rights::WORK, "", refusal.message());
        })?;
        Ok(Self { identities, identity: identity.clone(), rule: Arc::clone(rule), client, headers })
    }

    /// Checks the credential again. If it cannot be checked now, as while its issuer is down, the
    /// worker stays attached.
    ///
    /// # Errors
    /// UNAVAILABLE if only the rule or the identity has changed, so that the worker attaches anew.
    /// UNAUTHENTICATED or PERMISSION_DENIED if it may no longer work.
    pub(crate) async fn reauthenticate(&self, gate: &Gate) -> Result<(), Status> {
        match gate.authenticator().authenticate(&self.headers, &self.client).await {
            Ok(caller) if *work_rule(&caller)?.1 != self.rule => {
                Err(Status::unavailable("the worker's rule has changed"))
            }
            Ok(caller) if caller.name() != &**self.identity.name() => {
                Err(Status::unavailable("the worker's identity has changed"))
            }
            Ok(_) | Err(Error::Unavailable(_)) => Ok(()),
            Err(invalid) => Err(status_of(invalid)),
        }
    }

    /// The same worker with renewed credentials. `None` unless they have been verified, so that a
    /// token which cannot be checked never replaces a revoked one.
    pub(crate) async fn renewed(&self, gate: &Gate, authorization: &str) -> Option<Self> {
        let mut headers = self.headers.clone();
        headers.insert(AUTHORIZATION, authorization.parse().ok()?);
        gate.authenticator().authenticate(&headers, &self.client).await.ok()?;
        Some(Self { headers, ..self.clone() })
    }

    /// The time until the worker's token expires; `None` unless that is soon.
    pub(crate) fn expiring_in(&self) -> Option<Duration> {
        self.identities.expiring_in(&self.headers)
    }

    /// Rewrites the worker's offer (its name, slots and platform) for the scheduler. A worker
    /// replaces an attached one of the same name, so the name gets the identity as a suffix: no
    /// worker can then displace one of another identity.
    pub(crate) fn offer(&self, requested: WorkerOffer) -> Result<WorkerOffer, Status> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !(1..=MAX_NAME_BYTES).contains(&requested.name.len())
            || !requested.name.bytes().all(is_plain)
        {
            return Err(Status::invalid_argument(format!(
                "--node_name must have 1 to {MAX_NAME_BYTES} letters, digits, -, _ and ."
            )));
        }
        let bytes: usize =
            requested.platform.iter().map(|(name, value)| 8 + name.len() + value.len()).sum();
        let texts = [&requested.tools, &requested.sandbox_flags, &requested.version];
        if bytes + texts.map(String::len).iter().sum::<usize>() > MAX_OFFER_BYTES {
            return Err(Status::invalid_argument(format!(
                "--platform has more than {MAX_OFFER_BYTES} bytes"
            )));
        }
        let identity = self.identity.name();
        let pools = self.rule.pools(requested.platform.pools().collect()).map_err(|pool| {
            Status::permission_denied(format!(
                "the rule for {identity} does not list the pool {pool:?} of --pool or --platform"
            ))
        })?;
        let worker_may_set = |name: &str| {
            !["Pool", WORKER, ADMITTED_BY].iter().any(|it| name.eq_ignore_ascii_case(it))
        };
        // The scheduler routes by these properties, so the rule decides them, not the worker.
        // `TAKES_SECRETS` attracts actions with secrets, `ADMITTED_BY` limits the worker to the
        // actions that its rule admits, and `DEDICATED` to those that name its pool.
        let platform = (requested.platform.iter().filter(|(name, _)| worker_may_set(name)))
            .filter(|pair| self.rule.gets_secrets || *pair != TAKES_SECRETS)
            .chain(pools.into_iter().map(|pool| ("Pool", pool)))
            .chain(self.rule.restriction().map(|id| (ADMITTED_BY, id)))
            .chain((!self.rule.admits_default_pool()).then_some(DEDICATED))
            .chain([EXTERNAL]);
        Ok(WorkerOffer {
            name: format!(
                "{}@{}",
                requested.name,
                identity.strip_prefix("token:").unwrap_or(identity)
            ),
            platform: Platform::default().with(platform),
            slots: requested.slots.min(MAX_SLOTS),
            max_slots: requested.max_slots.min(MAX_SLOTS),
            prefetch: requested.prefetch.min(MAX_PREFETCH),
            // Warming the worker's cache would read the inputs of actions for which the worker has
            // no lease.
            can_warm: false,
            ..requested
        })
    }

    /// Whether the worker with the properties `offered` may see `task`. The scheduler has decided
    /// that already, unless the rule has changed while the action was queued.
    pub(crate) fn may_run(&self, offered: &Platform, task: &Task) -> bool {
        let submission = &task.submission;
        let scope = submission.key.restrictions.scope.as_deref().unwrap_or_default();
        // Probes and rechecks run in scopes of their own, which no rule lists. They keep the
        // platform requirement of the action that they repeat, so checking that is enough.
        let is_repeated = submission.key.restrictions.is_check();
        offered.refusal_reason(&submission.requirement).is_none()
            && (!submission.has_secrets() || self.rule.gets_secrets)
            && (is_repeated || self.rule.admits(submission.key.instance.as_str(), scope))
    }
}

/// Refuses a worker whose release is too old. Those before 0.7.0 name no version.
pub(crate) fn check_release(version: &str) -> Result<(), Status> {
    if version.is_empty() || release::is_too_old(version) {
        return Err(Status::failed_precondition(release::worker_refusal()));
    }
    Ok(())
}

fn work_rule(caller: &Caller) -> Result<(&Identity, &Arc<WorkRule>), Status> {
    let found = caller.identity().and_then(|identity| Some((identity, identity.work_rule()?)));
    found.ok_or_else(|| {
        const ADVICE: &str = "`buildbuildbuild token create worker/NAME` makes a token, for a rule with the permission work";
        match caller.credential() {
            Credential::None => Status::unauthenticated(format!("a worker needs a token in BBB_TOKEN; {ADVICE}")),
            _ => Status::permission_denied(format!("the first rule for {} lacks the permission work; {ADVICE}", caller.name())),
        }
    })
}

fn status_of(error: Error) -> Status {
    match error {
        Error::Invalid(why) => Status::unauthenticated(why),
        Error::Unavailable(why) => Status::unavailable(why),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_must_name_a_recent_version() {
        let versions = ["", "0.6.0", env!("CARGO_PKG_VERSION")];
        assert_eq!(versions.map(|version| check_release(version).is_ok()), [false, false, true]);
    }
}
