//! The [`Stager`] that decides whether an action gets the FUSE layer. With lazy inputs, it
//! prefetches the files that the command read last time.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_reads::ReadSet;
use bbb_scheduler::LayerUse;
use bbb_store::LocalStore;
use bbb_worker::{Error, InputStager, LoadedAction, PreparedAction, Stager, TaskReporter};
use quick_cache::sync::Cache;
use tokio::time::timeout;

use crate::layer::Layer;

/// A tree is fetched whole if this machine lacks at most this much of it. A file counts as a block
/// at least.
const SMALL_BYTES: u64 = 4 << 20;
const BLOCK_BYTES: u64 = 4096;

/// How many files are looked for at once.
const BATCH_FILES: usize = 1024;

/// How many directories are remembered as fetched.
const MAX_FETCHED: usize = 16_384;

/// How long an action waits to learn what its command read last time.
const HISTORY_DEADLINE: Duration = Duration::from_secs(10);

/// What layers are used for. The default is no layers.
#[derive(Clone, Default)]
pub struct LayerSettings {
    /// Whether reads are recorded for reuse.
    pub records: bool,
    /// The store of this machine, if inputs that it lacks are fetched lazily.
    pub lazy: Option<Arc<dyn LocalStore>>,
    /// Where the layers are counted.
    pub counts: Arc<InputLayerCounts>,
}

/// How many actions have got a layer.
#[derive(Debug, Default)]
pub struct InputLayerCounts {
    /// Actions whose inputs were all prefetched.
    pub eager: AtomicU64,
    /// Actions with lazy inputs.
    pub lazy: AtomicU64,
}

/// Adds layers to the exec roots of an [`InputStager`].
pub struct LayerStager {
    inputs: InputStager,
    settings: LayerSettings,
    /// Directories of trees that were fetched whole. A stale entry is harmless: the directory is
    /// then fetched whole instead of lazily.
    fetched: Cache<(InstanceName, Digest), ()>,
}

impl LayerStager {
    /// Wraps `inputs`. Unless `settings` is the default, [`trial`](crate::trial) must have passed.
    pub fn new(inputs: InputStager, settings: LayerSettings) -> Self {
        Self { inputs, settings, fetched: Cache::new(MAX_FETCHED) }
    }

    /// The paths to prefetch; `None` for all.
    async fn paths_to_prefetch(&self, loaded: &LoadedAction) -> Option<ReadSet> {
        let store = self.settings.lazy.as_ref()?;
        if self.is_mostly_cached(store, loaded).await {
            return None;
        }
        let last = timeout(HISTORY_DEADLINE, last_reads(loaded)).await;
        let mut prefetch = last.ok()?.ok()?.unwrap_or_default();
        loaded.add_own_reads(&mut prefetch);
        (!prefetch.has_overflowed()).then_some(prefetch)
    }

    /// Whether fetching the whole tree costs little. Only directories that were not fetched before
    /// are checked.
    async fn is_mostly_cached(&self, store: &Arc<dyn LocalStore>, loaded: &LoadedAction) -> bool {
        let instance = &loaded.task.submission.key.instance;
        let cache = Arc::clone(store).local_cache(instance);
        let mut pending = vec![loaded.tree()];
        let mut visited = HashSet::new();
        let mut files = Vec::new();
        let mut lacking_bytes = 0_u64;
        while let Some(tree) = pending.pop() {
            let is_fetched = self.fetched.get(&(instance.clone(), tree.digest())).is_some();
            if !is_fetched && visited.insert(tree.digest()) {
                files.extend(tree.directory().files.iter().map(|file| file.digest));
                pending.extend(tree.children().map(|(_, below)| below));
            }
            if files.len() >= BATCH_FILES || pending.is_empty() {
                let Ok(missing) = cache.find_missing(&files).await else { return true };
                let sizes = missing.iter().map(|file| file.size_bytes().max(BLOCK_BYTES));
                lacking_bytes = sizes.fold(lacking_bytes, u64::saturating_add);
                files.clear();
            }
            if lacking_bytes > SMALL_BYTES {
                return false;
            }
        }
        visited.into_iter().for_each(|digest| self.fetched.insert((instance.clone(), digest), ()));
        true
    }
}

#[dyn_async]
impl Stager for LayerStager {
    async fn stage(
        &self,
        loaded: LoadedAction,
        report: &TaskReporter,
    ) -> Result<PreparedAction, Error> {
        let LayerSettings { records, lazy, .. } = &self.settings;
        let layer_use = loaded.task.submission.layer_use;
        // An action that is not mergeable must not be cached.
        let may_be_reused = loaded.task.submission.mergeable && !loaded.options.forbids_reuse;
        let is_useful =
            lazy.is_some() || *records && (may_be_reused || layer_use == LayerUse::Always);
        if !is_useful || !self.inputs.allows_input_layer(&loaded) {
            return self.inputs.stage(loaded, report).await;
        }
        let prefetch = self.paths_to_prefetch(&loaded).await;
        if prefetch.is_none() && layer_use == LayerUse::OnlyIfLazy {
            return self.inputs.stage(loaded, report).await;
        }
        let InputLayerCounts { eager, lazy } = &*self.settings.counts;
        if prefetch.is_some() { lazy } else { eager }.fetch_add(1, Ordering::Relaxed);
        let mut prepared = self.inputs.stage_for_input_layer(loaded, prefetch, report).await?;
        prepared.input_layer = Some(Arc::new(Layer::above(&prepared)));
        Ok(prepared)
    }
}

/// The command's latest read set, from the client's scope or else from the shared results.
async fn last_reads(loaded: &LoadedAction) -> bbb_store::Result<Option<ReadSet>> {
    let own = loaded.task.submission.key.restrictions.scope.as_deref();
    for scope in own.map(Some).into_iter().chain([None]) {
        let history = loaded.history(scope);
        if let Some(latest) = history.executions().await?.first() {
            return history.reads(latest).await;
        }
    }
    Ok(None)
}
