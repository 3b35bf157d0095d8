//! The checks that `Execute` makes before it creates an operation: action cache lookup, presence of
//! all inputs, and validity of the action.

use std::{sync::Arc, time::Duration};

use bbb_access::{Caller, Gate};
use bbb_digest::{Digest, InstanceName};
use bbb_platform::{Options, Resources};
use bbb_reapi::{
    Action, Command, Invalid, RequestMetadata,
    proto::{longrunning::Operation, reapi::ExecuteRequest},
    requested_function, required_digest,
};
use bbb_scheduler::{
    ActionKey, Demand, IMAGE_PART_BYTES, InlineBlobs, InputPart, Platform, Submission,
    TOOL_PART_BYTES,
};
use bbb_store::{CasExt as _, Error, Found, Stores, Totals};
use bbb_telemetry::Client;
use bbb_tracker::{Admitted, PendingExecution, Tracker, describe};
use bytes::Bytes;
use http::HeaderMap;
use tonic::Status;

use super::{
    ExecutionSettings, image, message,
    parts::{parts, with_named},
};
use crate::{
    inline::{InlineHints, Inlining},
    status::{self, IntoStatus as _},
};

/// The maximum size of an `Action` or `Command` in bytes. No system allows a command line this
/// long.
const MAX_MESSAGE_BYTES: u64 = 16 << 20;

/// What the checks need of the service.
pub(super) struct Admission<'a> {
    pub(super) gate: &'a Gate,
    pub(super) settings: ExecutionSettings,
    pub(super) tracker: &'a Tracker,
}

pub(super) enum Verdict {
    /// A cache hit or missing inputs: the finished operation to return.
    Answered(Box<Operation>),
    /// The action is to be submitted, and its outputs inlined when it completes.
    Admitted(Box<Submission>, Option<Inlining>, Option<PendingExecution>),
}

impl Admission<'_> {
    /// Checks a request.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        request: ExecuteRequest,
        metadata: RequestMetadata,
        client: Client,
        headers: &HeaderMap,
    ) -> Result<Verdict, Status> {
        let (instance, digest) = parse(&request).map_err(|invalid| invalid.into_status())?;
        let stores = self.gate.writable_stores(caller, &instance).map_err(Error::into_status)?;
        let tracked = self.tracker.request(instance.clone(), digest, metadata, client);
        let hints = InlineHints {
            stdout: request.inline_stdout,
            stderr: request.inline_stderr,
            files: request.inline_output_files,
        };
        let inlining = Inlining::new(&stores.cas, digest.function(), hints);
        if !request.skip_cache_lookup
            && let Some(mut result) =
                stores.action_cache.get(digest).await.map_err(|error| error.into_status())?
        {
            self.tracker.looked_up(tracked, Some(&result));
            if let Some(inlining) = inlining {
                inlining.fill(Arc::make_mut(&mut result)).await;
            }
            let operation = message::cached(instance, digest, &result);
            return Ok(Verdict::Answered(Box::new(operation)));
        }
        if !self.settings.enabled {
            let what = "no node runs actions here: start some with --worker_slots";
            return Err(status::failed_precondition(what));
        }
        let LoadedAction { action, command, blobs, inputs, totals } =
            match read(&stores, &instance, digest).await? {
                ActionLookup::Loaded(loaded) => *loaded,
                ActionLookup::Missing(missing) => return Ok(refuse(instance, digest, &missing)),
            };
        let properties = action.properties(&command);
        let options = properties.options().map_err(|invalid| invalid.into_status())?;
        let timeout = self.timeout(&action, &options).map_err(|invalid| invalid.into_status())?;
        let priority = request.execution_policy.map_or(0, |policy| policy.priority);
        let Resources { millicpus, memory_bytes } = options.reservation();
        let required = bbb_platform::requirement(properties.iter(), &options);
        let tool = properties.get(bbb_platform::names::PERSISTENT_WORKER_KEY);
        let inputs = with_named(inputs, tool, TOOL_PART_BYTES);
        let submission = Submission {
            mergeable: !action.do_not_cache,
            requirement: required.map(owned).collect::<Platform>(),
            timeout,
            priority,
            invocation: tracked.metadata().invocation.as_str().into(),
            description: describe(tracked.metadata(), &action, &command).into(),
            demand: Demand { millicpus, memory_bytes },
            inputs: with_named(inputs, options.image.as_deref(), IMAGE_PART_BYTES),
            blobs,
            registry_login: image::registry_login(headers)
                .map_err(|invalid| invalid.into_status())?,
            accepts_cached: !request.skip_cache_lookup,
            ..Submission::of(ActionKey { instance, action: digest })
        };
        let admitted = Admitted {
            action: &action,
            command: &command,
            description: &submission.description,
            inputs: totals,
            skip_cache_lookup: request.skip_cache_lookup,
        };
        let pending = self.tracker.execute(tracked, admitted);
        Ok(Verdict::Admitted(Box::new(submission), inlining, pending))
    }

    /// How long the command may run. A timeout of zero counts as none, since nothing could run with it.
    fn timeout(&self, action: &Action, options: &Options) -> Result<Duration, Invalid> {
        let longest = self.settings.max_action_timeout;
        match action.timeout {
            Some(timeout) if timeout > longest => {
                let what = format!(
                    "{} s is longer than the {} s that are allowed here; shorten it, or raise the \
                     server's --max_action_timeout (which defaults to --action_timeout if that is set)",
                    timeout.as_secs_f64(),
                    longest.as_secs_f64(),
                );
                Err(Invalid::new("action.timeout", what))
            }
            Some(timeout) if !timeout.is_zero() => Ok(timeout),
            _ => Ok(options.default_timeout.unwrap_or(self.settings.action_timeout).min(longest)),
        }
    }
}

