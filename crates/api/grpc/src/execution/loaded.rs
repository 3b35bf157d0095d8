//! Loads an action, its command and its input tree from the CAS, and builds the scheduler's
//! [`Submission`]. Used by `Execute` and by rechecks of cached results.

use std::{sync::Arc, time::Duration};

use bbb_access::{Identities, Scope};
use bbb_digest::Digest;
use bbb_platform::{ActionOptions, Resources};
use bbb_reapi::{Action, Command, Invalid};
use bbb_rechecks::Rerun;
use bbb_scheduler::{
    ActionKey, Demand, IMAGE_PART_BYTES, InlineBlobs, Submission, TOOL_PART_BYTES,
};
use bbb_store::{CasExt as _, Error, Instances, Stores, Subtree, TreePresence};
use bytes::Bytes;
use tonic::Status;

use super::{
    CacheStateSource, ExecutionSettings,
    locality::{largest_parts, with_named_part},
};
use crate::status::{self, IntoStatus as _};

/// The maximum size of an `Action` or `Command` in bytes. No system allows a command line this
/// long.
const MAX_MESSAGE_BYTES: u64 = 16 << 20;

/// Builds the cluster's own submissions of actions that have run before: for rechecks, and for
/// spare runners.
#[derive(Clone, Debug)]
pub struct Reruns {
    instances: Arc<Instances>,
    settings: ExecutionSettings,
    cache: Arc<dyn CacheStateSource>,
    pub(super) identities: Arc<Identities>,
}

impl Reruns {
    /// Reads the actions from `instances`.
    pub fn new(
        instances: Arc<Instances>,
        settings: ExecutionSettings,
        cache: Arc<dyn CacheStateSource>,
        identities: Arc<Identities>,
    ) -> Self {
        Self { instances, settings, cache, identities }
    }

    /// `None` if the action or one of its inputs is gone.
    pub(super) async fn load(&self, key: ActionKey) -> Option<Submission> {
        let stores = self.instances.get(&key.instance);
        let Ok(ActionLookup::Loaded(loaded)) = load_action(&stores, key.action).await else {
            return None;
        };
        let options = loaded.options().ok()?;
        let mut submission = loaded.submission(key, &options, self.settings).ok()?;
        self.cache.cache_state().await.apply_to(&mut submission);
        Some(submission)
    }
}

impl Rerun for Reruns {
    async fn submission(&self, key: ActionKey) -> Option<Submission> {
        // An action whose second execution could do harm is not rechecked.
        self.load(key).await.filter(|submission| submission.may_repeat)
    }

    fn route_without_scope(&self, submission: &mut Submission) {
        apply_routing_policy(Some(&self.identities), None, submission);
    }
}

/// Keeps the action on the workers that the policy allows for `scope`.
pub(super) fn apply_routing_policy(
    identities: Option<&Arc<Identities>>,
    scope: Option<&Scope>,
    submission: &mut Submission,
) {
    let Some(identities) = identities else { return };
    let names_pool = submission.requirement.pools().next().is_some();
    let routing = identities.routing_properties(scope, &submission.key.instance, names_pool);
    if !routing.is_empty() {
        submission.requirement =
            submission.requirement.with(routing.iter().map(|(name, value)| (*name, &**value)));
    }
    if let Some(pool) = scope.and_then(|scope| scope.pool.as_deref()) {
        pool.clone_into(&mut Arc::make_mut(&mut submission.description).pool);
    }
}

pub(super) enum ActionLookup {
    Loaded(Box<LoadedAction>),
    Missing(Vec<Digest>),
}

/// An action whose command and inputs are all present.
pub(super) struct LoadedAction {
    pub(super) action: Action,
    pub(super) encoded_action: Bytes,
    pub(super) command: Command,
    blobs: InlineBlobs,
    pub(super) tree: Arc<Subtree>,
}

