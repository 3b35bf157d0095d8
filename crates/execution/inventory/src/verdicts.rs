//! Judges the toolsets of a stored inventory once, so that a cache hit needs only a lookup in a
//! table. It also finds the workers of a pool whose tools differ.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::SystemTime,
};

use bbb_sync::unix_ms;

use crate::{
    ARCHITECTURE, SANDBOX_FLAGS,
    inventory::{Inventory, ToolIds},
    messages::Stamp,
    stored::Saved,
};

/// The leader hears of a result's tools within this time, which also covers the difference of two
/// clocks.
pub(crate) const REPORTED_WITHIN_MS: u64 = 10 * 60_000;

/// Daily updates reach the machines of a pool at different times, up to a day and a half apart.
const UPDATE_GRACE_MS: u64 = 48 * 3_600_000;

/// How many tools a difference names.
const MAX_NAMED: usize = 3;

/// Whether a result may be served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A worker of its pool has its tools.
    Current,
    /// No worker has all of them. This one is among those that have changed.
    Changed(Arc<str>),
    /// The inventory lacks its tools.
    Unknown,
}

/// The verdicts of one stored inventory.
#[derive(Debug, Default)]
pub struct Verdicts {
    pub(crate) saved: Saved,
    toolsets: HashMap<u64, JudgedToolset>,
    /// For each pool, the verdict of its first toolset that is not current.
    first_changes: HashMap<String, Verdict>,
    /// The first pool of each worker that has a toolset.
    pools: HashMap<String, String>,
}

#[derive(Debug)]
struct JudgedToolset {
    tools: u64,
    by_pool: Vec<(String, Verdict)>,
}

impl Verdicts {
    pub(crate) fn of(saved: Saved) -> Self {
        let inventory = &saved.inventory;
        let mut verdicts = Self::default();
        // Most workers of a pool are equal, and need only one comparison.
        let mut kinds = BTreeMap::<&str, Vec<&ToolIds>>::new();
        for pool in inventory.pools() {
            let kinds = kinds.entry(pool).or_default();
            for (_, worker) in inventory.workers_of(pool) {
                if !kinds.contains(&&worker.differing) {
                    kinds.push(&worker.differing);
                }
            }
        }
        for toolset in &inventory.toolsets {
            let mut by_pool = Vec::new();
            for pool in &toolset.pools {
                let kinds = kinds.get(&**pool).into_iter().flatten();
                let changes = kinds.map(|differing| *differing & &toolset.tools);
                let fewest = changes.min_by_key(ToolIds::len).unwrap_or_default();
                let changed = names_of(inventory, &fewest).first().copied();
                let verdict =
                    changed.map_or(Verdict::Current, |name| Verdict::Changed(name.into()));
                if verdict != Verdict::Current {
                    verdicts.first_changes.entry(pool.clone()).or_insert_with(|| verdict.clone());
                }
                verdicts.pools.entry(toolset.worker.clone()).or_insert_with(|| pool.clone());
                by_pool.push((pool.clone(), verdict));
            }
            let judged = JudgedToolset { tools: toolset.tools.len(), by_pool };
            verdicts.toolsets.entry(toolset.id).or_insert(judged);
        }
        Self { saved, ..verdicts }
    }

    /// Judges a result of an action for `pool`, which was written at this Unix time.
    pub fn of_result(&self, stamp: Stamp, pool: &str, written_ms: u64) -> Verdict {
        if stamp == Stamp::MIXED {
            return Verdict::Changed("a tool".into());
        }
        let toolset = self.toolsets.get(&stamp.toolset);
        if let Some(JudgedToolset { tools, by_pool }) = toolset
            // An action that names no pool may have been routed by another property.
            && let Some((_, verdict)) =
                by_pool.iter().find(|(judged, _)| judged == pool).or(by_pool.first())
            && (*verdict != Verdict::Current || u64::from(stamp.tools) <= *tools)
        {
            return verdict.clone();
        }
        let may_be_on_its_way = written_ms + REPORTED_WITHIN_MS > self.saved.saved_ms;
        if may_be_on_its_way { Verdict::Current } else { Verdict::Unknown }
    }

    /// Judges a result of `worker` that has no stamp, because it is from 0.7.0 or earlier. It
    /// counts as made by the first tools that the worker's pool has recorded.
    pub fn of_unstamped(&self, worker: &str) -> Verdict {
        if self.saved.inventory.has_forgotten {
            return Verdict::Unknown;
        }
        let pool = self.pools.get(worker).map_or("", String::as_str);
        self.first_changes.get(pool).cloned().unwrap_or(Verdict::Current)
    }

    /// Describes two running workers of one pool whose tools differ, unless a file of either has
    /// begun to differ in the two days before `now`.
    pub fn difference(&self, running: &BTreeSet<&str>, now: SystemTime) -> Option<String> {
        let unix_ms = unix_ms(now);
        let inventory = &self.saved.inventory;
        for pool in inventory.pools() {
            let mut compared = inventory.workers_of(pool).filter(|(name, worker)| {
                running.contains(name.as_str()) && worker.updated_ms + UPDATE_GRACE_MS < unix_ms
            });
            let Some((first_name, first)) = compared.next() else { continue };
            for (name, worker) in compared {
                let ids =
                    (&first.present & &worker.differing) | (&first.differing & &worker.present);
                let mut names = names_of(inventory, &ids);
                // These have findings of their own.
                names.retain(|name| ![ARCHITECTURE, SANDBOX_FLAGS].contains(name));
                if names.is_empty() {
                    continue;
                }
                let mut listed = names[..names.len().min(MAX_NAMED)].join(", ");
                if names.len() > MAX_NAMED {
                    listed += &format!(" and {} more", names.len() - MAX_NAMED);
                }
                return Some(format!("{first_name} and {name} differ in {listed}"));
            }
        }
        None
    }
}

/// Settings come first and then programs, because they explain a change best.
fn names_of<'a>(inventory: &'a Inventory, ids: &ToolIds) -> Vec<&'a str> {
    let tools = ids.iter().filter_map(|id| inventory.tools.get(&id));
    let mut names: Vec<_> = tools.map(|tool| tool.name.as_str()).collect();
    names.sort_by_key(|name| (name.starts_with('/'), !name.contains("/bin/"), *name));
    names.dedup();
    names
}
