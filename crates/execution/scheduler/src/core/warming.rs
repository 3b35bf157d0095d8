//! Tells a new worker which inputs and images to load while it is idle.
//!
//! The core counts how often each large input subtree or image ([`InputPart`]) is staged, and keeps
//! one task that uses it. A new worker warms its cache by staging the tasks with the hottest parts.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use super::{Core, Effect, WorkerId, action_queue::can_run};
use crate::{InputPart, MAX_WARM_TASKS, Secrets, Task, ToWorker, WorkerOffer};

/// Smaller parts are fetched as quickly as an action starts.
const MIN_PART_BYTES: u64 = 1 << 20;

/// At this many parts all counts are halved, and those that reach 0 are forgotten.
const MAX_PARTS: usize = 256;

/// A worker with a longer uptime is only reconnecting, and needs no warming.
const NEW_FOR: Duration = Duration::from_secs(30);

/// The parts that were staged most often, by key.
#[derive(Debug, Default)]
pub(super) struct HotParts {
    by_key: BTreeMap<u64, HotPart>,
}

#[derive(Debug)]
struct HotPart {
    uses: u64,
    bytes: u64,
    /// `None` while only one task has had the part.
    task: Option<Box<Task>>,
}

impl HotParts {
    /// Counts the parts of a staged task.
    pub(super) fn count(&mut self, parts: &[InputPart], task: impl Fn() -> Task) {
        for &InputPart { key, bytes } in parts.iter().filter(|part| part.bytes >= MIN_PART_BYTES) {
            while self.by_key.len() >= MAX_PARTS && !self.by_key.contains_key(&key) {
                self.by_key.values_mut().for_each(|part| part.uses /= 2);
                self.by_key.retain(|_, part| part.uses > 0);
            }
            let part = self.by_key.entry(key).or_insert(HotPart { uses: 0, bytes, task: None });
            part.uses += 1;
            // The task is replaced now and then, because a later task's other inputs are less
            // likely to have expired.
            if part.uses > 1 && part.uses.is_power_of_two() {
                let mut task = task();
                // A client's registry credentials and secrets last only as long as its operation.
                task.submission.registry_credentials = None;
                task.submission.secrets = Secrets::default();
                part.task = Some(Box::new(task));
            }
        }
    }

    /// Tasks that the worker could run and that have the hottest parts, hottest first.
    fn tasks_for(&self, offer: &WorkerOffer) -> Vec<Task> {
        let mut parts = Vec::from_iter(&self.by_key);
        parts.sort_by_key(|(_, part)| Reverse(part.uses.saturating_mul(part.bytes)));
        let mut tasks: Vec<Task> = Vec::new();
        for (key, task) in parts.iter().filter_map(|(key, part)| Some((**key, part.task.as_ref()?)))
        {
            let is_covered =
                tasks.iter().flat_map(|it| &*it.submission.inputs).any(|part| part.key == key);
            let suits = can_run(offer, &task.submission.requirement, task.submission.demand);
            if suits && !is_covered && tasks.len() < MAX_WARM_TASKS {
                tasks.push(Task::clone(task));
            }
        }
        tasks
    }
}

impl Core {
    /// Sends warm-up tasks to a worker that has just attached.
    pub(super) fn warm(&mut self, id: WorkerId) {
        let Some(offer) = self.workers.get(&id).map(|worker| &worker.offer) else { return };
        let is_new = offer.uptime.is_some_and(|uptime| uptime < NEW_FOR);
        if offer.can_warm && is_new && offer.slots > 0 && !offer.is_draining {
            let tasks = self.hot_parts.tasks_for(offer).into_iter();
            self.effects.extend(tasks.map(|task| Effect::Send(id, ToWorker::Warm(task.into()))));
        }
    }
}
