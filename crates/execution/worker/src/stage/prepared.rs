//! [`PreparedAction`]: an action with its staged exec root, image and devices, which a
//! [`Stager`](crate::Stager) hands to a [`CommandRunner`](crate::CommandRunner).

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bbb_digest::Digest;
use bbb_inventory::ToolUse;
use bbb_sandbox_api::{ExecRoot, ImageRoot, Network, Sandbox, User};
use bbb_scheduler::{Staged, Task};
use bbb_staging::StagedInputs;

use crate::{
    error::{Error, blocking_io},
    folder::{
        cleanup::{ActionFolder, SharedFolder},
        parts::FolderPart,
    },
    load::LoadedAction,
    note::Note,
    run::{devices::DeviceGrant, sandbox_cache::CacheGuard},
    stage::{damage_check::DiskDamageCheck, image::StagedImage, input_layer::InputLayer},
};

/// A task whose exec root is complete. Dropping it releases the action's folder.
pub struct PreparedAction {
    /// The action that was staged.
    pub loaded: Arc<LoadedAction>,
    /// The files that the command gets, and in which its outputs are looked for.
    pub root: ExecRoot,
    /// How many bytes the action needs and how many were fetched, for the scheduler.
    pub staged: Staged,
    /// The ids that the command sees as its own.
    pub user: User,
    /// What the worker has to say about this execution.
    pub notes: Vec<Note>,
    /// The image that the command runs in.
    pub image: Option<StagedImage>,
    /// The FUSE layer that records the command's reads or serves lazy inputs, if it has one.
    pub input_layer: Option<Arc<dyn InputLayer>>,
    /// Runs the command in the place of the worker's usual sandbox.
    pub sandbox: Option<Arc<dyn Sandbox>>,
    /// The staged files behind `root`.
    pub inputs: Arc<StagedInputs>,
    /// For an action that asks for a persistent worker: a text that says whether one ran it, or why
    /// none did.
    pub(crate) persistent_worker: Option<String>,
    /// Set while the command runs, if it takes counted resources.
    pub(crate) devices: Option<Arc<DeviceGrant>>,
    /// The network that the command gets.
    pub network: Network,
    /// Set from the start of the command, unless the action names an image.
    pub(crate) tool_use: Option<Arc<ToolUse>>,
    /// The folders of `--sandbox_cache`, if the command gets them.
    pub(crate) cache: Option<Arc<CacheGuard>>,
    /// The action's own folder.
    pub folder: SharedFolder,
    /// Fails once the disk has lost writes since the action was staged.
    pub damage_check: DiskDamageCheck,
}

impl PreparedAction {
    /// An action with nothing but its inputs.
    pub(crate) fn new(
        loaded: Arc<LoadedAction>,
        inputs: Arc<StagedInputs>,
        staged: Staged,
        folder: SharedFolder,
        damage_check: DiskDamageCheck,
    ) -> Self {
        Self {
            notes: ignored_note(&loaded).into_iter().collect(),
            loaded,
            root: inputs.exec_root().clone(),
            staged,
            user: User::DEFAULT,
            image: None,
            input_layer: None,
            sandbox: None,
            inputs,
            persistent_worker: None,
            devices: None,
            network: Network::Loopback,
            tool_use: None,
            cache: None,
            folder,
            damage_check,
        }
    }

    /// The command's use of the host's tools, unless it runs in an image.
    pub fn host_tools(&self) -> Option<&Arc<ToolUse>> {
        self.tool_use.as_ref().filter(|_| self.image.is_none())
    }

    /// The task as the scheduler sent it.
    pub fn task(&self) -> &Task {
        &self.loaded.task
    }

    /// The digest of the `Action` message.
    pub fn action_digest(&self) -> Digest {
        self.task().submission.key.action
    }

    /// How long the command may run.
    pub fn timeout(&self) -> Duration {
        self.task().submission.timeout
    }

    /// The empty file to which the runner appends the command's stdout.
    pub fn stdout(&self) -> PathBuf {
        self.folder.part(FolderPart::Stdout)
    }

    /// The empty file to which the runner appends the command's stderr.
    pub fn stderr(&self) -> PathBuf {
        self.folder.part(FolderPart::Stderr)
    }

    /// The action's folder. Whatever is added there counts as the action's disk usage, and is
    /// removed with it.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Whether the command runs in an image.
    pub const fn has_image(&self) -> bool {
        self.image.is_some()
    }

    /// Makes `image` the root of the command.
    ///
    /// # Errors
    /// If the folders for the command's changes to the image cannot be created.
    pub async fn set_image(&mut self, image: StagedImage) -> Result<(), Error> {
        let folder = Arc::clone(&self.folder);
        blocking_io("create the overlay of the image", move || folder.make_image_parts()).await?;
        self.image = Some(image);
        Ok(())
    }

    /// The image as the sandbox needs it, with the command's changes going to `folder`.
    pub fn image_root(&self, folder: &ActionFolder) -> Option<ImageRoot> {
        Some(ImageRoot {
            files: self.image.as_ref()?.files.clone(),
            upper: folder.part(FolderPart::ImageUpper),
            work: folder.part(FolderPart::ImageWork),
        })
    }

    /// The arguments of the first process: any entry point of the image, and then the command's.
    pub fn arguments(&self) -> impl Iterator<Item = &String> {
        self.image.iter().flat_map(|image| &image.entrypoint).chain(&self.loaded.command.arguments)
    }

    /// The devices that the action names, and those that have come with its resources.
    pub(crate) fn device_paths(&self) -> Vec<PathBuf> {
        let named = self.loaded.options.devices.keys().map(PathBuf::from);
        named.chain(self.devices.iter().flat_map(|grant| grant.paths.clone())).collect()
    }

    /// The texts to mask in what the command prints.
    pub(crate) fn secret_values(&self) -> Vec<String> {
        self.task().submission.secrets.expose().iter().map(|(_, value)| value.clone()).collect()
    }

    /// The variables of the image, the command and the secrets. Of equal names the latter wins.
    pub fn environment(&self) -> impl Iterator<Item = &(String, String)> {
        let own = &self.loaded.command.environment;
        let defaults = self.image.iter().flat_map(|image| &image.environment);
        let public =
            defaults.filter(|(name, _)| !own.iter().any(|(set, _)| set == name)).chain(own);
        let secrets = &self.loaded.task.submission.secrets;
        public.filter(|(name, _)| !secrets.contains(name)).chain(secrets.expose())
    }
}

/// Says which properties had no effect.
fn ignored_note(loaded: &LoadedAction) -> Option<Note> {
    let names = &loaded.ignored_properties;
    let note = || format!("ignored platform properties: {}", names.join(", "));
    (!names.is_empty()).then(note).map(Note::Circumstance)
}
