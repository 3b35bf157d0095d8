//! [`History`]: statistics of earlier executions, from which the scheduler estimates an action's
//! run time, resources and critical path. It is stored, so that it survives a failover. This file
//! does no I/O.
//!
//! Each [`ActionKind`] of action has one record of moving averages. The record also names the
//! dependent kind with the longest chain, so following these links gives the remaining critical
//! path of a build.

use std::{
    collections::HashMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_digest::InstanceName;
use prost::Message as _;

use crate::{
    ActionKind, Demand, Description, Estimate, EstimateBasis, Measurement, Platform, WorkerOffer,
};

/// The number of records in one generation. When the newer is full, the older is dropped with the
/// kinds that have not run since.
const GENERATION: usize = 100_000;
/// The most links of a path that are followed. It also ends a cycle.
const MAX_PATH: usize = 64;
/// The actions of one mnemonic differ much, so their longest time counts only after this many
/// executions.
const MIN_MNEMONIC_EXECUTIONS: u32 = 8;
const MAX_WORKER_SHAPES: usize = 64;
const MAX_SCALED_POOLS: usize = 256;

/// The statistics of earlier executions, and the workers that autoscalers may start.
#[derive(Clone, Debug, Default)]
pub struct History {
    newer: HashMap<ActionKind, KindStats>,
    older: HashMap<ActionKind, KindStats>,
    /// The distinct properties and capacities of the latest workers, the newest last.
    pub(crate) worker_shapes: Vec<(Platform, Demand)>,
    /// When an autoscaler last asked about each pool, the latest last.
    scaled_pools: Vec<(String, SystemTime)>,
    /// Grows with each change that is worth storing.
    changes: u64,
}

/// The statistics of one kind. This message and those below are a stored format.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct KindStats {
    #[prost(fixed64, tag = "1")]
    kind: u64,
    #[prost(uint32, tag = "2")]
    executions: u32,
    #[prost(uint32, tag = "3")]
    run_ms: u32,
    /// How long the slowest of the latest executions had its slot, with transfers.
    #[prost(uint32, tag = "4")]
    longest_ms: u32,
    #[prost(uint32, tag = "5")]
    millicpus: u32,
    #[prost(uint32, tag = "6")]
    memory_mib: u32,
    /// The next kind on the longest path; 0 for none.
    #[prost(fixed64, tag = "7")]
    next: u64,
}

#[derive(PartialEq, prost::Message)]
struct StoredHistory {
    /// The oldest first.
    #[prost(message, repeated, tag = "1")]
    records: Vec<KindStats>,
    #[prost(message, repeated, tag = "2")]
    worker_shapes: Vec<StoredShape>,
    /// Unix seconds, by pool.
    #[prost(map = "string, uint64", tag = "3")]
    scaled_pools: HashMap<String, u64>,
}

#[derive(PartialEq, prost::Message)]
struct StoredShape {
    #[prost(string, repeated, tag = "1")]
    names: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    values: Vec<String>,
    #[prost(uint64, tag = "3")]
    millicpus: u64,
    #[prost(uint64, tag = "4")]
    memory_bytes: u64,
}

/// The parts of an action from which its kinds are derived.
pub(crate) type Action<'a> = (&'a InstanceName, &'a Description);

impl History {
    /// Differs whenever the history has changed.
    pub const fn version(&self) -> u64 {
        self.changes
    }

    /// The stored form, without the values of secret properties.
    pub fn encode(&self) -> Vec<u8> {
        let shape = |(platform, capacity): &(Platform, Demand)| {
            let (names, values) = platform
                .redacted()
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .unzip();
            StoredShape {
                names,
                values,
                millicpus: capacity.millicpus,
                memory_bytes: capacity.memory_bytes,
            }
        };
        let seconds = |at: &SystemTime| at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let stored = StoredHistory {
            records: self.older.values().chain(self.newer.values()).copied().collect(),
            worker_shapes: self.worker_shapes.iter().map(shape).collect(),
            scaled_pools: self
                .scaled_pools
                .iter()
                .map(|(pool, at)| (pool.clone(), seconds(at)))
                .collect(),
        };
        stored.encode_to_vec()
    }

