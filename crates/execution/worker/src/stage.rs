//! The second stage: builds the exec root for a validated task. [`Stager`] is its interface.
//!
//! A small tree is copied into a plain folder, because mounting an overlay makes the kernel create
//! about ten files and directories. Actions can also request a plain folder (see `staging_method`).

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bbb_disk::ExternalEntries;
use bbb_lifecycle::TaskGroup;
use bbb_platform::names::PERSISTENT_WORKER_KEY;
use bbb_reads::{Entry, ReadSet};
use bbb_reapi::{NodeProperties, OutputPath};
use bbb_sandbox_api::{ExecRoot, Probe};
use bbb_scheduler::{Staged, TOOL_PART_BYTES};
use bbb_store::LocalFiles;

use crate::{
    bases::{Bases, OverlayPlan},
    cleanup::{Cleaner, SharedFolder},
    error::{Error, blocking, within},
    executor::Report,
    fill::{Filling, Sources, lay_out},
    folded_names,
    folder_parts::FolderPart,
    inodes::UsedInodes,
    input_layer::InputLayer,
    layer::Layer,
    lazy_inputs::LazyInputs,
    lease_holder::LeaseHolder,
    load::LoadedAction,
    lost_writes::LostWrites,
    prepared::Prepared,
    replicas::Replicas,
    settings::Settings,
    staging_method::{StagingChoice, StagingMethod},
    tree_writer::TreeWriter,
};

/// Laying out a tree of this many nodes is too quick to need a blocking thread.
const INLINE_NODES: u64 = 1000;

/// Builds exec roots, either directly or by wrapping another stager to add to its work.
#[async_trait]
pub trait Stager: Send + Sync + 'static {
    /// Builds the exec root of `loaded`. Runs before the task has a slot. Each stager sets a deadline for its own work.
    ///
    /// Dropping the future cancels the staging. Work that outlives the future must hold a clone of `report`.
    ///
    /// # Errors
    /// The variant decides whether the client gets the error or the task is retried.
    async fn stage(&self, loaded: LoadedAction, report: &Report) -> Result<Prepared, Error>;
}

/// The innermost stager: gives each action a folder, and stages the input tree there.
pub struct InputStager {
    /// The available staging methods.
    pub(crate) staging_choice: StagingChoice,
    pub(crate) cleaner: Arc<Cleaner>,
    /// Small trees with up to this many files are copied instead of mounted as an overlay.
    copied_files: usize,
    /// Whether the file system of the exec roots ignores case.
    ignores_case: bool,
    /// How many blobs are transferred at once.
    concurrency: usize,
    /// See [`Settings::fetch_deadline`].
    deadline: Duration,
    /// See [`Settings::input_root`].
    input_root: Option<PathBuf>,
    has_persistent_workers: bool,
    /// Has the files to link to.
    holder: Arc<dyn LeaseHolder>,
    /// The trees that are staged already.
    pub(crate) bases: Option<Arc<Bases>>,
    /// Cached copies of large blobs that trees have at several paths.
    pub(crate) replicas: Option<Arc<Replicas>>,
    /// The store on the file system of the exec root.
    pub(crate) store: Option<Arc<dyn ExternalEntries>>,
}

/// The shared base below an action's own layer. The default stands for none.
#[derive(Default)]
struct BelowLayer {
    tree: Option<PathBuf>,
    whiteout: Option<PathBuf>,
    inodes: Arc<UsedInodes>,
    fetched_bytes: u64,
}

#[async_trait]
impl Stager for InputStager {
    async fn stage(&self, loaded: LoadedAction, report: &Report) -> Result<Prepared, Error> {
        self.stage_below(None, loaded, report).await
    }
}

impl InputStager {
    /// Takes over the worker's folder and probes the staging methods. Cleanup runs in `tasks`.
    pub(crate) fn start(
        settings: &Settings,
        holder: Arc<dyn LeaseHolder>,
        probe: &Probe,
        tasks: &TaskGroup,
    ) -> io::Result<Self> {
        // Reuse is safe if an action can only reach the parts mounted for it.
        let spare = if probe.capabilities.isolates_files { settings.spare_folders } else { 0 };
        // The cleaner creates the folder in which the staging methods are probed.
        let cleaner = Cleaner::start(settings.folder.clone(), spare, tasks)?;
        Ok(Self {
            staging_choice: StagingChoice::find(&settings.folder, probe, settings.hard_link_inputs),
            cleaner: Arc::new(cleaner),
            copied_files: settings.copied_files,
            ignores_case: folded_names::ignores_case(&settings.folder),
            concurrency: settings.download_concurrency,
            deadline: settings.fetch_deadline,
            input_root: settings.input_root.clone(),
            has_persistent_workers: settings.persistent_workers > 0,
            holder,
            bases: None,
            replicas: None,
            store: None,
        })
    }