impl LoadedAction {
    fn options(&self) -> Result<ActionOptions, Invalid> {
        self.action.properties(&self.command).options()
    }

    /// The part of the submission that the action determines.
    pub(super) fn submission(
        &self,
        key: ActionKey,
        options: &ActionOptions,
        settings: ExecutionSettings,
    ) -> Result<Submission, Invalid> {
        let properties = self.action.properties(&self.command);
        let Resources { millicpus, memory_bytes } = options.reservation();
        let required = bbb_platform::requirement(properties.iter(), options);
        let tool = properties.get(bbb_platform::names::PERSISTENT_WORKER_KEY);
        // Locality hints: the scheduler prefers workers that already have the large input subtrees,
        // the persistent worker or the image.
        let inputs =
            with_named_part(largest_parts(&key.instance, &self.tree), tool, TOOL_PART_BYTES);
        // The network and devices allow side effects, so a command that has ended is not run again.
        // A call changes its runner.
        let runs_once =
            options.network == Some(true) || !options.devices.is_empty() || options.call.is_some();
        Ok(Submission {
            mergeable: !self.action.do_not_cache,
            requirement: required
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            timeout: self.timeout(options, settings)?,
            demand: Demand { millicpus, memory_bytes },
            inputs: with_named_part(inputs, options.image.as_deref(), IMAGE_PART_BYTES),
            blobs: self.blobs.clone(),
            // If the scheduler repeated the action to probe a worker, its counted resources would
            // not be accounted for.
            may_repeat: !runs_once
                && !options.has_counted_resources
                && !options.uses_docker_or_secrets(),
            runs_once,
            ..Submission::of(key)
        })
    }

    /// How long the command may run. A timeout of zero counts as none, since nothing could run with
    /// it.
    fn timeout(
        &self,
        options: &ActionOptions,
        settings: ExecutionSettings,
    ) -> Result<Duration, Invalid> {
        let longest = settings.max_action_timeout;
        match self.action.timeout {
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
            _ => Ok(options.default_timeout.unwrap_or(settings.action_timeout).min(longest)),
        }
    }
}

/// Loads an action and its command, and checks the inputs. Reports all missing blobs together.
pub(super) async fn load_action(stores: &Stores, digest: Digest) -> Result<ActionLookup, Status> {
    let Some(bytes) = read_message(stores, digest).await? else {
        return Ok(ActionLookup::Missing(vec![digest]));
    };
    let action = Action::decode(digest.function(), &bytes).map_err(|error| error.into_status())?;
    let (command, tree) =
        futures::join!(read_message(stores, action.command), stores.trees.find(action.input_root));
    let (tree, mut missing) = match tree {
        Ok(TreePresence::Complete(tree)) => (Some(tree), Vec::new()),
        Ok(TreePresence::Missing(missing)) => (None, missing),
        // Clients would retry RESOURCE_EXHAUSTED.
        Err(error) if stores.trees.is_too_large(&error) => {
            return Err(status::failed_precondition(error.to_string()));
        }
        Err(error) => return Err(error.into_status()),
    };
    let command = match command? {
        Some(bytes) => Some((Command::decode(&bytes).map_err(|error| error.into_status())?, bytes)),
        None => {
            missing.push(action.command);
            None
        }
    };
    match (command, tree) {
        (Some((command, command_bytes)), Some(tree)) => {
            let blobs = InlineBlobs::new(&[bytes.clone(), command_bytes]);
            let loaded = LoadedAction { action, encoded_action: bytes, command, blobs, tree };
            Ok(ActionLookup::Loaded(Box::new(loaded)))
        }
        _ => {
            missing.sort();
            missing.dedup();
            Ok(ActionLookup::Missing(missing))
        }
    }
}

/// Reads an encoded message from the CAS. Returns `None` if it is missing.
async fn read_message(stores: &Stores, digest: Digest) -> Result<Option<Bytes>, Status> {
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
