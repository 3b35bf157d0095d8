//! [`LayerPool`]: a worker's cache of staged trees: the bases (whole trees) and deltas (differences
//! from a base) of overlays, and the plain folders of `loans`. It lends them to actions, and counts
//! them in the disk store, which evicts idle ones along with its blobs.

mod loans;
mod spares;
mod table;

use std::{
    fs, io, mem,
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, Once,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use bbb_disk::{ExternalEntries, ExternalEntry};
use bbb_lifecycle::TaskGroup;
use bbb_sandbox_api::remove_tree;
use bbb_sync::{lock, spawn_blocking};
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, timeout_at},
};

use self::{
    loans::UsedFolder,
    spares::SpareEntries,
    table::{Layer, LayerChoice, LayerRecord, LayerTable},
};
pub(crate) use self::{
    loans::{FolderPlan, Loan},
    table::PoolKey,
};
use crate::{
    error::{Error, blocking},
    input_tree::InputTree,
    layout::FileCreation,
    node::StagedDirectory,
    os,
    plan::Plan,
    size::StagingCost,
    times::InputTimes,
    tree_writer::TreeWriter,
};

/// How long an action waits for others to release their layers, before it exceeds the budget.
const MAX_WAIT_FOR_SPACE: Duration = Duration::from_secs(30);

/// The store's scrubber does not check staged copies, so none is used for longer than this.
const MAX_AGE: Duration = Duration::from_hours(24);

/// If more layers wait for their removal, new actions remove them first.
const MAX_GARBAGE: usize = 256;

/// The limits of one worker's layers.
#[derive(Clone, Copy, Debug)]
pub struct LayerBudget {
    /// The disk space of all layers together.
    pub disk_bytes: u64,
    /// The memory for the records of idle layers. The largest is not counted, so that any one tree
    /// can stay.
    pub memory_bytes: u64,
}

pub(crate) struct LayerPool {
    folder: PathBuf,
    next_name: AtomicU64,
    store: Arc<dyn ExternalEntries>,
    /// Whether plain folders can be used again, which needs ctimes that show all writes. Otherwise
    /// the pool only counts their space: hashing the files would cost more than new copies.
    takes_folders_back: bool,
    started: Instant,
    /// Grows whenever the disk store finds damage, and every [`MAX_AGE`]. Each change retires all
    /// layers, so that no further action gets them.
    generation: AtomicU64,
    table: Mutex<LayerTable>,
    garbage: Mutex<Vec<LayerRecord>>,
    has_garbage: Notify,
    /// Notified whenever a layer's guard is dropped.
    released: Notify,
    returns: mpsc::Sender<UsedFolder>,
    budget_warning: Once,
}

/// What an action does if the layers of other actions leave no space for its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenFull {
    Wait,
    Exceed,
}

/// The layers of one action.
pub(crate) struct ActionLayers {
    /// The plan of the delta, or of a new base.
    pub(crate) plan: Option<Plan>,
    pub(crate) root: Arc<StagedDirectory>,
    pub(crate) delta: Option<LayerGuard>,
    pub(crate) base: LayerGuard,
    /// The layers from which the plan moves entries.
    donors: Vec<LayerGuard>,
}

/// Keeps a layer from being removed. Dropping it locks the table.
pub(crate) struct LayerGuard {
    pub(crate) layer: Arc<Layer>,
    purpose: Purpose,
    pool: Arc<LayerPool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The layer is mounted, so no entry may be moved out of it.
    Mount,
    /// Entries are being moved from it into a new layer.
    Donate,
}

impl LayerPool {
    /// Takes over `folder`, and removes what an earlier process has left there.
    pub(crate) fn start(
        folder: PathBuf,
        store: Arc<dyn ExternalEntries>,
        LayerBudget { disk_bytes, memory_bytes }: LayerBudget,
        tasks: &TaskGroup,
    ) -> io::Result<Arc<Self>> {
        fs::create_dir_all(&folder)?;
        let leftovers = fs::read_dir(&folder)?.map(|entry| Ok(entry?.path()));
        let leftovers = leftovers.collect::<io::Result<Vec<_>>>()?;
        // Names start from the time, because layers from before a restart may still await removal.
        let first_name = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
        let pool = Arc::new(Self {
            takes_folders_back: os::ctime_shows_all_writes(fs::File::open(&folder)?.as_fd()),
            folder,
            next_name: first_name.into(),
            started: Instant::now(),
            generation: store.incident_count().into(),
            store,
            table: Mutex::new(LayerTable { records: Vec::new(), disk_bytes, memory_bytes }),
            garbage: Mutex::default(),
            has_garbage: Notify::new(),
            released: Notify::new(),
            returns: loans::spawn_checks(tasks),
            budget_warning: Once::new(),
        });
        let remover = Arc::clone(&pool);
        tasks.spawn_until_stop("removal of staged trees", async move {
            drop(spawn_blocking(move || leftovers.iter().for_each(|it| remove_folder(it))).await);
            loop {
                remover.has_garbage.notified().await;
                let garbage = mem::take(&mut *lock(&remover.garbage));
                drop(spawn_blocking(move || garbage.into_iter().for_each(remove)).await);
            }
        });
        Ok(pool)
    }