    /// Whether the action may run below an [`InputLayer`].
    pub fn allows_layer(&self, loaded: &LoadedAction) -> bool {
        let point = loaded.options.input_root.as_deref().map(Path::new);
        // The sandbox's own mounts depend on a tree at `/`, and a persistent worker does not use the staged tree.
        let needs_whole_tree = point.or(self.input_root.as_deref()) == Some(Path::new("/"))
            || self.has_persistent_workers && loaded.inputs.totals().has_tools;
        // A recheck is the plain run that others are compared with. A failure of the layer needs a retry.
        let must_be_plain = loaded.is_recheck() || loaded.task.submission.runs_once;
        self.method(loaded, /* has_layer */ true) == StagingMethod::Overlays
            && !needs_whole_tree
            && !must_be_plain
    }

    /// Stages an action, below `input_layer` if there is one. [`Self::allows_layer`] must then be true.
    ///
    /// # Errors
    /// As [`Stager::stage`].
    pub async fn stage_below(
        &self,
        input_layer: Option<Arc<dyn InputLayer>>,
        loaded: LoadedAction,
        report: &Report,
    ) -> Result<Prepared, Error> {
        let task = &loaded.task;
        let links = self.holder.local_files(task);
        let folder_name = format!("{}-{}", task.operation, task.attempt);
        if let Some(store) = &self.store {
            self.cleaner.check_spares(store.damage_count());
        }
        let method = self.method(&loaded, input_layer.is_some());
        let part = input_layer.as_ref().and_then(|layer| layer.ahead());
        let is_lazy = part.is_some();
        let prepared = within("fetching inputs", self.deadline, async {
            let folder = Arc::new(self.cleaner.folder(&folder_name, report).await?);
            self.stage_in(folder, loaded, method, part, links.as_deref()).await
        })
        .await?;
        let lazy_inputs = is_lazy.then(|| LazyInputs {
            loaded: Arc::clone(&prepared.loaded),
            folder: Arc::clone(&prepared.folder),
            links,
            replicas: self.replicas.clone(),
            file_options: self.staging_choice.file_options(),
            concurrency: self.concurrency,
        });
        Ok(Prepared { input_layer, lazy_inputs: lazy_inputs.map(Arc::new), ..prepared })
    }

    /// Stages the inputs that `part` selects, or else all, in `folder`.
    async fn stage_in(
        &self,
        folder: SharedFolder,
        loaded: LoadedAction,
        method: StagingMethod,
        part: Option<Arc<ReadSet>>,
        links: Option<&dyn LocalFiles>,
    ) -> Result<Prepared, Error> {
        let lost_writes = LostWrites::from_now(self.store.as_ref());
        let loaded = Arc::new(loaded);
        let sources = self.sources(&loaded, method, links);
        let (below, layer) = match part {
            Some(part) => (BelowLayer::default(), selected_layer(&loaded, part).await?),
            None => self.plan_layer(&folder, &loaded, method, sources).await?,
        };
        let layer = Arc::new(layer);
        let (root, parts) = plan_root(&folder, method, below.tree, &layer);
        let prepare = {
            let loaded = Arc::clone(&loaded);
            let folder = Arc::clone(&folder);
            let root = root.clone();
            let layer = Arc::clone(&layer);
            let ignores_case = self.ignores_case;
            move || {
                if ignores_case {
                    folded_names::check_case(&layer)?;
                }
                let fault =
                    |error| Error::fault(format!("create {}", folder.path().display()), error);
                folder.make(&parts).map_err(fault)?;
                make_command_directories(&loaded, &root)?;
                lay_out(&layer, &inputs_of(&root), below.whiteout.as_deref())?;
                folded_names::check_directories(&layer, &inputs_of(&root))
            }
        };
        let filling = Filling {
            layer,
            sources,
            below: &below.inodes,
            to: inputs_of(&root),
            blobs: folder.blobs(),
            guard: Arc::clone(&folder) as _,
            parent_exists: folder.is_reused(),
            keep_pins: false,
        };
        let filled = or_all_missing(&loaded, filling.fill(prepare).await).await?;
        let fetched_bytes = below.fetched_bytes + filled.fetched_bytes;
        let staged = Staged { needed_bytes: needed_bytes(&loaded), fetched_bytes };
        Ok(Prepared::new(loaded, root, staged, folder, lost_writes))
    }

    /// Divides the inputs into a shared base, if there is one, and the layer to write. `folder` pins the base.
    async fn plan_layer(
        &self,
        folder: &SharedFolder,
        loaded: &Arc<LoadedAction>,
        method: StagingMethod,
        sources: Sources<'_>,
    ) -> Result<(BelowLayer, Layer), Error> {
        let plan = match (method, &self.bases, sources.links) {
            (StagingMethod::Overlays, Some(bases), Some(_)) => {
                or_all_missing(loaded, bases.overlay_plan(&loaded.inputs, sources).await).await?
            }
            _ => None,
        };
        let Some(OverlayPlan { base, layer, fetched_bytes }) = plan else {
            return Ok((BelowLayer::default(), whole_layer(loaded).await?));
        };
        let below = BelowLayer {
            tree: Some(base.tree()),
            whiteout: Some(base.whiteout()),
            inodes: base.inodes(),
            fetched_bytes,
        };
        folder.pin_base(base);
        Ok((below, layer))
    }

