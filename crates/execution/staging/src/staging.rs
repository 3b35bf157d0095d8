//! [`Staging`], the crate's entry point: chooses between a plain folder and an overlay, and runs
//! the steps `plan`, `layout` and `fill`.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use bbb_disk::ExternalEntries;
use bbb_lifecycle::TaskGroup;
use bbb_reads::ReadSet;
use bbb_reapi::{NodeProperties, OutputPath};
use bbb_sandbox_api::ExecRoot;
use tokio::time::{Instant, timeout_at};

use crate::{
    error::{Error, blocking},
    fetch::BlobSources,
    fill::UnwrittenFiles,
    input_tree::InputTree,
    inputs::{ActionSpace, StagedInputs},
    layout::FileCreation,
    method::{StagingChoice, StagingMethod},
    node::split,
    os,
    overlay::Overlay,
    plan::Plan,
    pool::{ActionLayers, LayerBudget, LayerPool, WhenFull},
    size::StagingCost,
    tools::ToolInodeCache,
    tree_writer::TreeWriter,
};

/// How long an action waits for others to release their layers, before it exceeds the budget.
const MAX_WAIT_FOR_SPACE: Duration = Duration::from_secs(30);

/// Stages the inputs of one worker's actions.
pub struct Staging {
    choice: StagingChoice,
    pool: Option<Arc<LayerPool>>,
    tools: Option<Arc<ToolInodeCache>>,
}

/// A request to stage one action's inputs.
pub struct StagingRequest {
    /// The inputs.
    pub tree: InputTree,
    /// The directories that must exist; see [`InputTree::directories_to_make`].
    pub directories: Vec<OutputPath>,
    /// The declared outputs.
    pub outputs: Vec<OutputPath>,
    /// Whether it may share files with other actions, through an overlay or else hard links.
    pub may_share: bool,
    /// For lazy inputs in an overlay: selects the files to write before the command starts.
    pub prefetch: Option<ReadSet>,
    /// Where the content comes from.
    pub sources: BlobSources,
    /// The action's folder.
    pub space: Arc<dyn ActionSpace>,
}

impl Staging {
    /// Stages plain folders, until [`Self::share_layers`] is called.
    pub fn new(choice: StagingChoice) -> Self {
        Self { choice, pool: None, tools: None }
    }

    /// Keeps the layers of overlays in `folder`, which must be on the file system of `store` and
    /// counts against its limit. A task of `tasks` removes layers.
    ///
    /// # Errors
    /// If the folder cannot be created or read.
    pub fn share_layers(
        &mut self,
        folder: PathBuf,
        store: Arc<dyn ExternalEntries>,
        budget: LayerBudget,
        tasks: &TaskGroup,
    ) -> io::Result<()> {
        self.pool = Some(LayerPool::start(folder, store, budget, tasks)?);
        Ok(())
    }

    /// Lets plain folders reuse the inodes of tools, through hard links in `folder` that count in
    /// `store`.
    ///
    /// # Errors
    /// If the folder exists, or cannot be created.
    pub fn link_tools(
        &mut self,
        folder: PathBuf,
        store: Arc<dyn ExternalEntries>,
    ) -> io::Result<()> {
        self.tools = Some(ToolInodeCache::start(folder, store)?);
        Ok(())
    }

    /// The methods that this machine has.
    pub fn choice(&self) -> &StagingChoice {
        &self.choice
    }

    /// Whether `tree` can be staged as an overlay.
    pub fn can_overlay(&self, tree: &InputTree) -> bool {
        // The files of a layer are written and read after its directories have got their modes, so
        // no mode may deny access.
        self.choice.best() == StagingMethod::Overlays
            && self.pool.is_some()
            && !tree.totals().has_unreadable_entries
    }

    /// Whether copying `tree` takes no longer than copying so many small `files`.
    pub fn is_as_small_as(tree: &InputTree, files: u64) -> bool {
        StagingCost::of_tree(tree.totals()).weight
            <= files.saturating_add(StagingCost::ONE_ENTRY.weight)
    }

    /// Returns the staged inputs, and how many of their bytes were not on this machine.
    ///
    /// # Errors
    /// [`Error::Missing`] names only one of the missing blobs.
    pub async fn stage(&self, request: StagingRequest) -> Result<(Arc<StagedInputs>, u64), Error> {
        match &self.pool {
            Some(pool) if request.may_share && self.can_overlay(&request.tree) => {
                stage_overlay(pool, Arc::new(request)).await
            }
            _ => {
                let link_owner = self.choice.link_owner().filter(|_| request.may_share);
                let tools =
                    self.tools.as_ref().filter(|_| request.may_share && link_owner.is_none());
                stage_plain(request, link_owner, tools).await
            }
        }
    }
}