    /// Calls `attempt` on a blocking thread until it has found space for `tree`.
    pub(crate) async fn with_space<T: Send + 'static>(
        self: &Arc<Self>,
        tree: &InputTree,
        attempt: impl Fn(&Arc<Self>, WhenFull) -> Result<Option<T>, Error> + Clone + Send + 'static,
    ) -> Result<T, Error> {
        let deadline = Instant::now() + MAX_WAIT_FOR_SPACE;
        loop {
            let released = self.released.notified();
            let when_full =
                if Instant::now() < deadline { WhenFull::Wait } else { WhenFull::Exceed };
            let (pool, tree, attempt) = (Arc::clone(self), tree.clone(), attempt.clone());
            match blocking(move || pool.check_size(&tree).and_then(|()| attempt(&pool, when_full)))
                .await?
            {
                Some(found) => return Ok(found),
                None => drop(timeout_at(deadline, released).await),
            }
        }
    }

    fn check_size(&self, tree: &InputTree) -> Result<(), Error> {
        let limit_bytes = self.store.limit_bytes();
        if tree.totals().bytes > limit_bytes && tree.repeated_bytes() > limit_bytes {
            let why = "the inputs repeat files so often that their copies exceed the worker's --cache_size; raise it";
            return Err(Error::Unsuitable(why.into()));
        }
        Ok(())
    }

    /// Finds or lays out the layers for `tree`. `None` if it should wait for space. Blocks.
    pub(crate) fn layers_for(
        self: &Arc<Self>,
        key: &PoolKey,
        tree: &InputTree,
        times: InputTimes,
        when_full: WhenFull,
    ) -> Result<Option<ActionLayers>, Error> {
        loop {
            let Some(mut layers) = self.reserve(key, tree, when_full) else { return Ok(None) };
            if let Some(plan) = &layers.plan {
                self.make_space();
                let new = layers.delta.as_ref().unwrap_or(&layers.base);
                let laid_out = self.lay_out(plan, &new.layer.path, times);
                if laid_out.is_err() {
                    layers.donors.iter().chain([new]).for_each(LayerGuard::retire);
                    // Entries that were not moved are removed with their donors.
                    plan.root().end_watches();
                }
                new.layer.is_laid_out.get_or_init(|| laid_out.is_ok());
                laid_out?;
                layers.donors.clear();
            }
            // If another action has failed to lay out the base, that base is retired by now.
            if *layers.base.layer.is_laid_out.wait() {
                return Ok(Some(layers));
            }
        }
    }

    /// Chooses the layers and acquires their guards under the table's lock, without I/O.
    fn reserve(
        self: &Arc<Self>,
        key: &PoolKey,
        tree: &InputTree,
        when_full: WhenFull,
    ) -> Option<ActionLayers> {
        let table = &mut *self.current_table();
        let (size, base) = match table.choose(key, tree) {
            LayerChoice::NewLayer { size, base } => (size, base),
            LayerChoice::SameBase(index, root) => {
                let base = self.acquire_guard(&mut table.records[index], Purpose::Mount);
                return Some(ActionLayers {
                    plan: None,
                    root,
                    delta: None,
                    base,
                    donors: Vec::new(),
                });
            }
        };
        let base_index = base.as_ref().map(|(index, _)| *index);
        if when_full == WhenFull::Wait && !table.fits(size) && table.is_worth_waiting(base_index) {
            return None;
        }
        let shared =
            base_index.map(|index| self.acquire_guard(&mut table.records[index], Purpose::Mount));
        let base_root = base.as_ref().map(|(_, root)| &**root);
        let (plan, donors) =
            table.plan(key, size, base_index, |take_spare| Plan::new(tree, base_root, take_spare));
        let root = Arc::clone(plan.root());
        let (new, donors) = self.add(table, key, SpareEntries::of(&root), size, donors);
        let (delta, base) = match shared {
            Some(base) => (Some(new), base),
            None => (None, new),
        };
        Some(ActionLayers { plan: Some(plan), root, delta, base, donors })
    }

    /// Locks the table, and retires its layers if the generation has changed.
    fn current_table(&self) -> MutexGuard<'_, LayerTable> {
        let mut table = lock(&self.table);
        let generation =
            self.store.incident_count() + self.started.elapsed().as_secs() / MAX_AGE.as_secs();
        if self.generation.swap(generation, Ordering::Relaxed) != generation {
            table.records.iter_mut().for_each(|record| record.is_retired = true);
        }
        table
    }

    /// Adds a layer to the table. Returns its guard, and those of its `donors`.
    fn add(
        self: &Arc<Self>,
        table: &mut LayerTable,
        key: &PoolKey,
        spares: SpareEntries,
        size: StagingCost,
        donors: Vec<usize>,
    ) -> (LayerGuard, Vec<LayerGuard>) {
        if !table.fits(size) {
            self.budget_warning.call_once(|| {
                tracing::warn!(
                    id = "inputs_exceed_cache", budget_bytes = table.disk_bytes,
                    "The inputs of running actions exceed their part of --cache_size; they take space beyond it and are copied more often, so raise it or lower --worker_slots"
                );
            });
        }
        let name = format!("{:x}", self.next_name.fetch_add(1, Ordering::Relaxed));
        let new = table.add(self.folder.join(name).into(), key, spares, size);
        let mut guard =
            |index: usize, purpose| self.acquire_guard(&mut table.records[index], purpose);
        (
            guard(new, Purpose::Mount),
            donors.into_iter().map(|index| guard(index, Purpose::Donate)).collect(),
        )
    }

    fn acquire_guard(self: &Arc<Self>, record: &mut LayerRecord, purpose: Purpose) -> LayerGuard {
        record.guards += 1;
        record.mounts += usize::from(purpose == Purpose::Mount);
        record.pin = record.space.as_ref().and_then(ExternalEntry::pin);
        LayerGuard { layer: Arc::clone(&record.layer), purpose, pool: Arc::clone(self) }
    }

    /// Removes the layers that a new one displaces, before the store would evict blobs for it.
    fn make_space(&self) {
        let mut evicted = lock(&self.table).evict();
        let mut garbage = lock(&self.garbage);
        if garbage.len() > MAX_GARBAGE {
            evicted.append(&mut garbage);
        }
        drop(garbage);
        evicted.into_iter().for_each(remove);
    }

    fn lay_out(&self, plan: &Plan, folder: &Path, times: InputTimes) -> Result<(), Error> {
        // A clean-up job may have deleted the parent while it was empty.
        let writer = fs::create_dir_all(folder).and_then(|()| TreeWriter::open(folder));
        let writer = &mut writer
            .map_err(|error| Error::fault("create a layer of inputs", error))?
            .with_times(times);
        for planned in &plan.directories {
            // Other programs can delete an entry as soon as it is there. A directory that is merged
            // with the base needs no watch, because it serves only one action.
            if planned.node.from_base.is_none() {
                self.watch(&planned.node, &folder.join(&planned.path));
            }
            planned.lay_out(writer, FileCreation::WithDirectories)?;
        }
        plan.finish_directories(writer)
    }

    fn watch(&self, node: &StagedDirectory, path: &Path) {
        lock(&node.watch).get_or_insert_with(|| self.store.watch_folder(path));
    }

    /// Retires a layer that the store evicts. Blocks.
    fn on_eviction(&self, layer: &Arc<Layer>) {
        let mut table = lock(&self.table);
        let Some(index) = table.index_of(layer) else { return };
        // An action may have got the layer after the store chose it.
        table.records[index].is_retired = true;
        let evicted = table.evict();
        drop(table);
        evicted.into_iter().for_each(remove);
    }
}

