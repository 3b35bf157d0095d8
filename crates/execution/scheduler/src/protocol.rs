//! The messages between a scheduler and its workers, as plain Rust types. `bbb-work-wire` encodes
//! them for the network.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_platform::{Routing, names::WORKER, offered_or_obeyed, routing};
use bytes::Bytes;

use crate::{
    AttemptId, Demand, Measurement, OperationId, Platform, RunnerState, Submission,
    findings::WorkerFindings,
};

/// The description that a worker sends when it attaches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerOffer {
    /// The name shown to clients and operators.
    pub name: String,
    /// How many tasks it runs at once; at most [`MAX_SLOTS`].
    pub slots: u32,
    /// The platform properties that it offers.
    pub platform: Platform,
    /// How many tasks it takes beyond its slots, to fetch their inputs before a slot becomes free.
    pub prefetch: u32,
    /// The processors and the memory that its tasks may ask for.
    pub capacity: Demand,
    /// How long the worker had been running when it attached. `None` if that is not known.
    pub uptime: Option<Duration>,
    /// Whether it was already draining when it attached.
    pub is_draining: bool,
    /// The image of actions that name none, if it begins with `docker://`.
    pub tools: String,
    /// The flags that change what its commands see, and that are in no result's key.
    pub sandbox_flags: String,
    /// The most slots that it may open with [`FromWorker::Slots`]; 0 if their number is fixed.
    pub max_slots: u32,
    /// Whether its actions have no network unless they ask for it.
    pub is_isolated: bool,
    /// Whether it gives the network to actions that do not ask for it.
    pub gives_network: bool,
    /// Whether its machine may be taken away at any time.
    pub is_preemptible: bool,
    /// Whether it may get [`ToWorker::Warm`].
    pub can_warm: bool,
    /// A random number that tells two external workers of one name apart. `None` for a member.
    pub process_id: Option<u64>,
    /// The release of an external worker, which its node fills in. Empty for a member.
    pub version: String,
}

/// Whether a worker of this name is external, and so no member of the cluster. Its name is
/// `NAME@IDENTITY`, and that of a node has no `@`.
pub fn is_external(worker: &str) -> bool {
    worker.contains('@')
}

impl WorkerOffer {
    /// Whether the worker satisfies one required property.
    pub fn satisfies(&self, required: (&str, &str)) -> bool {
        self.platform.satisfies(required) || bbb_platform::satisfies((WORKER, &self.name), required)
    }

    /// Whether the worker could get an operation that is submitted with this requirement, if no
    /// other worker offered its hints.
    pub fn fits(&self, requirement: &Platform) -> bool {
        let is_met = |(name, value)| {
            self.satisfies((name, value))
                || match routing(name, value) {
                    Routing::Required => false,
                    Routing::IfOffered | Routing::Never => true,
                    Routing::IfOfferedElseObeyed => {
                        let (name, value) = offered_or_obeyed(name, value);
                        self.satisfies((&name, &value))
                    }
                }
        };
        self.platform.refusal_reason(requirement).is_none() && requirement.iter().all(is_met)
    }

    /// The most leases that the worker is granted at once.
    pub fn max_leases(&self) -> u32 {
        let largest = Self::of("", self.slots.max(self.max_slots));
        [self.prefetch, MAX_AWAITING_IMAGE, largest.max_calls(), largest.reserved_calls()]
            .into_iter()
            .fold(largest.slots, u32::saturating_add)
    }

    /// Replaces the machine's capacity by the amounts that the worker's properties name.
    ///
    /// # Errors
    /// If such a property has no valid amount.
    pub fn with_named_capacity(mut self) -> Result<Self, bbb_platform::InvalidProperty> {
        let named = bbb_platform::offered_capacity(self.platform.iter())?;
        if named.millicpus > 0 {
            self.capacity.millicpus = named.millicpus;
        }
        if named.memory_bytes > 0 {
            self.capacity.memory_bytes = named.memory_bytes;
        }
        Ok(self)
    }

    /// An offer without platform properties, prefetching or resource capacity.
    pub fn of(name: impl Into<String>, slots: u32) -> Self {
        Self { name: name.into(), slots, ..Self::default() }
    }
}

/// The most slots that one worker may have.
pub const MAX_SLOTS: u32 = 4096;

/// The most tasks that wait for their images at one worker without counting against its slots and
/// its prefetching.
pub const MAX_AWAITING_IMAGE: u32 = 64;

/// The most tasks that a worker gets by [`ToWorker::Warm`] when it attaches.
pub const MAX_WARM_TASKS: usize = 8;

/// Identifies one grant of a task to a worker. Leases strictly increase within a scheduler, so a
/// report about a revoked grant cannot be mistaken for one about its successor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lease(pub u64);

