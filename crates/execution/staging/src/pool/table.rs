//! The policy of the layer pool: which base layer an input tree gets, when a new base is better
//! than a delta, which idle layers donate their entries, and which are evicted.

use std::{
    path::Path,
    sync::{Arc, OnceLock},
};

use bbb_digest::InstanceName;
use bbb_disk::{ExternalEntry, ExternalPin};
use bbb_reads::SubtreeEntry;
use bbb_store::Subtree;

use super::spares::{MIN_MOVABLE_WEIGHT, SpareEntries, SpareKey};
use crate::{
    diff::delta_size,
    node::{ContentKey, StagedDirectory, join},
    plan::{Location, Plan, TakeSpare},
    size::StagingCost,
    times::InputTimes,
};

/// A layer of at most this weight (staging time, in small files) is neither worth keeping nor worth
/// avoiding.
const NEGLIGIBLE_WEIGHT: u64 = 16;

/// A layer below 1/N of the disk budget never waits for space, and no action waits for so little to
/// be freed.
const NEGLIGIBLE_SHARE: u64 = 256;

/// Bounds the search of all idle layers for each entry that a new layer needs.
const MAX_IDLE_LAYERS: usize = 256;

/// Entries pass only between layers with the same key.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PoolKey {
    pub(crate) instance: InstanceName,
    /// `None` for the layers of overlays. See [`Pooling::group`](crate::Pooling::group).
    pub(crate) group: Option<String>,
    /// `None` if each action sets the times of all entries again.
    pub(crate) times: Option<InputTimes>,
}

/// A staged layer, shared by the actions that use it.
pub(crate) struct Layer {
    pub(crate) path: Arc<Path>,
    /// Whether all its entries could be created.
    pub(super) is_laid_out: OnceLock<bool>,
    /// Held by the action that writes the bulk of its files.
    pub(crate) filling: tokio::sync::Mutex<()>,
}

/// The pool's bookkeeping for one layer.
pub(super) struct LayerRecord {
    pub(super) layer: Arc<Layer>,
    key: PoolKey,
    pub(super) spares: SpareEntries,
    pub(super) size: StagingCost,
    /// How many actions have the layer in their overlay, or as their plain folder.
    pub(super) mounts: usize,
    /// `mounts`, plus the actions that are moving entries out of the layer.
    pub(super) guards: usize,
    /// The weight that deltas above this base have cost, and that a closer base might have saved.
    delta_cost: u64,
    /// Whether it may be damaged, so that no further action gets anything of it.
    pub(super) is_retired: bool,
    /// Whether it is a plain folder whose command has ended, and which is about to be idle.
    pub(super) is_returning: bool,
    /// Whether it is still to be counted in the store.
    pub(super) awaits_counting: bool,
    /// Its space in the store. A layer without that goes as soon as it is idle.
    pub(super) space: Option<ExternalEntry>,
    pub(super) pin: Option<ExternalPin>,
}

pub(super) struct LayerTable {
    /// The least recently used first.
    pub(super) records: Vec<LayerRecord>,
    /// See [`LayerBudget`](crate::LayerBudget).
    pub(super) disk_bytes: u64,
    pub(super) memory_bytes: u64,
}

/// The layers that an action is to get. Bases are named by their index in the table.
pub(super) enum LayerChoice {
    SameBase(usize, Arc<StagedDirectory>),
    /// A delta of this size, or else a new base.
    NewLayer {
        size: StagingCost,
        base: Option<(usize, Arc<StagedDirectory>)>,
    },
}

impl LayerTable {
    pub(super) fn choose(&mut self, key: &PoolKey, tree: &Subtree) -> LayerChoice {
        let size = StagingCost::of_tree(tree.totals());
        let bases = self.whole_trees(key);
        if let Some((index, root)) = bases.clone().find(|(_, root)| root.digest == tree.digest()) {
            return LayerChoice::SameBase(index, Arc::clone(root));
        }
        // A tree that differs in more than half becomes a base, which may suit later trees.
        let Some((index, root, delta)) = closest(bases, tree) else {
            return LayerChoice::NewLayer { size, base: None };
        };
        // Make a new base once the deltas have together cost as much as one. As in the ski rental
        // problem, the total is then at most twice the optimum.
        let has_drifted =
            delta.weight > NEGLIGIBLE_WEIGHT && self.records[index].delta_cost > size.weight;
        if has_drifted && self.fits(size) {
            self.records[index].delta_cost = 0;
            return LayerChoice::NewLayer { size, base: None };
        }
        LayerChoice::NewLayer { size: delta, base: Some((index, root)) }
    }

