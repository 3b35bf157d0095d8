//! The first stage: loads and validates a task's action, command and input tree.

use std::sync::Arc;

use bbb_digest::Digest;
use bbb_platform::{ActionOptions, CONTAINERS, ignored, is_provided, names::IMAGE};
use bbb_reads::{CommandKey, ReadSetHistory};
use bbb_reapi::{Action, Command, CommandKind, OutputPath, Properties, status::Code};
use bbb_scheduler::{Platform, Task, core::MAX_ATTEMPTS};
use bbb_staging::InputTree;
use bbb_store::{
    CasExt as _, Error as Storage, MAX_MESSAGE_BYTES, Scoped, Stores, Subtree, TreeError,
};
use bytes::Bytes;

use crate::error::{Error, RetryCause};

/// A task with its loaded and validated action, before staging.
#[derive(Debug)]
pub struct LoadedAction {
    /// The task as the scheduler sent it.
    pub task: Task,
    /// The stores of the action's instance.
    pub stores: Stores,
    pub(crate) action: Action,
    encoded_action: Bytes,
    /// The arguments, environment and declared outputs.
    pub command: Command,
    /// What the platform properties ask for.
    pub options: ActionOptions,
    /// Whether the action names an image that this worker offers as its own tools.
    pub is_image_provided: bool,
    /// The properties that have no effect, and that this worker does not offer either.
    pub(crate) ignored_properties: Vec<&'static str>,
    pub(crate) inputs: InputTree,
    /// Directories that the command needs, parents first, relative to the input root.
    pub(crate) directories: Vec<OutputPath>,
}

impl LoadedAction {
    /// Whether the action gets the host's network without asking. `default` says whether the worker
    /// grants that, and the client must have the permission too.
    pub(crate) fn gets_default_network(&self, default: bool) -> bool {
        default && !self.task.submission.key.restrictions.no_network
    }

    /// Whether it gets the host's network, by asking or by that `default`.
    pub fn gets_network(&self, default: bool) -> bool {
        self.options.network.unwrap_or(self.gets_default_network(default))
    }

    /// Loads the task's action and rejects it if it is invalid. The worker has the properties
    /// `offered`.
    pub(crate) async fn read(
        task: Task,
        stores: Stores,
        offered: &Platform,
    ) -> Result<Self, Error> {
        let digest = task.submission.key.action;
        let bytes = read_message(&task, &stores, digest).await;
        let bytes = bytes.map_err(|error| Error::storage("read the action", error))?;
        let action = Action::decode(digest.function(), &bytes)?;
        let (command, tree) = tokio::join!(
            read_message(&task, &stores, action.command),
            stores.trees.subtree(action.input_root),
        );
        let (command, tree) = match (command, tree) {
            (Ok(command), Ok(tree)) => (Command::decode(&command)?, tree),
            (_, Err(TreeError::Storage(Storage::Missing(_))))
            | (Err(Storage::Missing(_)), Ok(_)) => {
                return Err(all_missing(&stores, &action).await?);
            }
            (_, Err(error)) if stores.trees.is_too_large(&error) => {
                return Err(Error::Retry(RetryCause::WorkerSettings, error.to_string()));
            }
            (_, Err(error)) => return Err(Error::tree("action.input_root_digest", error)),
            (Err(error), _) => return Err(Error::storage("read the command", error)),
        };
        let inputs = InputTree::new(tree)?;
        let directories =
            inputs.directories_to_make(&command.working_directory, &command.outputs)?;
        let properties = action.properties(&command);
        let mut options = properties.options()?;
        // A worker can declare that its host already is the image or the user that the action
        // names. The action then runs without switching to them.
        let mut is_image_provided = false;
        for (name, _) in properties.iter().filter(|pair| is_provided(offered.iter(), *pair)) {
            if name.eq_ignore_ascii_case(IMAGE) {
                is_image_provided = options.image.take().is_some();
            } else {
                options.user = None;
            }
        }
        // A worker that starts no Docker daemons gets such an action only if its operator declares
        // that the host has one.
        options.uses_docker &= offered.contains(CONTAINERS);
        let ignored_properties = (properties.iter().filter(|pair| !offered.satisfies(*pair)))
            .filter_map(|(name, value)| ignored(name, value))
            .collect();
        Ok(Self {
            task,
            stores,
            action,
            encoded_action: bytes,
            command,
            options,
            is_image_provided,
            ignored_properties,
            inputs,
            directories,
        })
    }