impl LayerGuard {
    /// Counts a new layer in the store. If the store is full, the layer goes when it is idle.
    pub(crate) async fn count_in_store(&self) {
        let due = |record: &mut LayerRecord| {
            mem::take(&mut record.awaits_counting).then_some(record.size)
        };
        let Some(size) = self.with_record(due).flatten() else { return };
        let (pool, layer) = (Arc::downgrade(&self.pool), Arc::clone(&self.layer));
        let on_eviction = move || pool.upgrade().iter().for_each(|pool| pool.on_eviction(&layer));
        if let Ok(space) = self.pool.store.add(size.disk_bytes, Box::new(on_eviction)).await {
            self.with_record(|record| (record.pin, record.space) = (space.pin(), Some(space)));
        }
    }

    /// Keeps further actions away from the layer.
    pub(crate) fn retire(&self) {
        self.with_record(|record| record.is_retired = true);
    }

    fn with_record<T>(&self, change: impl FnOnce(&mut LayerRecord) -> T) -> Option<T> {
        let mut table = lock(&self.pool.table);
        table.index_of(&self.layer).map(|index| change(&mut table.records[index]))
    }
}

impl Drop for LayerGuard {
    fn drop(&mut self) {
        let mut table = lock(&self.pool.table);
        let Some(index) = table.index_of(&self.layer) else { return };
        let mut record = table.records.remove(index);
        record.is_returning = false;
        record.guards -= 1;
        record.mounts -= usize::from(self.purpose == Purpose::Mount);
        if record.guards == 0 {
            record.pin = None;
            record.is_retired |= !record.is_worth_keeping();
        }
        table.records.push(record);
        let evicted = table.evict();
        drop(table);
        if !evicted.is_empty() {
            lock(&self.pool.garbage).extend(evicted);
            self.pool.has_garbage.notify_one();
        }
        self.pool.released.notify_waiters();
    }
}

/// Removes a layer, and then frees its space in the store. Blocks.
fn remove(record: LayerRecord) {
    record.spares.end_watches();
    remove_folder(&record.layer.path);
}

fn remove_folder(path: &Path) {
    if let Err(error) = remove_tree(path) {
        tracing::warn!(
            id = "staged_tree_removal_failed", path = %path.display(), %error,
            "Failed to remove a staged tree of action inputs; it still takes space in --cache_dir. Check it for mounts and immutable files, and delete it"
        );
    }
}