async fn stage_plain(
    request: StagingRequest,
    link_owner: Option<u32>,
    tools: Option<&Arc<ToolInodeCache>>,
) -> Result<(Arc<StagedInputs>, u64), Error> {
    let StagingRequest { tree, directories, mut sources, space, .. } = request;
    // Only hard links need the store's files to be pinned.
    sources.files.take_if(|_| link_owner.is_none());
    // Links and clones cannot fill an existing file, and a declared mode may deny access. Then
    // files are created with their content, and directories get their modes and times last.
    let is_finished_late = link_owner.is_some()
        || tools.is_some()
        || os::CLONES_BY_NAME
        || tree.totals().has_unreadable_entries;
    let file_creation =
        if is_finished_late { FileCreation::WithContent } else { FileCreation::WithDirectories };
    let (inputs, unwritten, plan, mut writer) = blocking(move || {
        let folder = space.make_plain().map_err(root_error)?;
        let mut writer = TreeWriter::open(&folder).map_err(root_error)?;
        let plan = Plan::new(&tree, /* base */ None, /* take_spare */ &mut |_| None);
        plan.lay_out(&mut writer, file_creation)?;
        make_directories(&mut writer, &tree, &directories).map_err(root_error)?;
        if !is_finished_late {
            plan.finish_directories(&mut writer)?;
        }
        let inputs = Arc::new(StagedInputs {
            root: Arc::clone(plan.root()),
            top: folder.as_path().into(),
            exec_root: ExecRoot::Plain(folder),
            delta: None,
            base: None,
            file_creation,
            link_owner,
            sources,
            space,
        });
        Ok((Arc::clone(&inputs), inputs.unwritten(None), plan, writer))
    })
    .await?;
    let fetched_bytes = match tools {
        Some(tools) => tools.fill(&inputs, unwritten).await?,
        None => inputs.fill(unwritten).await?,
    };
    if !is_finished_late {
        return Ok((inputs, fetched_bytes));
    }
    blocking(move || plan.finish_directories(&mut writer).map(|()| (inputs, fetched_bytes))).await
}

/// Makes those of `directories` that are no inputs, with the mode and time of inputs.
fn make_directories(
    writer: &mut TreeWriter,
    tree: &InputTree,
    directories: &[OutputPath],
) -> io::Result<()> {
    let new: Vec<_> = directories.iter().filter(|path| tree.at(path).is_none()).collect();
    for (parent, name) in new.iter().map(|path| split(path.as_str())) {
        match writer.make_directory(parent, name) {
            // Where case is ignored, an output may spell an input directory differently.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made?,
        }
    }
    new.iter().try_for_each(|path| writer.set_properties(path.as_str(), NodeProperties::default()))
}

async fn stage_overlay(
    pool: &Arc<LayerPool>,
    request: Arc<StagingRequest>,
) -> Result<(Arc<StagedInputs>, u64), Error> {
    let deadline = Instant::now() + MAX_WAIT_FOR_SPACE;
    let (inputs, unwritten) = loop {
        let released = pool.released.notified();
        let when_full = if Instant::now() < deadline { WhenFull::Wait } else { WhenFull::Exceed };
        let (pool, request) = (Arc::clone(pool), Arc::clone(&request));
        let attempt = blocking(move || {
            let action_layers =
                pool.layers_for(&request.sources.instance, &request.tree, when_full)?;
            action_layers.map(|action_layers| prepare_overlay(action_layers, &request)).transpose()
        });
        match attempt.await? {
            Some(prepared) => break prepared,
            None => drop(timeout_at(deadline, released).await),
        }
    };
    for guard in inputs.guards() {
        guard.count_in_store().await;
    }
    let fetched_bytes = inputs.fill(unwritten).await?;
    Ok((inputs, fetched_bytes))
}

fn prepare_overlay(
    action_layers: ActionLayers,
    request: &StagingRequest,
) -> Result<(Arc<StagedInputs>, UnwrittenFiles), Error> {
    let folders = request.space.make_overlay().map_err(root_error)?;
    let planned = action_layers.plan.iter().flat_map(|plan| &plan.directories);
    let layers = action_layers.delta.iter().chain([&action_layers.base]);
    let overlay = Overlay {
        tree: &request.tree,
        layers: layers.map(|guard| guard.layer.path.to_path_buf()).collect(),
        merged: planned.filter(|planned| planned.node.from_base.is_some()).collect(),
        directories: &request.directories,
        outputs: &request.outputs,
    };
    // Another program may have moved the base away, which no watch reports. After an error, no
    // further action gets it.
    let exec_root = overlay.prepare(folders).inspect_err(|_| action_layers.base.retire());
    let inputs = Arc::new(StagedInputs {
        exec_root: exec_root.map_err(root_error)?,
        root: action_layers.root,
        top: Arc::clone(&action_layers.delta.as_ref().unwrap_or(&action_layers.base).layer.path),
        delta: action_layers.delta,
        base: Some(action_layers.base),
        file_creation: FileCreation::WithDirectories,
        link_owner: None,
        sources: request.sources.clone(),
        space: Arc::clone(&request.space),
    });
    let unwritten = inputs.unwritten(request.prefetch.as_ref());
    Ok((inputs, unwritten))
}

fn root_error(error: io::Error) -> Error {
    Error::fault("create the exec root", error)
}
