//! The checks that `Execute` makes before it creates an operation: action cache lookup, presence of
//! all inputs, validity of the action, and the search for a result to reuse.

use std::sync::Arc;

use bbb_access::{Allowance, Caller, Credential, Rights};
use bbb_digest::{Digest, InstanceName};
use bbb_platform::ActionOptions;
use bbb_reapi::{
    RequestMetadata,
    proto::{longrunning::Operation, reapi::ExecuteRequest},
};
use bbb_scheduler::{ActionKey, Restrictions, Share, Submission};
use bbb_store::{ActionResult, Error, Provenance, Stores};
use bbb_telemetry::Client;
use bbb_tracker::{
    ActionRequest, AdmittedAction, NotReused, PendingExecution, ResumedCall, ReusableResult,
    describe,
};
use http::HeaderMap;
use tonic::Status;

use super::{
    Execution, call_build,
    dependencies::ExpectedOutputs,
    loaded::{ActionLookup, LoadedAction, apply_routing_policy, load_action},
    message,
    platform_headers::PlatformHeaders,
    reuse::{CacheMiss, ReuseMode, input_layer_use},
};
use crate::{
    context::{instance, request_digest},
    inline::{InlineHints, Inlining},
    request_metadata::is_bazel,
    status::{self, IntoStatus as _},
};

pub(super) enum AdmissionOutcome {
    /// A cache hit or missing inputs: the finished operation to return.
    Finished(Box<Operation>),
    /// The action is to be submitted, and its row to be recorded.
    Admitted(Box<Submission>, Option<PendingExecution>, Box<Completion>),
}

/// What the accepting node does when an operation completes.
#[derive(Default)]
pub(super) struct Completion {
    /// The outputs to inline.
    pub(super) inlining: Option<Inlining>,
    /// The output paths from which later actions' dependencies are inferred.
    pub(super) outputs: Option<ExpectedOutputs>,
    /// A line for the response's message.
    pub(super) note: Option<&'static str>,
    /// The build to end, in case the node that has accepted the call is gone.
    pub(super) resumed_call: Option<Box<ResumedCall>>,
}