    /// Leaves the action with an empty input tree, and returns the one that it had.
    pub(crate) fn take_inputs(&mut self) -> Result<Arc<Subtree>, Error> {
        let tree = Arc::clone(self.tree());
        self.inputs = InputTree::new(tree.filtered(|_| false))?;
        let Command { working_directory, outputs, .. } = &self.command;
        self.directories = self.inputs.directories_to_make(working_directory, outputs)?;
        Ok(tree)
    }

    /// Refuses a task that lacks a secret of its action. The cluster's own repeats have none.
    pub(crate) fn check_secrets(&self) -> Result<(), Error> {
        let secrets = &self.task.submission.secrets;
        match self.options.secret_names.iter().find(|name| !secrets.contains(name)) {
            Some(name) => Err(Error::Refused(
                Code::FailedPrecondition,
                format!("the secret {name} has not reached the worker"),
            )),
            None => Ok(()),
        }
    }

    /// The action's platform properties.
    pub fn properties(&self) -> &Properties {
        self.action.properties(&self.command)
    }

    /// Whether the scheduler gives up if this attempt has no result. Clients then send the action
    /// again, so a failure that is the action's own must become its result now.
    pub(crate) fn is_last_attempt(&self) -> bool {
        self.task.attempt as usize >= MAX_ATTEMPTS
    }

    /// Whether the command is known to be a test. Buck2 sets no variable for one, but only its
    /// tests have a timeout and no outputs.
    pub(crate) fn is_test(&self) -> bool {
        match self.command.kind() {
            CommandKind::Other => {
                self.action.timeout.is_some() && self.command.outputs.iter().next().is_none()
            }
            kind => kind == CommandKind::Test,
        }
    }

    /// Whether the command is a known compiler, or a tool that can be a persistent worker.
    pub(crate) fn is_compiler(&self) -> bool {
        self.command.kind() == CommandKind::Compiler || self.inputs.totals().has_tools
    }

    /// The action's input tree.
    pub fn tree(&self) -> &Arc<Subtree> {
        &self.inputs
    }

    /// The recorded read sets of the action's command in `scope`.
    pub fn history<'a>(&'a self, scope: Option<&'a str>) -> ReadSetHistory<'a> {
        let function = self.task.submission.key.action.function();
        ReadSetHistory { stores: &self.stores, command: self.command_key(), function, scope }
    }

    pub(crate) fn command_key(&self) -> CommandKey {
        let key = &self.task.submission.key;
        CommandKey::of(&key.instance, key.action.function(), &self.encoded_action)
    }

    /// The scope of the action's client; empty for none.
    pub fn scope(&self) -> &str {
        self.task.submission.key.restrictions.scope.as_deref().unwrap_or_default()
    }

    /// Whether the cluster runs the action to check an earlier result.
    pub(crate) fn is_recheck(&self) -> bool {
        self.scope() == Scoped::RECHECK
    }

    /// Converts a failure to stage its inputs. A client is told of all missing blobs at once.
    pub(crate) async fn staging_error(&self, error: bbb_staging::Error) -> Error {
        match error {
            bbb_staging::Error::Unsuitable(why) => Error::Retry(RetryCause::WorkerSettings, why),
            bbb_staging::Error::Fault { what, source } => Error::Fault { what, source },
            bbb_staging::Error::Missing(found) => {
                match all_missing(&self.stores, &self.action).await {
                    Ok(Error::Missing(all)) => Error::Missing([vec![found], all].concat()),
                    Ok(error) | Err(error) => error,
                }
            }
        }
    }
}

/// An encoded message: from the task if it came with it, otherwise from the CAS.
async fn read_message(task: &Task, stores: &Stores, digest: Digest) -> Result<Bytes, Storage> {
    match task.submission.blobs.get(digest) {
        Some(bytes) => Ok(bytes),
        None => stores.cas.get_bytes(digest, MAX_MESSAGE_BYTES).await,
    }
}

async fn all_missing(stores: &Stores, action: &Action) -> Result<Error, Error> {
    let tree = stores.trees.missing(action.input_root).await;
    let mut missing = tree.map_err(|error| Error::tree("action.input_root_digest", error))?;
    let command = stores.cas.find_missing(&[action.command]).await;
    missing.extend(command.map_err(|error| Error::storage("look for the command", error))?);
    Ok(Error::Missing(missing))
}
