//! [`Staging`], the crate's entry point: chooses between a plain folder and an overlay, and runs
//! the steps `plan`, `layout` and `fill`.

use std::{io, path::PathBuf, sync::Arc};

use bbb_disk::ExternalEntries;
use bbb_lifecycle::TaskGroup;

use crate::{
    error::Error,
    fill::UnwrittenFiles,
    input_tree::InputTree,
    inputs::StagedInputs,
    layout::FileCreation,
    method::{StagingChoice, StagingMethod},
    overlay::Overlay,
    plain::PlainFolder,
    pool::{ActionLayers, LayerBudget, LayerPool, PoolKey},
    request::{Pooling, Sharing, StagingRequest},
    size::StagingCost,
    tools::ToolInodeCache,
};

/// Stages the inputs of one worker's actions.
pub struct Staging {
    choice: StagingChoice,
    pool: Option<Arc<LayerPool>>,
    tools: Option<Arc<ToolInodeCache>>,
}

impl Staging {
    /// Stages new copies, until [`Self::share_layers`] is called.
    pub fn new(choice: StagingChoice) -> Self {
        Self { choice, pool: None, tools: None }
    }

    /// Keeps staged trees in `folder`, which must be on the file system of `store` and counts
    /// against its limit. A task of `tasks` removes layers.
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
        match (request.sharing.clone(), &self.pool) {
            (Sharing::AtOnce, Some(pool)) if self.can_overlay(&request.tree) => {
                stage_overlay(pool, request).await
            }
            (Sharing::AtOnce, _) => {
                let link_owner = self.choice.link_owner();
                let tools = self.tools.clone().filter(|_| link_owner.is_none());
                PlainFolder { link_owner, tools, ..PlainFolder::default() }.stage(request).await
            }
            (Sharing::InTurn(pooling), Some(pool))
                if !request.tree.totals().has_unreadable_entries =>
            {
                let may_overlay = self.can_overlay(&request.tree)
                    && request.tree.directory().properties.unix_mode.is_none();
                let Some((small, large)) =
                    request.tree.split(pooling.max_bytes).filter(|_| may_overlay)
                else {
                    return stage_pooled(pool, request, pooling, /* below */ None).await;
                };
                let (small, large) = request.split(small, large);
                let (below, large_bytes) = stage_overlay(pool, large).await?;
                let (inputs, small_bytes) = stage_pooled(pool, small, pooling, Some(below)).await?;
                Ok((inputs, large_bytes + small_bytes))
            }
            _ => PlainFolder::default().stage(request).await,
        }
    }
}

async fn stage_pooled(
    pool: &Arc<LayerPool>,
    request: StagingRequest,
    Pooling { group, copied_files, .. }: Pooling,
    below: Option<Arc<StagedInputs>>,
) -> Result<(Arc<StagedInputs>, u64), Error> {
    let mut folder = PlainFolder { below, ..PlainFolder::default() };
    if !Staging::is_as_small_as(&request.tree, copied_files) {
        let key = pool_key(&request, Some(group));
        let (tree, directories) = (request.tree.clone(), request.directories.clone());
        let has_layers = folder.below.is_some();
        let lent = pool.with_space(&request.tree, move |pool, when_full| {
            Ok(pool.lend(&key, &tree, &directories, has_layers, when_full))
        });
        folder.pooled = Some(lent.await?);
    }
    folder.stage(request).await
}

async fn stage_overlay(
    pool: &Arc<LayerPool>,
    request: StagingRequest,
) -> Result<(Arc<StagedInputs>, u64), Error> {
    let key = pool_key(&request, /* group */ None);
    let tree = request.tree.clone();
    let request = Arc::new(request);
    let prepared = pool.with_space(&tree, move |pool, when_full| {
        let layers = pool.layers_for(&key, &request.tree, request.times, when_full)?;
        layers.map(|layers| prepare_overlay(layers, &request)).transpose()
    });
    let (inputs, unwritten) = prepared.await?;
    for guard in inputs.guards() {
        guard.count_in_store().await;
    }
    let fetched_bytes = inputs.fill(unwritten).await?;
    Ok((inputs, fetched_bytes))
}

fn pool_key(request: &StagingRequest, group: Option<String>) -> PoolKey {
    let instance = request.sources.instance.clone();
    PoolKey { instance, group, times: request.times.if_shareable() }
}

fn prepare_overlay(
    action_layers: ActionLayers,
    request: &StagingRequest,
) -> Result<(Arc<StagedInputs>, UnwrittenFiles), Error> {
    let folders = request.space.make_overlay().map_err(Error::of_root)?;
    let planned = action_layers.plan.iter().flat_map(|plan| &plan.directories);
    let layers = action_layers.delta.iter().chain([&action_layers.base]);
    let overlay = Overlay {
        tree: &request.tree,
        layers: layers.map(|guard| guard.layer.path.to_path_buf()).collect(),
        merged: planned.filter(|planned| planned.node.from_base.is_some()).collect(),
        directories: &request.directories,
        outputs: &request.outputs,
        times: request.times,
    };
    // Another program may have moved the base away, which no watch reports. After an error, no
    // further action gets it.
    let exec_root = overlay.prepare(folders).inspect_err(|_| action_layers.base.retire());
    let inputs = Arc::new(StagedInputs {
        exec_root: exec_root.map_err(Error::of_root)?,
        root: action_layers.root,
        top: Arc::clone(&action_layers.delta.as_ref().unwrap_or(&action_layers.base).layer.path),
        delta: action_layers.delta,
        base: Some(action_layers.base),
        file_creation: FileCreation::WithDirectories,
        loan: None,
        below: None,
        times: request.times,
        link_owner: None,
        sources: request.sources.clone(),
        space: Arc::clone(&request.space),
    });
    let unwritten = inputs.unwritten(request.prefetch.as_ref());
    Ok((inputs, unwritten))
}