impl Execution {
    /// Answers a request from the action cache or by reuse, or else builds its submission for the
    /// scheduler.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        mut request: ExecuteRequest,
        metadata: RequestMetadata,
        client: Client,
        sent: &HeaderMap,
    ) -> Result<AdmissionOutcome, Status> {
        let (instance, digest) = named_action(&request)?;
        let stores =
            self.gate.stores_for(caller, &instance, Rights::EXECUTE).map_err(Error::into_status)?;
        let headers = self.platform_headers(sent, &stores, digest).await?;
        let hints = take_hints(&mut request, &metadata);
        let inlining = Inlining::new(&stores.cas, digest.function(), hints);
        let tracked = self.tracker.request(instance.clone(), digest, metadata, client.clone());
        let tracked = tracked.by(caller.name(), caller.scope_name(&instance));
        if !request.skip_cache_lookup
            && let Some(result) =
                stores.action_cache.get(digest).await.map_err(|error| error.into_status())?
        {
            self.tracker.looked_up(tracked, Some(&result));
            return Ok(cached_outcome(instance, digest, result, String::new(), inlining).await);
        }
        self.check_enabled()?;
        let (lookup, cache) =
            futures::join!(load_action(&stores, digest), self.cache.cache_state());
        let loaded = match lookup? {
            ActionLookup::Loaded(loaded) => loaded,
            ActionLookup::Missing(missing) => {
                return Ok(missing_inputs_outcome(instance, digest, &missing));
            }
        };
        let mut tracked = tracked.for_command(&loaded.command);
        let options = self.options(&loaded, &headers)?;
        if options.call.is_some() {
            tracked = tracked.for_call(|| uuid::Uuid::new_v4().to_string());
        }
        let restrictions = self.restrictions(caller, &instance, &options)?;
        let key = ActionKey { instance, action: digest, restrictions };
        let secrets = headers.secrets.select(&options.secret_names);
        let secrets = secrets.map_err(status::failed_precondition)?;
        let submission = loaded.submission(key, &options, self.settings);
        let mut submission = Submission {
            invocation: tracked.metadata().invocation.as_str().into(),
            description: describe(&tracked, &loaded.action, &loaded.command).into(),
            registry_credentials: headers.registry_credentials(),
            secrets,
            accepts_cached: !request.skip_cache_lookup,
            ..submission.map_err(|invalid| invalid.into_status())?
        };
        set_place_in_queue(&mut submission, &request, caller, &client);
        // Adds cluster-wide settings, such as the path of the exec root.
        cache.apply_to(&mut submission);
        if options.call.is_some() {
            Box::pin(self.grant_call(&mut submission, &options, (caller, &client), sent)).await?;
        }
        let scope = caller.scope(&submission.key.instance);
        apply_routing_policy(self.gate.authenticator().identities(), scope, &mut submission);
        let reusable =
            self.reusable(caller, &submission, &loaded, &options, &stores, &tracked).await;
        let note = headers.secrets.unnamed_note(&options.secret_names, &loaded.command);
        let mut outcome =
            self.reuse_or_admit(submission, &loaded, reusable, tracked, inlining, note).await;
        if options.call.is_some() {
            self.follow_call(&mut outcome, (caller, sent), &loaded);
        }
        Ok(outcome)
    }

    /// Has an admitted call of `run` recorded as a build.
    fn follow_call(
        &self,
        outcome: &mut AdmissionOutcome,
        (caller, sent): (&Caller, &HeaderMap),
        loaded: &LoadedAction,
    ) {
        let AdmissionOutcome::Admitted(submission, pending, _) = outcome else { return };
        if let Some((pending, builds)) = pending.as_mut().zip(self.builds.clone()) {
            let call = call_build::start_of(caller, submission, &loaded.command, sent);
            pending.record_as_call(builds, call, &loaded.command);
        }
    }

    /// Answers a valid cache miss with the `reusable` result if there is one and reuse is on.
    /// Otherwise completes the submission, and begins to track its execution.
    async fn reuse_or_admit(
        &self,
        mut submission: Submission,
        loaded: &LoadedAction,
        reusable: Result<ReusableResult, NotReused>,
        tracked: ActionRequest,
        inlining: Option<Inlining>,
        note: Option<&'static str>,
    ) -> AdmissionOutcome {
        let digest = submission.key.action;
        if let Some((reuse, reusable)) = self.reuse.as_deref().zip(reusable.as_ref().ok())
            && reuse.mode == ReuseMode::On
        {
            reuse.store(&submission, reusable).await;
            self.tracker.reused(tracked, &submission, reusable);
            let (result, message) = (Arc::clone(&reusable.result), reusable.message());
            return cached_outcome(submission.key.instance, digest, result, message, inlining)
                .await;
        }
        // Decides whether the worker records the action's reads through its FUSE input layer.
        submission.layer_use = input_layer_use(digest, &reusable);
        let outputs =
            self.recent_outputs.infer_dependencies(&mut submission, &loaded.command, &loaded.tree);
        let admitted = AdmittedAction {
            action: &loaded.action,
            command: &loaded.command,
            description: &submission.description,
            inputs: loaded.tree.totals(),
            skip_cache_lookup: !submission.accepts_cached,
            reusable: reusable.as_ref().map(|reusable| (&submission, reusable)).map_err(|why| *why),
        };
        let pending = self.tracker.execute(tracked, admitted);
        AdmissionOutcome::Admitted(
            Box::new(submission),
            pending,
            Box::new(Completion { inlining, outputs, note, resumed_call: None }),
        )
    }

    fn check_enabled(&self) -> Result<(), Status> {
        if !self.settings.enabled && !self.gate.expects_workers() {
            let what = "no node runs actions here: start some with --worker_slots";
            return Err(status::failed_precondition(what));
        }
        Ok(())
    }

    /// Finds a reusable result of another action, if reuse is enabled and the request allows it.
    async fn reusable(
        &self,
        caller: &Caller,
        submission: &Submission,
        loaded: &LoadedAction,
        options: &ActionOptions,
        stores: &Stores,
        tracked: &ActionRequest,
    ) -> Result<ReusableResult, NotReused> {
        let reuse = self.reuse.as_deref().ok_or(NotReused::Unknown)?;
        // The checks of reuse record digests, which a private action must not leave.
        if tracked.is_private()
            || !submission.accepts_cached
            || !submission.mergeable
            || options.forbids_reuse
            || options.uses_docker_or_secrets()
        {
            return Err(NotReused::NotWanted);
        }
        // Reuse must not bring back a result that an administrator has removed.
        let removals = self.gate.removals(caller, &submission.key.instance);
        let removals = &removals.map_err(|_| NotReused::Unknown)?;
        Box::pin(reuse.find(CacheMiss { submission, loaded, stores, removals })).await
    }

    /// Parses the platform headers. They are validated before the action cache lookup, because a
    /// cached result may have been produced without the properties that they request.
    async fn platform_headers(
        &self,
        headers: &HeaderMap,
        stores: &Stores,
        digest: Digest,
    ) -> Result<PlatformHeaders, Status> {
        let headers = PlatformHeaders::parse(headers).map_err(|invalid| invalid.into_status())?;
        if headers.may_be_refused()
            && let ActionLookup::Loaded(loaded) = load_action(stores, digest).await?
        {
            self.options(&loaded, &headers)?;
        }
        Ok(headers)
    }

    fn options(
        &self,
        loaded: &LoadedAction,
        headers: &PlatformHeaders,
    ) -> Result<ActionOptions, Status> {
        let action_properties = loaded.action.properties(&loaded.command);
        headers
            .options(action_properties, &self.logged_headers)
            .map_err(|invalid| invalid.into_status())
    }

    /// What the worker must enforce for `caller`. Refuses an action that asks for the network
    /// without the right.
    fn restrictions(
        &self,
        caller: &Caller,
        instance: &InstanceName,
        options: &ActionOptions,
    ) -> Result<Restrictions, Status> {
        let needed = if options.network == Some(true) { Rights::NETWORK } else { Rights::NONE };
        let rights = self.gate.authorize(caller, instance, needed).map_err(Error::into_status)?;
        let scope = caller.scope(instance);
        Ok(Restrictions {
            scope: scope.map(|scope| Arc::clone(&scope.name)),
            shares: scope.is_some_and(|scope| scope.shares),
            no_network: !rights.allows_any(Rights::NETWORK),
            // Not refused here: some workers only match the Docker property and start no daemon,
            // and there the action needs no permission.
            may_run_containers: options.uses_docker && rights.allows_any(Rights::CONTAINERS),
        })
    }
}

