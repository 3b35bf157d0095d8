//! The inventory: which tools each toolset has, and which of them each worker has. It does no I/O,
//! and gets the time from its caller.

use std::collections::{BTreeMap, BTreeSet};

use roaring::RoaringBitmap;

use crate::messages::{Answer, MAX_BATCH, Report, Tool};

/// A worker still counts for this long after its last report, so that its restart or a failover
/// withdraws no result.
pub(crate) const ABSENCE_GRACE_MS: u64 = 2 * 60_000;

/// An absent worker is remembered for this long, so that an update during a reboot is seen as one.
const REMEMBERED_MS: u64 = 3_600_000;

/// Beyond either bound the oldest toolsets are forgotten, and their results become misses.
pub(crate) const MAX_TOOLSETS: usize = 4096;
const MAX_TOOLS: usize = 200_000;

/// The reports of further workers are refused.
const MAX_WORKERS: usize = 20_000;

/// Ids of [`Inventory::tools`].
pub(crate) type ToolIds = RoaringBitmap;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Inventory {
    /// Counts only the time in which some leader has run, so no worker is absent during a failover.
    pub(crate) clock_ms: u64,
    /// Each version of a tool that a toolset has.
    pub(crate) tools: BTreeMap<u32, Tool>,
    /// The oldest come first.
    pub(crate) toolsets: Vec<Toolset>,
    pub(crate) workers: BTreeMap<String, Worker>,
    /// Whether a toolset has been forgotten.
    pub(crate) has_forgotten: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Toolset {
    pub(crate) id: u64,
    pub(crate) worker: String,
    pub(crate) pools: Vec<String>,
    pub(crate) tools: ToolIds,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Worker {
    pub(crate) pools: Vec<String>,
    /// The tools that it has.
    pub(crate) present: ToolIds,
    /// The tools that it lacks, or has in another version.
    pub(crate) differing: ToolIds,
    /// When it last had checked all tools of its pools, by [`Inventory::clock_ms`].
    pub(crate) seen_ms: Option<u64>,
    /// When one of its files was last found to differ from a used version, in Unix milliseconds.
    pub(crate) updated_ms: u64,
}

impl Inventory {
    /// The workers that decide which results of `pool` are served: the running ones, or else the
    /// last that the pool had.
    pub(crate) fn workers_of<'a>(
        &'a self,
        pool: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Worker)> {
        let serves_pool = move |worker: &Worker| worker.pools.iter().any(|own| own == pool);
        let all = self.workers.iter().filter(move |(_, worker)| serves_pool(worker));
        let latest = all.clone().filter_map(|(_, worker)| worker.seen_ms).max();
        all.filter(move |(_, worker)| {
            worker.seen_ms.is_some_and(|seen_ms| Some(seen_ms + ABSENCE_GRACE_MS) >= latest)
        })
    }

    pub(crate) fn pools(&self) -> BTreeSet<&str> {
        self.workers.values().flat_map(|worker| &worker.pools).map(String::as_str).collect()
    }

    /// The names of all workers that decide for some pool, with that pool.
    pub(crate) fn deciding_workers(&self) -> BTreeSet<(String, String)> {
        let mut deciding = BTreeSet::new();
        for pool in self.pools() {
            deciding.extend(self.workers_of(pool).map(|(name, _)| (name.clone(), pool.to_owned())));
        }
        deciding
    }
}

/// The leader's inventory, with the indexes that reports need.
#[derive(Debug)]
pub(crate) struct OpenInventory {
    pub(crate) inventory: Inventory,
    /// Whether a report has changed a toolset or a worker's tools. The caller resets it.
    pub(crate) has_changed: bool,
    ids: BTreeMap<Tool, u32>,
    used_in_pool: BTreeMap<String, ToolIds>,
    /// For each worker: its toolset, and the tools that it has checked since that began.
    checks: BTreeMap<String, (u64, ToolIds)>,
}

impl OpenInventory {
    pub(crate) fn new(inventory: Inventory) -> Self {
        let mut open = Self {
            inventory,
            has_changed: false,
            ids: BTreeMap::new(),
            used_in_pool: BTreeMap::new(),
            checks: BTreeMap::new(),
        };
        open.build_indexes();
        open
    }

    /// Takes a worker's report. Returns `None` if it breaks a limit.
    pub(crate) fn receive(&mut self, report: &Report, unix_ms: u64) -> Option<Answer> {
        let workers = &mut self.inventory.workers;
        let has_room = workers.len() < MAX_WORKERS || workers.contains_key(&report.worker);
        if !report.is_valid() || !has_room {
            return None;
        }
        workers.entry(report.worker.clone()).or_default().pools.clone_from(&report.pools);
        let (toolset, checked) = self.checks.entry(report.worker.clone()).or_default();
        if *toolset != report.toolset {
            // The worker has restarted or was updated, so any of its tools may have changed.
            *toolset = report.toolset;
            checked.clear();
        }
        for tool in &report.checked {
            self.note_version(&report.worker, tool, unix_ms);
        }
        let to_check = self.unchecked_names(report);
        // A worker that has not checked everything would seem to have the tools of all toolsets.
        if to_check.is_empty() {
            self.inventory.workers.get_mut(&report.worker)?.seen_ms = Some(self.inventory.clock_ms);
            self.extend_toolset(report, unix_ms);
        }
        let recorded = self
            .toolset_of(report.toolset, &report.worker)
            .map_or(0, |toolset| toolset.tools.len() as u32);
        Some(Answer { revision: 0, recorded, to_check })
    }

    /// Adds what another leader has recorded. Only this leader's workers judge it.
    pub(crate) fn add_toolsets_of(&mut self, other: &Inventory) {
        let own = self.inventory.toolsets.iter();
        let sizes: BTreeMap<_, _> = own.map(|toolset| (toolset.id, toolset.tools.len())).collect();
        for toolset in &other.toolsets {
            if sizes.get(&toolset.id).is_none_or(|size| *size < toolset.tools.len()) {
                let tools = toolset.tools.iter().filter_map(|id| other.tools.get(&id));
                let tools = tools.map(|tool| self.id_of(tool)).collect();
                self.add_to_toolset(Toolset { tools, ..toolset.clone() });
            }
        }
    }

    /// Forgets the workers that have long been absent and decide nothing.
    pub(crate) fn forget_absent_workers(&mut self) {
        let deciding = self.inventory.deciding_workers();
        let deciding: BTreeSet<_> = deciding.iter().map(|(name, _)| name).collect();
        let Inventory { workers, clock_ms, .. } = &mut self.inventory;
        workers.retain(|name, worker| {
            deciding.contains(name) || *clock_ms < worker.seen_ms.unwrap_or(0) + REMEMBERED_MS
        });
        self.checks.retain(|name, _| workers.contains_key(name));
    }

    fn toolset_of(&mut self, id: u64, worker: &str) -> Option<&mut Toolset> {
        let mut newest_first = self.inventory.toolsets.iter_mut().rev();
        newest_first.find(|toolset| toolset.id == id && toolset.worker == worker)
    }

    fn unchecked_names(&self, report: &Report) -> Vec<String> {
        let mut unchecked = ToolIds::new();
        for used in report.pools.iter().filter_map(|pool| self.used_in_pool.get(pool)) {
            unchecked |= used;
        }
        if let Some((_, checked)) = self.checks.get(&report.worker) {
            unchecked -= checked;
        }
        let tools = unchecked.iter().filter_map(|id| self.inventory.tools.get(&id));
        tools.take(MAX_BATCH).map(|tool| tool.name.clone()).collect()
    }

    /// Notes that `worker` has this version of a tool, and so none of its other versions.
    fn note_version(&mut self, worker: &str, tool: &Tool, unix_ms: u64) {
        let Some((worker, (_, checked))) =
            self.inventory.workers.get_mut(worker).zip(self.checks.get_mut(worker))
        else {
            return;
        };
        let first = Tool { name: tool.name.clone(), version: Vec::new() };
        let versions = self.ids.range(first..).take_while(|(known, _)| known.name == tool.name);
        for (known, &id) in versions {
            if known.version == tool.version {
                worker.differing.remove(id);
                self.has_changed |= worker.present.insert(id);
            } else if worker.differing.insert(id) {
                worker.present.remove(id);
                self.has_changed = true;
                // The update may have come before any action had used the file.
                if tool.name.starts_with('/') {
                    worker.updated_ms = unix_ms;
                }
            }
            checked.insert(id);
        }
    }

    fn extend_toolset(&mut self, report: &Report, unix_ms: u64) {
        let recorded = self
            .toolset_of(report.toolset, &report.worker)
            .map_or(0, |toolset| toolset.tools.len());
        // Otherwise the report is a repeated one, or this leader lacks its predecessors.
        if report.used.is_empty() || u64::from(report.used_from) != recorded {
            return;
        }
        let mut used = ToolIds::new();
        for tool in &report.used {
            used.insert(self.id_of(tool));
            self.note_version(&report.worker, tool, unix_ms);
        }
        self.has_changed = true;
        self.add_to_toolset(Toolset {
            id: report.toolset,
            worker: report.worker.clone(),
            pools: report.pools.clone(),
            tools: used,
        });
    }

    fn add_to_toolset(&mut self, more: Toolset) {
        for pool in &more.pools {
            *self.used_in_pool.entry(pool.clone()).or_default() |= &more.tools;
        }
        match self.toolset_of(more.id, &more.worker) {
            Some(toolset) => toolset.tools |= more.tools,
            None => self.inventory.toolsets.push(more),
        }
        while self.inventory.toolsets.len() > MAX_TOOLSETS || self.ids.len() > MAX_TOOLS {
            self.forget_oldest_toolsets();
        }
    }

    fn id_of(&mut self, tool: &Tool) -> u32 {
        let tools = &mut self.inventory.tools;
        *self.ids.entry(tool.clone()).or_insert_with(|| {
            let id = tools.last_key_value().map_or(0, |(last, _)| last + 1);
            tools.insert(id, tool.clone());
            id
        })
    }

    /// Forgets a sixteenth of the toolsets, and the tools that only they have.
    fn forget_oldest_toolsets(&mut self) {
        let Inventory { tools, toolsets, workers, has_forgotten, .. } = &mut self.inventory;
        toolsets.drain(..toolsets.len().div_ceil(16));
        *has_forgotten = true;
        let used = toolsets.iter().fold(ToolIds::new(), |used, toolset| used | &toolset.tools);
        tools.retain(|id, _| used.contains(*id));
        for worker in workers.values_mut() {
            worker.present &= &used;
            worker.differing &= &used;
        }
        for (_, checked) in self.checks.values_mut() {
            *checked &= &used;
        }
        self.build_indexes();
    }

    fn build_indexes(&mut self) {
        self.ids = self.inventory.tools.iter().map(|(id, tool)| (tool.clone(), *id)).collect();
        self.used_in_pool.clear();
        for toolset in &self.inventory.toolsets {
            for pool in &toolset.pools {
                *self.used_in_pool.entry(pool.clone()).or_default() |= &toolset.tools;
            }
        }
    }
}