fn parse(request: &ExecuteRequest) -> Result<(InstanceName, Digest), Invalid> {
    let instance = (request.instance_name.parse())
        .map_err(|error: bbb_digest::InstanceNameError| Invalid::new("instance_name", error))?;
    let wire = request.action_digest.as_ref();
    let function = requested_function(request.digest_function, wire)?;
    Ok((instance, required_digest(function, "action_digest", wire)?))
}

enum ActionLookup {
    Loaded(Box<LoadedAction>),
    Missing(Vec<Digest>),
}

/// An action whose command and inputs are all present.
struct LoadedAction {
    action: Action,
    command: Command,
    blobs: InlineBlobs,
    inputs: Arc<[InputPart]>,
    totals: Totals,
}

/// Loads an action and its command, and checks the inputs. Reports all missing blobs together.
async fn read(
    stores: &Stores,
    instance: &InstanceName,
    digest: Digest,
) -> Result<ActionLookup, Status> {
    let Some(bytes) = message(stores, digest).await? else {
        return Ok(ActionLookup::Missing(vec![digest]));
    };
    let action = Action::decode(digest.function(), &bytes).map_err(|error| error.into_status())?;
    let (command, tree) =
        futures::join!(message(stores, action.command), stores.trees.find(action.input_root));
    let (inputs, totals, mut missing) = match tree.map_err(|error| error.into_status())? {
        Found::Whole(tree) => (parts(instance, &tree), tree.totals(), Vec::new()),
        Found::Missing(missing) => (Arc::default(), Totals::default(), missing),
    };
    let command = match command? {
        Some(bytes) => Some((Command::decode(&bytes).map_err(|error| error.into_status())?, bytes)),
        None => {
            missing.push(action.command);
            None
        }
    };
    match command {
        Some((command, command_bytes)) if missing.is_empty() => {
            let blobs = InlineBlobs::new(&[bytes, command_bytes]);
            Ok(ActionLookup::Loaded(Box::new(LoadedAction {
                action,
                command,
                blobs,
                inputs,
                totals,
            })))
        }
        _ => {
            missing.sort();
            missing.dedup();
            Ok(ActionLookup::Missing(missing))
        }
    }
}

/// Reads an encoded message from the CAS. Returns `None` if it is missing.
async fn message(stores: &Stores, digest: Digest) -> Result<Option<Bytes>, Status> {
    if digest.is_empty() {
        return Ok(Some(Bytes::new()));
    }
    if digest.size_bytes() > MAX_MESSAGE_BYTES {
        let what = format!("{digest} is larger than the {MAX_MESSAGE_BYTES} bytes of a message");
        return Err(Invalid::new("action_digest.size_bytes", what).into_status());
    }
    match stores.cas.get_bytes(digest, MAX_MESSAGE_BYTES).await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(Error::Missing(_)) => Ok(None),
        Err(error) => Err(error.into_status()),
    }
}

/// Names all missing blobs in the response of a finished operation. The status of the call would not do: trailers hold
/// only a few, and Pants ignores their details.
fn refuse(instance: InstanceName, action: Digest, missing: &[Digest]) -> Verdict {
    let operation = message::refused(instance, action, status::missing_inputs_message(missing));
    Verdict::Answered(Box::new(operation))
}

fn owned((name, value): (&str, &str)) -> (String, String) {
    (name.to_owned(), value.to_owned())
}
