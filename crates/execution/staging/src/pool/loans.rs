//! Lends plain folders to actions, and takes them back.
//!
//! A new folder is made of the entries of idle ones, which are moved into the action's exec root.
//! After the command, the same tree is built once more in the background, of the entries that are
//! intact. All else is deleted, so nothing that a command has touched needs a repair. A changed
//! file comes back unwritten, for the next action to fill.

use std::{
    fs, io,
    num::NonZero,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use bbb_lifecycle::TaskGroup;
use bbb_reapi::OutputPath;
use bbb_sync::spawn_blocking;
use futures::{StreamExt as _, stream};
use tokio::sync::mpsc;

use super::{LayerGuard, LayerPool, PoolKey, WhenFull, remove_folder, spares::SpareEntries};
use crate::{
    changes::Handover,
    input_tree::InputTree,
    node::StagedDirectory,
    plan::{Donor, Plan},
    size::StagingCost,
    times::InputTimes,
    tree_writer::TreeWriter,
};

/// Further folders are deleted instead of waiting for their check.
const MAX_QUEUED: usize = 256;

/// The plan of a plain folder.
pub(crate) struct FolderPlan {
    pub(crate) plan: Plan,
    /// `None` for a folder that is not pooled.
    pub(crate) loan: Option<Loan>,
    /// The folders from which the plan moves entries.
    pub(crate) donors: Vec<LayerGuard>,
}

/// A folder's place in the pool, while an action has the folder.
pub(crate) struct Loan {
    pub(crate) guard: LayerGuard,
    tree: InputTree,
    /// The times of its entries while the pool has it.
    times: InputTimes,
    /// Set once the folder is complete.
    pub(crate) handover: OnceLock<Handover>,
    is_in_use: AtomicBool,
}

/// A folder at the path of its layer, as a command has left it.
pub(super) struct UsedFolder {
    root: Arc<StagedDirectory>,
    handover: Handover,
    loan: Loan,
}

impl LayerPool {
    /// Plans a folder for `tree`. `None` if the action should wait for another folder. One that
    /// `has_layers` does not wait for overlays to free their space. Blocks.
    pub(crate) fn lend(
        self: &Arc<Self>,
        key: &PoolKey,
        tree: &InputTree,
        directories: &[OutputPath],
        has_layers: bool,
        when_full: WhenFull,
    ) -> Option<FolderPlan> {
        let size = StagingCost::of_tree(tree.totals());
        let mut table = self.current_table();
        let expects_space =
            if has_layers { table.has_loans() } else { table.is_worth_waiting(None) };
        if when_full == WhenFull::Wait
            && (table.expects_return(key, size) || !table.fits(size) && expects_space)
        {
            return None;
        }
        let closest = table.take_closest(key, tree).map(|(index, root)| {
            (index, Donor { root, layer: Arc::clone(&table.records[index].layer.path) })
        });
        let (index, donor) = closest.unzip();
        let (plan, mut donors) = table.plan(key, size, /* base */ None, |take_spare| {
            Plan::plain(tree, donor.as_ref(), directories, take_spare)
        });
        donors.extend(index);
        let (guard, donors) = self.add(&mut table, key, SpareEntries::default(), size, donors);
        drop(table);
        if !self.takes_folders_back {
            guard.retire();
        }
        // The command may delete its inputs.
        plan.root().end_watches();
        donor.inspect(|donor| donor.root.end_watches());
        self.make_space();
        let loan = Loan {
            guard,
            tree: tree.clone(),
            times: key.times.unwrap_or(InputTimes::CONSTANT),
            handover: OnceLock::new(),
            is_in_use: false.into(),
        };
        Some(FolderPlan { plan, loan: Some(loan), donors })
    }
}

impl Loan {
    /// Whether the pool may take the folder back.
    pub(crate) fn may_return(&self) -> bool {
        self.guard.pool.takes_folders_back
    }

    pub(crate) fn set_in_use(&self, is_in_use: bool) {
        self.is_in_use.store(is_in_use, Ordering::Relaxed);
        self.guard.with_record(|record| record.is_returning = !is_in_use);
    }

    /// Moves `folder` to the pool, and queues its check. If the pool does not take it, it is
    /// removed with the action's other files.
    pub(crate) fn give_back(self, folder: &Path, root: &Arc<StagedDirectory>) {
        let is_wanted = self.guard.with_record(|record| {
            record.is_returning = true;
            !record.is_retired && record.space.is_some()
        });
        if let Some(&handover) = self.handover.get()
            && is_wanted == Some(true)
            && !self.is_in_use.load(Ordering::Relaxed)
            && let Ok(permit) = self.guard.pool.returns.clone().try_reserve_owned()
            // A clean-up job may have deleted the pool while it was empty.
            && fs::create_dir_all(&self.guard.pool.folder).is_ok()
            && fs::rename(folder, &self.guard.layer.path).is_ok()
        {
            permit.send(UsedFolder { root: Arc::clone(root), handover, loan: self });
        }
    }
}

/// Starts the task that takes folders back, and returns its queue.
pub(super) fn spawn_checks(tasks: &TaskGroup) -> mpsc::Sender<UsedFolder> {
    let (queue, mut folders) = mpsc::channel::<UsedFolder>(MAX_QUEUED);
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let checks = stream::poll_fn(move |context| folders.poll_recv(context)).for_each_concurrent(
        cores,
        |used| async {
            drop(spawn_blocking(|| used.take_back()).await);
        },
    );
    tasks.spawn_until_stop("checks of used folders", checks);
    queue
}

impl UsedFolder {
    fn take_back(self) {
        let leftovers: Arc<Path> = self.loan.guard.layer.path.with_extension("used").into();
        match self.rebuild(&leftovers) {
            Ok(spares) => drop(self.loan.guard.with_record(|record| record.spares = spares)),
            Err(error) => {
                tracing::debug!(%error, "Discarding a used folder of inputs");
                self.root.end_watches();
            }
        }
        drop(self);
        remove_folder(&leftovers);
    }

    fn rebuild(&self, leftovers: &Arc<Path>) -> io::Result<SpareEntries> {
        let LayerGuard { layer, pool, .. } = &self.loan.guard;
        fs::rename(&layer.path, leftovers)?;
        let watch = |node: &_, path: &str| pool.watch(node, &leftovers.join(path));
        self.handover.mark_changes(leftovers, &self.root, watch)?;
        let donor = Donor { root: Arc::clone(&self.root), layer: Arc::clone(leftovers) };
        let plan = Plan::plain(&self.loan.tree, Some(&donor), &[], &mut |_, _, _| None);
        self.root.end_watches_outside(plan.root());
        pool.lay_out(&plan, &layer.path, self.loan.times)
            .map_err(io::Error::other)
            .and_then(|()| plan.record_inodes(&mut TreeWriter::open(&layer.path)?))
            .inspect_err(|_| plan.root().end_watches())?;
        Ok(SpareEntries::indexed(plan.root()))
    }
}