fn named_action(request: &ExecuteRequest) -> Result<(InstanceName, Digest), Status> {
    let instance = instance(&request.instance_name)?;
    let digest = request.action_digest.as_ref();
    Ok((instance, request_digest(request.digest_function, "action_digest", digest)?))
}

/// Gives the submission its priority and its fair share, within the caller's allowance.
fn set_place_in_queue(
    submission: &mut Submission,
    request: &ExecuteRequest,
    caller: &Caller,
    client: &Client,
) {
    let allowance = caller.allowance(&submission.key.instance);
    // A lower number is more urgent, so `max` caps the priority.
    submission.priority = priority(request).max(allowance.highest_priority);
    submission.share = fair_share(caller, client, allowance);
}

fn priority(request: &ExecuteRequest) -> i32 {
    request.execution_policy.map_or(0, |policy| policy.priority)
}

fn take_hints(request: &mut ExecuteRequest, metadata: &RequestMetadata) -> InlineHints {
    InlineHints {
        stdout: request.inline_stdout,
        stderr: request.inline_stderr,
        // Bazel never asks, but takes them from the result, and otherwise downloads them.
        small_streams: is_bazel(metadata),
        files: std::mem::take(&mut request.inline_output_files),
    }
}

/// Answers with a stored result.
async fn cached_outcome(
    instance: InstanceName,
    action: Digest,
    mut result: Arc<ActionResult>,
    message: String,
    inlining: Option<Inlining>,
) -> AdmissionOutcome {
    Provenance::remove(Arc::make_mut(&mut result));
    if let Some(inlining) = inlining {
        inlining.fill(Arc::make_mut(&mut result)).await;
    }
    AdmissionOutcome::Finished(Box::new(message::cached(instance, action, &result, message)))
}

/// The fair-share account that an action's slots count against: the caller's identity, or its
/// address if it has no credential or no name.
fn fair_share(
    caller: &Caller,
    client: &Client,
    Allowance { weight, max_slots, .. }: Allowance,
) -> Share {
    let is_known = caller.credential() != Credential::None && !caller.name().is_empty();
    let name = match caller.identity().filter(|_| is_known) {
        Some(identity) => Arc::clone(identity.name()),
        None => client.address.map(|address| address.to_string()).unwrap_or_default().into(),
    };
    Share { name, weight, max_slots }
}

/// Names all missing blobs in the response of a finished operation. The status of the call would
/// not do: trailers hold only a few, and Pants ignores their details.
fn missing_inputs_outcome(
    instance: InstanceName,
    action: Digest,
    missing: &[Digest],
) -> AdmissionOutcome {
    let status = status::missing_inputs_message(missing);
    AdmissionOutcome::Finished(Box::new(message::refused(instance, action, status)))
}
