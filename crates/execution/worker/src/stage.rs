//! The second stage: builds the exec root for a validated task. [`Stager`] is its interface.

pub(crate) mod damage_check;
pub(crate) mod image;
pub(crate) mod input_layer;
mod policy;
pub(crate) mod prepared;

use std::{io, path::Path, sync::Arc};

use bbb_disk::ExternalEntries;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_platform::names::PERSISTENT_WORKER_KEY;
use bbb_reads::ReadSet;
use bbb_sandbox_api::SandboxFeatures;
use bbb_scheduler::{LayerUse, Staged, TOOL_PART_BYTES};
use bbb_staging::{BlobSources, Sharing, Staging, StagingChoice, StagingRequest};

use self::{damage_check::DiskDamageCheck, policy::StagingPolicy, prepared::PreparedAction};
use crate::{
    coordinator::Coordinator,
    error::{Error, within},
    executor::TaskReporter,
    folder::cleanup::Cleaner,
    load::LoadedAction,
    settings::Settings,
};

/// Builds exec roots, either directly or by wrapping another stager to add to its work.
#[dyn_async]
pub trait Stager: Send + Sync + 'static {
    /// Builds the exec root of `loaded`. Runs before the task has a slot. Each stager sets a
    /// deadline for its own work.
    ///
    /// Dropping the future cancels the staging. Work that outlives the future must hold a clone of
    /// `report`.
    ///
    /// # Errors
    /// The variant decides whether the client gets the error or the task is retried.
    async fn stage(
        &self,
        loaded: LoadedAction,
        report: &TaskReporter,
    ) -> Result<PreparedAction, Error>;
}

/// The innermost stager: gives each action a folder, and stages the input tree there.
pub struct InputStager {
    pub(crate) staging: Staging,
    pub(crate) cleaner: Arc<Cleaner>,
    policy: StagingPolicy,
    coordinator: Arc<dyn Coordinator>,
    /// The store on the file system of the exec root.
    pub(crate) store: Option<Arc<dyn ExternalEntries>>,
}

#[dyn_async]
impl Stager for InputStager {
    async fn stage(
        &self,
        loaded: LoadedAction,
        report: &TaskReporter,
    ) -> Result<PreparedAction, Error> {
        let sharing = self.policy.sharing(&loaded, &self.staging);
        self.prepare(loaded, sharing, None, report).await
    }
}

impl InputStager {
    /// Takes over the worker's folder and probes the staging methods. Cleanup runs in `tasks`.
    pub(crate) fn start(
        settings: &Settings,
        coordinator: Arc<dyn Coordinator>,
        features: &SandboxFeatures,
        tasks: &TaskGroup,
    ) -> io::Result<Self> {
        // Reusing folders is safe if an action can only reach the parts mounted for it.
        let spare = if features.capabilities.isolates_files { settings.spare_folders } else { 0 };
        // The cleaner creates the folder in which the staging methods are probed.
        let cleaner = Cleaner::start(settings.folder.clone(), spare, tasks)?;
        let policy = StagingPolicy { settings: settings.clone(), sandbox: features.capabilities };
        // A hard link cannot have a time of its own.
        let allows_hard_links = settings.hard_link_inputs && !policy.keeps_files();
        let choice = StagingChoice::find(&settings.folder, features, allows_hard_links);
        Ok(Self {
            staging: Staging::new(choice),
            cleaner: Arc::new(cleaner),
            policy,
            coordinator,
            store: None,
        })
    }

    /// Whether the action may run below an [`InputLayer`](crate::InputLayer), the FUSE layer that
    /// records reads and fetches inputs on demand.
    pub fn allows_input_layer(&self, loaded: &LoadedAction) -> bool {
        let settings = &self.policy.settings;
        let point = loaded.options.input_root.as_deref().map(Path::new);
        // The sandbox's own mounts depend on a tree at `/`, and a persistent worker does not use
        // the staged tree.
        let needs_whole_tree = point.or(settings.input_root.as_deref()) == Some(Path::new("/"))
            || settings.persistent_workers > 0 && loaded.inputs.totals().has_tools;
        let submission = &loaded.task.submission;
        let is_layer_forbidden = submission.layer_use == LayerUse::Never;
        // A failure that the layer may have caused needs a second attempt, without it.
        let has_fallback = !submission.runs_once && loaded.task.attempt == 1;
        // A layer can spare an execution or a download only if some input may stay unread, which is
        // unlikely for a single small file.
        let is_trivial = loaded.inputs.totals().files <= 1
            && Staging::is_as_small_as(&loaded.inputs, settings.copied_files);
        self.staging.can_overlay(&loaded.inputs)
            && has_fallback
            && (loaded.tolerates_overlay(settings) || self.policy.may_run_again(loaded))
            && !loaded.options.uses_docker_or_secrets()
            && !(loaded.options.plain_staging
                || needs_whole_tree
                || is_layer_forbidden
                || is_trivial)
    }

    /// Stages an action for which [`Self::allows_input_layer`] is true. With `prefetch`, which must
    /// include [`LoadedAction::add_own_reads`], only those files are written, and the layer must
    /// serve the others on demand.
    ///
    /// # Errors
    /// As [`Stager::stage`].
    pub async fn stage_for_input_layer(
        &self,
        loaded: LoadedAction,
        prefetch: Option<ReadSet>,
        report: &TaskReporter,
    ) -> Result<PreparedAction, Error> {
        self.prepare(loaded, Sharing::AtOnce, prefetch, report).await
    }

    async fn prepare(
        &self,
        loaded: LoadedAction,
        sharing: Sharing,
        prefetch: Option<ReadSet>,
        report: &TaskReporter,
    ) -> Result<PreparedAction, Error> {
        if let Some(store) = &self.store {
            self.cleaner.discard_spares_if_damaged(store.damage_count());
        }
        within("fetching inputs", self.policy.settings.fetch_deadline, async {
            let task = &loaded.task;
            let name = format!("{}-{}", task.operation, task.attempt);
            let folder = Arc::new(self.cleaner.folder(&name, report).await?);
            let damage_check = DiskDamageCheck::from_now(self.store.as_ref());
            let request = StagingRequest {
                tree: loaded.inputs.clone(),
                directories: loaded.directories.clone(),
                outputs: loaded.command.outputs.iter().map(|it| it.path.clone()).collect(),
                sharing,
                times: self.policy.times(&loaded),
                prefetch,
                sources: BlobSources {
                    instance: task.submission.key.instance.clone(),
                    stores: loaded.stores.clone(),
                    files: self.coordinator.local_files(task),
                    concurrency: self.policy.settings.download_concurrency,
                },
                space: Arc::clone(&folder) as _,
            };
            let (inputs, fetched_bytes) = match self.staging.stage(request).await {
                Ok(staged) => staged,
                Err(error) => return Err(loaded.staging_error(error).await),
            };
            let staged = Staged { needed_bytes: needed_bytes(&loaded), fetched_bytes };
            Ok(PreparedAction::new(Arc::new(loaded), inputs, staged, folder, damage_check))
        })
        .await
    }
}

/// The size of the inputs as the scheduler counts them. A persistent worker adds a fixed size,
/// which stands for the cost of starting it.
fn needed_bytes(loaded: &LoadedAction) -> u64 {
    let tool_bytes = loaded.properties().get(PERSISTENT_WORKER_KEY).map_or(0, |_| TOOL_PART_BYTES);
    loaded.inputs.totals().bytes.saturating_add(tool_bytes)
}