    fn method(&self, loaded: &LoadedAction, has_layer: bool) -> StagingMethod {
        // A layer needs an overlay, and can spare a run as soon as one input may stay unread.
        let copied_files = if has_layer { self.copied_files.min(1) } else { self.copied_files };
        self.staging_choice.choose(&loaded.options, loaded.inputs.totals(), copied_files)
    }

    fn sources<'a>(
        &'a self,
        loaded: &'a LoadedAction,
        method: StagingMethod,
        links: Option<&'a dyn LocalFiles>,
    ) -> Sources<'a> {
        let may_link = matches!(method, StagingMethod::Overlays | StagingMethod::HardLinks);
        Sources {
            instance: &loaded.task.submission.key.instance,
            stores: &loaded.stores,
            links: links.filter(|_| may_link),
            replicas: self.replicas.as_ref(),
            file_options: self.staging_choice.file_options(),
            concurrency: self.concurrency,
        }
    }
}

/// The size of the inputs as the scheduler counts them, with a persistent worker among them.
fn needed_bytes(loaded: &LoadedAction) -> u64 {
    let tool_bytes = loaded.properties().get(PERSISTENT_WORKER_KEY).map_or(0, |_| TOOL_PART_BYTES);
    loaded.inputs.totals().bytes.saturating_add(tool_bytes)
}

/// Extends a `Missing` error to all missing blobs of the action.
pub(crate) async fn or_all_missing<T>(
    loaded: &LoadedAction,
    done: Result<T, Error>,
) -> Result<T, Error> {
    match done {
        Err(Error::Missing(found)) => Err(loaded.missing(&found).await?),
        done => done,
    }
}

/// The layer with all inputs.
pub(crate) async fn whole_layer(loaded: &LoadedAction) -> Result<Layer, Error> {
    if loaded.inputs.totals().nodes <= INLINE_NODES {
        return Ok(Layer::whole(&loaded.inputs));
    }
    let inputs = loaded.inputs.clone();
    blocking("plan a tree's layout", move || Ok(Layer::whole(&inputs))).await
}

/// The layer with the inputs that `part` selects.
async fn selected_layer(loaded: &LoadedAction, part: Arc<ReadSet>) -> Result<Layer, Error> {
    let inputs = loaded.inputs.clone();
    blocking("plan a tree's layout", move || Ok(Layer::selected(&inputs, &part))).await
}

/// The exec root of an action, and the parts of its folder that have to be made.
fn plan_root(
    folder: &SharedFolder,
    method: StagingMethod,
    base: Option<PathBuf>,
    layer: &Layer,
) -> (ExecRoot, Vec<FolderPart>) {
    let mut parts = vec![FolderPart::Temporary, FolderPart::Stdout, FolderPart::Stderr];
    let root = match method {
        StagingMethod::Reflinks | StagingMethod::HardLinks | StagingMethod::Copies => {
            parts.push(FolderPart::Root);
            ExecRoot::Plain(folder.part(FolderPart::Root))
        }
        StagingMethod::Overlays => {
            parts.extend([FolderPart::Upper, FolderPart::Work]);
            let mut lowers = Vec::new();
            if base.is_none() || !layer.is_empty() {
                parts.push(FolderPart::Lower);
                lowers.push(folder.part(FolderPart::Lower));
            }
            lowers.extend(base);
            let upper = folder.part(FolderPart::Upper);
            let work = folder.part(FolderPart::Work);
            ExecRoot::Overlay { lowers, upper, work }
        }
    };
    (root, parts)
}

/// Where the layer of an action's own inputs goes.
fn inputs_of(root: &ExecRoot) -> PathBuf {
    match root {
        ExecRoot::Plain(path) => path.clone(),
        // An overlay has at least one lower layer.
        ExecRoot::Overlay { lowers, .. } => lowers.first().cloned().unwrap_or_default(),
    }
}

/// Makes the working directory and the parents of outputs, with the same mode and time as inputs.
fn make_command_directories(loaded: &LoadedAction, root: &ExecRoot) -> Result<(), Error> {
    let (to, is_upper) = match root {
        ExecRoot::Plain(path) => (path, false),
        ExecRoot::Overlay { upper, .. } => (upper, true),
    };
    let mut writer =
        TreeWriter::open(to.clone()).map_err(|error| Error::fault("open the exec root", error))?;
    for path in &loaded.directories {
        let made = writer.make_directory(path.as_str());
        made.map_err(|error| Error::fault(format!("create the directory {path}"), error))?;
    }
    for path in loaded.directories.iter().rev().chain([&OutputPath::default()]) {
        let properties = match loaded.inputs.at(path) {
            // A directory of the upper layer hides the properties of the input below it.
            Some(Entry::Directory(input)) if is_upper => input.directory().properties,
            // In a plain folder, input directories get their properties after they are filled.
            Some(_) => continue,
            None => NodeProperties::default(),
        };
        let set = writer.set_properties(path.as_str(), properties);
        set.map_err(|error| Error::fault("set the properties of a directory", error))?;
    }
    Ok(())
}