    /// The layers that are whole trees, with their indices. The most recently used comes first.
    fn whole_trees<'a>(
        &'a self,
        key: &'a PoolKey,
    ) -> impl Iterator<Item = (usize, &'a Arc<StagedDirectory>)> + Clone {
        self.records.iter().enumerate().rev().filter_map(|(index, record)| {
            Some((index, record.spares.root().filter(|_| record.serves(key))?))
        })
    }

    /// Retires and returns the idle folder that is most easily reshaped into `tree`. The rest of
    /// that folder is lost, so it must not be much larger.
    pub(super) fn take_closest(
        &mut self,
        key: &PoolKey,
        tree: &Subtree,
    ) -> Option<(usize, Arc<StagedDirectory>)> {
        let weight = StagingCost::of_tree(tree.totals()).weight;
        let similar = self.whole_trees(key).filter(|(_, root)| root.size.weight / 2 <= weight);
        let (index, root, _) = closest(similar, tree)?;
        let donor = &mut self.records[index];
        donor.is_retired = true;
        // The entries move on, so the donor's removal must leave their later watches alone.
        donor.spares = SpareEntries::default();
        // The new folder is counted in its place.
        donor.shrink_by(donor.size);
        Some((index, root))
    }

    /// Whether a folder of about `size` is returning, and none is idle. Checking one is many times
    /// faster than copying one.
    pub(super) fn expects_return(&self, key: &PoolKey, size: StagingCost) -> bool {
        let weights = size.weight / 2..=size.weight.saturating_mul(2);
        let mut similar =
            self.records.iter().filter(|it| it.serves(key) && weights.contains(&it.size.weight));
        similar.clone().any(|it| it.is_returning) && similar.all(|it| it.mounts > 0)
    }

    /// Whether some action has a plain folder of the pool.
    pub(super) fn has_loans(&self) -> bool {
        self.records.iter().any(|record| record.mounts > 0 && record.key.group.is_some())
    }

    /// Whether a new layer stays within the budget, if idle ones make way.
    pub(super) fn fits(&self, size: StagingCost) -> bool {
        size.disk_bytes <= self.disk_bytes / NEGLIGIBLE_SHARE
            || self.mounted_bytes().saturating_add(size.disk_bytes) <= self.disk_bytes
    }

    /// Whether the end of other actions will free a notable part of the budget.
    pub(super) fn is_worth_waiting(&self, base: Option<usize>) -> bool {
        let base = base.map(|index| &self.records[index]).filter(|base| base.mounts > 0);
        let own_bytes = base.map_or(0, |base| base.size.disk_bytes);
        self.mounted_bytes() - own_bytes > self.disk_bytes / NEGLIGIBLE_SHARE
    }

    /// Lets `plan` take spare entries for a layer of `size` above `base`. Also returns the indices
    /// of the layers that they are in.
    pub(super) fn plan(
        &mut self,
        key: &PoolKey,
        size: StagingCost,
        base: Option<usize>,
        plan: impl FnOnce(TakeSpare<'_>) -> Plan,
    ) -> (Plan, Vec<usize>) {
        let mut donors = Vec::new();
        let mut created = size;
        let mut take_spare = |parent: &str, name: &str, entry: SubtreeEntry<'_>| {
            let is_heavy = StagingCost::of_entry(entry).weight >= MIN_MOVABLE_WEIGHT;
            let content = ContentKey::of_entry(entry).filter(|_| is_heavy)?;
            let wanted = SpareKey::new(content, &join(parent, name));
            let records = self.records.iter_mut().enumerate().rev();
            let mut idle = records.filter(|(_, it)| it.mounts == 0 && it.serves(key));
            idle.find_map(|(index, donor)| {
                let (part, path) = donor.spares.take(wanted, size.weight)?;
                created -= part.size();
                donor.shrink_by(part.size());
                donors.push(index);
                Some((part, Location { layer: Arc::clone(&donor.layer.path), path }))
            })
        };
        let plan = plan(&mut take_spare);
        if let Some(index) = base {
            let cost = &mut self.records[index].delta_cost;
            *cost = cost.saturating_add(created.weight.saturating_sub(NEGLIGIBLE_WEIGHT));
        }
        donors.sort_unstable();
        donors.dedup();
        (plan, donors)
    }

    /// Adds a layer that is yet to be laid out, and returns its index.
    pub(super) fn add(
        &mut self,
        path: Arc<Path>,
        key: &PoolKey,
        spares: SpareEntries,
        size: StagingCost,
    ) -> usize {
        let layer = Layer { path, is_laid_out: OnceLock::new(), filling: Default::default() };
        self.records.push(LayerRecord {
            layer: Arc::new(layer),
            key: key.clone(),
            spares,
            size,
            mounts: 0,
            guards: 0,
            delta_cost: 0,
            is_retired: false,
            is_returning: false,
            awaits_counting: self.fits(size),
            space: None,
            pin: None,
        });
        self.records.len() - 1
    }

    pub(super) fn index_of(&self, layer: &Arc<Layer>) -> Option<usize> {
        self.records.iter().rposition(|record| Arc::ptr_eq(&record.layer, layer))
    }

    /// Takes out the idle layers that are retired or exceed a budget.
    pub(super) fn evict(&mut self) -> Vec<LayerRecord> {
        let is_garbage = |record: &mut LayerRecord| record.guards == 0 && record.is_retired;
        let mut evicted: Vec<_> = self.records.extract_if(.., is_garbage).collect();
        while let Some(index) = self.next_to_evict() {
            evicted.push(self.records.remove(index));
        }
        evicted
    }

    fn next_to_evict(&self) -> Option<usize> {
        let mut idle = self.records.iter().enumerate().filter(|(_, record)| record.guards == 0);
        let memory = idle.clone().map(|(_, record)| record.size.memory_bytes);
        let memory_bytes = memory.clone().sum::<u64>() - memory.max()?;
        let victim = if disk_bytes_of(self.records.iter()) > self.disk_bytes
            || memory_bytes > self.memory_bytes
        {
            idle.next()
        } else if idle.clone().count() > MAX_IDLE_LAYERS {
            // A stream of small layers must not push out a toolchain.
            idle.take(MAX_IDLE_LAYERS / 2).min_by_key(|(_, record)| record.size.weight)
        } else {
            None
        };
        victim.map(|(index, _)| index)
    }

    fn mounted_bytes(&self) -> u64 {
        disk_bytes_of(self.records.iter().filter(|record| record.mounts > 0))
    }
}