    /// Reads the stored form. `None` if it is damaged.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredHistory::decode(bytes).ok()?;
        let mut history = Self::default();
        for record in stored.records {
            history.put(record);
        }
        for StoredShape { names, values, millicpus, memory_bytes } in stored.worker_shapes {
            history.record_shape(
                names.into_iter().zip(values).collect(),
                Demand { millicpus, memory_bytes },
            );
        }
        for (pool, seconds) in stored.scaled_pools {
            history.record_autoscaler_poll(
                &pool,
                UNIX_EPOCH.checked_add(Duration::from_secs(seconds))?,
            );
        }
        Some(history)
    }

    /// Merges in `earlier`. Where both have an entry, this history's wins.
    pub(crate) fn merge(&mut self, earlier: Self) {
        let own = std::mem::replace(self, earlier);
        for record in own.older.into_values().chain(own.newer.into_values()) {
            self.put(record);
        }
        for (platform, capacity) in own.worker_shapes {
            self.record_shape(platform, capacity);
        }
        for (pool, at) in own.scaled_pools {
            self.record_autoscaler_poll(&pool, at);
        }
        self.changes = own.changes;
    }

    pub(crate) fn estimate(&self, action: Action<'_>) -> Option<Estimate> {
        let (basis, record) = self.closest(action)?;
        let KindStats { run_ms, millicpus, memory_mib, .. } = *record;
        Some(Estimate { basis, run_ms, path_ms: self.path_ms(record), millicpus, memory_mib })
    }

    /// How long the slowest of the latest executions had its slot.
    pub(crate) fn longest(&self, action: Action<'_>) -> Option<Duration> {
        let (basis, record) = self.closest(action)?;
        let is_reliable =
            basis != EstimateBasis::Mnemonic || record.executions >= MIN_MNEMONIC_EXECUTIONS;
        is_reliable.then(|| Duration::from_millis(record.longest_ms.into()))
    }

    /// Records an execution that has passed, had its slot for `slot_time`, and read the outputs of
    /// the kinds `predecessors`.
    pub(crate) fn learn(
        &mut self,
        action: Action<'_>,
        measured: Measurement,
        slot_time: Duration,
        predecessors: &[ActionKind],
    ) {
        let run_ms = millis(measured.run_time);
        let millicpus = (u64::from(millis(measured.cpu)) * 1000 / u64::from(run_ms.max(1)))
            .min(u32::MAX.into()) as u32;
        let memory_mib = u32::try_from(measured.memory_bytes >> 20).unwrap_or(u32::MAX);
        for (basis, kind) in kinds(action) {
            let mut record = self
                .get(kind)
                .copied()
                .unwrap_or(KindStats { kind: kind.0, ..KindStats::default() });
            record.executions = record.executions.saturating_add(1);
            // The new execution has a weight of 1/2, or 1/16 in the record of a mnemonic.
            let span = record.executions.min(if basis == EstimateBasis::Mnemonic { 16 } else { 2 });
            record.run_ms = moving_average(record.run_ms, run_ms, span);
            record.millicpus = moving_average(record.millicpus, millicpus, span);
            record.longest_ms =
                moving_average(record.longest_ms, millis(slot_time), span * span * 2)
                    .max(millis(slot_time));
            record.memory_mib = moving_average(record.memory_mib, memory_mib, span);
            if basis != EstimateBasis::Mnemonic {
                record.memory_mib = record.memory_mib.max(memory_mib);
            }
            self.put(record);
        }
        let (instance, description) = action;
        if let Some(kind) = ActionKind::of_action(instance, description) {
            predecessors
                .iter()
                .filter(|earlier| **earlier != kind)
                .for_each(|earlier| self.link_if_longer_path(*earlier, kind));
        }
    }

    /// Doubles the memory estimate of an action that was killed for lack of memory although its own
    /// estimate was reserved.
    pub(crate) fn raise_memory(&mut self, (instance, description): Action<'_>) {
        if let Some(&record) =
            ActionKind::of_action(instance, description).and_then(|kind| self.get(kind))
        {
            // If that is too much, the moving average lowers it again with later executions.
            self.put(KindStats { memory_mib: record.memory_mib.saturating_mul(2), ..record });
        }
    }

    pub(crate) fn record_worker(&mut self, offer: &WorkerOffer) {
        self.record_shape(offer.platform.clone(), offer.capacity);
    }

    pub(crate) fn record_autoscaler_poll(&mut self, pool: &str, at: SystemTime) {
        let before = self.last_autoscaler_poll(pool);
        // Polls are frequent, so only the first of each minute makes the history be stored again.
        let minute =
            |at: SystemTime| at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 60;
        self.changes += u64::from(before.map(minute) != Some(minute(at)));
        self.scaled_pools.retain(|(other, _)| other != pool);
        push_bounded(
            &mut self.scaled_pools,
            (pool.to_owned(), before.map_or(at, |it| it.max(at))),
            MAX_SCALED_POOLS,
        );
    }

    /// When an autoscaler last asked about `pool`.
    pub(crate) fn last_autoscaler_poll(&self, pool: &str) -> Option<SystemTime> {
        self.scaled_pools.iter().find(|(other, _)| other == pool).map(|(_, at)| *at)
    }

    fn record_shape(&mut self, platform: Platform, capacity: Demand) {
        let shape = (platform, capacity);
        self.changes += u64::from(!self.worker_shapes.contains(&shape));
        self.worker_shapes.retain(|other| *other != shape);
        push_bounded(&mut self.worker_shapes, shape, MAX_WORKER_SHAPES);
    }

    fn link_if_longer_path(&mut self, earlier: ActionKind, later: ActionKind) {
        let Some(&record) = self.get(earlier) else { return };
        let path_ms = |kind| self.get(kind).map_or(0, |record| self.path_ms(record));
        if record.next != later.0 && path_ms(later) >= path_ms(ActionKind(record.next)) {
            self.put(KindStats { next: later.0, ..record });
        }
    }

    fn path_ms(&self, first: &KindStats) -> u32 {
        let path = std::iter::successors(Some(first), |record| self.get(ActionKind(record.next)));
        path.take(MAX_PATH).fold(0, |sum, record| sum.saturating_add(record.run_ms))
    }

    fn closest(&self, action: Action<'_>) -> Option<(EstimateBasis, &KindStats)> {
        kinds(action).find_map(|(basis, kind)| Some((basis, self.get(kind)?)))
    }

    fn get(&self, kind: ActionKind) -> Option<&KindStats> {
        self.newer.get(&kind).or_else(|| self.older.get(&kind))
    }

    fn put(&mut self, record: KindStats) {
        if self.newer.len() >= GENERATION {
            self.older = std::mem::take(&mut self.newer);
        }
        self.older.remove(&ActionKind(record.kind));
        self.newer.insert(ActionKind(record.kind), record);
        self.changes += 1;
    }
}

/// The kinds of an action, the closest first.
fn kinds((instance, description): Action<'_>) -> impl Iterator<Item = (EstimateBasis, ActionKind)> {
    [EstimateBasis::Action, EstimateBasis::Target, EstimateBasis::Mnemonic].into_iter().filter_map(
        move |basis| {
            let kind = match basis {
                EstimateBasis::Action => ActionKind::of_action(instance, description)?,
                EstimateBasis::Target => ActionKind::of_target(instance, description)?,
                EstimateBasis::Mnemonic => ActionKind::of_mnemonic(instance, description),
            };
            Some((basis, kind))
        },
    )
}

/// Moves `mean` by the `span`-th part of its distance from `new`.
fn moving_average(mean: u32, new: u32, span: u32) -> u32 {
    if new > mean { mean + (new - mean).div_ceil(span) } else { mean - (mean - new).div_ceil(span) }
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

fn push_bounded<T>(items: &mut Vec<T>, item: T, most: usize) {
    if items.len() >= most {
        items.remove(0);
    }
    items.push(item);
}

#[cfg(test)]
mod tests;