/// A message from the scheduler to a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToWorker {
    /// Heartbeat.
    Alive,
    /// Fetch the task's inputs and run it as soon as a slot is free.
    Run(Lease, Box<Task>),
    /// Continue this [`HeldTask`] under the new lease.
    Keep(Lease, OperationId),
    /// Stop and forget this [`HeldTask`]. It is no longer needed, or its outcome was received.
    Abandon(OperationId),
    /// Return the task with [`FromWorker::Returned`], unless its command has started.
    Recall(Lease),
    /// Stop the task. It uses capacity until the worker reports its end.
    Revoke(Lease),
    /// While idle, fetch the inputs and the image of this earlier task, which later ones are likely
    /// to share.
    Warm(Box<Task>),
    /// Run this earlier task at once, without a slot, and answer with [`FromWorker::Probed`].
    Probe(Lease, Box<Task>),
}

/// A message from a worker to the scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromWorker {
    /// Heartbeat. Renews all leases of the worker.
    Alive,
    /// A task has reached this phase.
    Progress(Lease, Progress),
    /// What a task that is fetching waits for, in words for people; empty for nothing special. It
    /// may be dropped.
    Activity(Lease, Arc<str>),
    /// A task has begun, or with `false` ceased, to wait for its image. Meanwhile the worker has
    /// room for another task.
    AwaitsImage(Lease, bool),
    /// A task's inputs are staged.
    Staged(Lease, Staged),
    /// A task's command has ended, so the task has reached [`Progress::Uploading`].
    Ran(Lease, Measurement),
    /// A task has ended and its capacity is free. After [`ToWorker::Revoke`] the outcome is
    /// ignored.
    Done(Lease, Outcome),
    /// The worker returns a task because it was recalled before it started, or the worker is
    /// leaving. This frees its capacity and does not count as an attempt.
    Returned(Lease),
    /// The worker takes no further tasks but continues its current ones.
    Draining,
    /// Like [`Self::Draining`], and the worker has been unable to store outputs for a while. It
    /// repeats this while that lasts and commands run.
    CannotStore,
    /// The worker now has this many slots, at most [`WorkerOffer::max_slots`].
    Slots(u32),
    /// The answer to [`ToWorker::Probe`].
    Probed(Lease, ProbeResult),
    /// All current findings of an external worker.
    Findings(WorkerFindings),
    /// All current runners of the worker.
    Runners(Vec<RunnerState>),
    /// The worker takes no further calls, but still takes actions. It starts no call that it gets
    /// under a later lease than this one, the latest of a [`ToWorker::Run`] that it has received.
    RefusesCalls(Lease),
}

/// The result of a probe: an action that has passed before, executed again to test a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The command passed, and its result was stored, this long after its start.
    Passed(Duration),
    /// The command failed, or its result could not be stored.
    Failed,
    /// The task had not ended when its timeout was over.
    Late,
    /// The command did not start, for example because its inputs have expired.
    NotRun,
}

/// Statistics about staging a task's inputs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Staged {
    /// The total size of all input files, including duplicates.
    pub needed_bytes: u64,
    /// How many of those bytes had to be fetched.
    pub fetched_bytes: u64,
}

/// An operation as sent to a worker. It includes everything that another scheduler needs to adopt
/// it; the worker reads the rest from the action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    /// The operation that the task belongs to.
    pub operation: OperationId,
    /// The submission, without `known`: the other fields carry that information.
    pub submission: Submission,
    /// When the operation was queued.
    pub queued_at: SystemTime,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// Names the attempt's live logs.
    pub attempt_id: AttemptId,
}

/// A task that an attaching worker still holds from an earlier connection, to this scheduler or
/// another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldTask {
    /// The task as the earlier scheduler sent it.
    pub task: Task,
    /// The task's progress or outcome.
    pub state: HeldTaskState,
}

/// The state of a [`HeldTask`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeldTaskState {
    /// The task is in progress.
    Held(Progress),
    /// The task has ended, and no scheduler has received the outcome.
    Ended(Outcome),
}

/// The phase of a task at its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Progress {
    /// Inputs are being fetched and staged.
    Fetching,
    /// The command runs.
    Running,
    /// Outputs are being stored.
    Uploading,
}

/// How much of its worker an action had taken when memory or disk space ran out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Taken {
    /// Memory ran out.
    Memory {
        /// The action's peak.
        bytes: u64,
    },
    /// Disk space ran out.
    Space {
        /// The action's share of the space that the worker offers.
        percent: u64,
    },
}

/// The outcome of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A final result, successful or not, that a retry would not change: an encoded
    /// `ExecuteResponse`.
    Decided(Bytes),
    /// This worker failed, but a retry may succeed. Holds a human-readable reason.
    Failed(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offered_amounts_replace_the_capacity_of_the_machine() {
        let capacity = |name, value| {
            let platform = Platform::default().with([(name, value), ("cpu_arch", "x86_64")]);
            let capacity = Demand { millicpus: 8000, memory_bytes: 1 << 34 };
            let offer = WorkerOffer { platform, capacity, ..WorkerOffer::of("worker", 8) };
            offer
                .with_named_capacity()
                .map(|offer| (offer.capacity.millicpus, offer.capacity.memory_bytes))
        };
        assert_eq!(capacity("memory_kb", "500000"), Ok((8000, 512_000_000)));
        assert_eq!(capacity("cpu_count", "2"), Ok((2000, 1 << 34)));
        assert_eq!(capacity("memory_kb", "much").unwrap_err().name, "memory_kb");
    }
}