impl LayerRecord {
    /// Whether it should stay after its last guard is dropped.
    pub(super) fn is_worth_keeping(&self) -> bool {
        self.space.is_some()
            && (self.spares.root().is_some() || self.spares.weight() > NEGLIGIBLE_WEIGHT)
    }

    fn shrink_by(&mut self, size: StagingCost) {
        self.size -= size;
        self.space.iter().for_each(|space| space.shrink_to(self.size.disk_bytes));
    }

    fn serves(&self, key: &PoolKey) -> bool {
        !self.is_retired && self.key == *key
    }
}

/// The candidate that differs least from `tree`, and by how much. `None` if all differ in more than
/// half of it.
fn closest<'a>(
    candidates: impl Iterator<Item = (usize, &'a Arc<StagedDirectory>)>,
    tree: &Subtree,
) -> Option<(usize, Arc<StagedDirectory>, StagingCost)> {
    let mut max_weight = StagingCost::of_tree(tree.totals()).weight / 2;
    let mut closest = None;
    for (index, root) in candidates {
        if let Some(delta) = delta_size(root, tree, max_weight) {
            closest = Some((index, Arc::clone(root), delta));
            max_weight = delta.weight - 1;
            if delta.weight <= NEGLIGIBLE_WEIGHT {
                break;
            }
        }
    }
    closest
}

fn disk_bytes_of<'a>(records: impl Iterator<Item = &'a LayerRecord>) -> u64 {
    records.map(|record| record.size.disk_bytes).fold(0, u64::saturating_add)
}
