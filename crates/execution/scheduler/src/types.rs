//! Domain types shared by the scheduler, its clients and workers: submissions, tasks and outcomes.
//!
//! They contain no protocol types. Data that only clients and workers interpret stays encoded.

use std::{
    fmt,
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, InstanceName};
use bbb_platform::names::WORKER;
use bytes::Bytes;

use crate::InlineBlobs;

/// Identifies an operation. It is random, so that other clients cannot guess it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct OperationId(pub u128);

impl fmt::Display for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies one attempt at an operation by one worker. Other clients cannot guess it.
///
/// The top 32 bits are the Unix time of the grant in seconds, so that data about attempts can be
/// grouped by start time.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct AttemptId(pub u128);

/// How many bits of an attempt id come from the operation id.
const RANDOM_BITS: u32 = 88;

impl AttemptId {
    /// Builds the id from the grant time, 8 bits of the attempt number and 88 bits of the operation
    /// id.
    pub fn granted(operation: OperationId, attempt: u32, at: SystemTime) -> Self {
        let seconds = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let random = operation.0 & ((1 << RANDOM_BITS) - 1);
        let attempt = u128::from(attempt as u8) << RANDOM_BITS;
        Self(u128::from(seconds as u32) << 96 | attempt | random)
    }

    /// Whether the attempt was granted under this id, and not under that of an operation merged with it.
    pub fn belongs_to(self, operation: OperationId) -> bool {
        (self.0 ^ operation.0).trailing_zeros() >= RANDOM_BITS
    }
}

impl fmt::Display for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies an action. Submissions with the same key can be merged.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ActionKey {
    /// The instance whose stores hold the action.
    pub instance: InstanceName,
    /// The digest of the `Action` message.
    pub action: Digest,
    /// What the client's credential denies it. Clients with different restrictions never share a run.
    pub restrictions: Restrictions,
}

impl ActionKey {
    /// The key of an action without restrictions.
    pub fn new(instance: InstanceName, action: Digest) -> Self {
        Self { instance, action, restrictions: Restrictions::default() }
    }
}

/// What a worker must enforce for the client of an action. The default is nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Restrictions {
    /// The scope in which the result is cached; `None` for the results that all clients read.
    pub scope: Option<Arc<str>>,
    /// Whether the result is cached for all clients in spite of `scope`, if nothing but the action has determined it.
    pub shares: bool,
    /// Whether the action does not get the host's network even where that is the worker's default.
    pub no_network: bool,
}

/// Platform properties that an action requires or a worker offers. Sorted, without duplicates, and
/// cheap to clone.
#[derive(Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Platform(Arc<[(String, String)]>);

impl FromIterator<(String, String)> for Platform {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(pairs: I) -> Self {
        let mut pairs: Vec<_> = pairs.into_iter().collect();
        pairs.sort();
        pairs.dedup();
        Self(pairs.into())
    }
}

impl Platform {
    /// Names and values in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Names and values as they may be printed, with secret values replaced.
    pub fn redacted(&self) -> impl Iterator<Item = (&str, &str)> {
        self.iter()
            .map(bbb_platform::as_asked)
            .map(|(name, value)| (name, bbb_platform::redacted(name, value)))
    }

    /// Whether a worker with these properties satisfies one required property.
    pub fn satisfies(&self, required: (&str, &str)) -> bool {
        bbb_platform::is_satisfied(self.iter(), required)
    }
}

/// Redacts secret values.
impl fmt::Debug for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.redacted()).finish()
    }
}

/// Names an action in lists. The scheduler only passes it on. Unknown parts are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Description {
    /// The label of the target.
    pub target: String,
    /// The kind of action.
    pub mnemonic: String,
    /// The first output path.
    pub output: String,
    /// The worker pool that the action names in its platform properties.
    pub pool: String,
    /// The one source file that the command compiles.
    pub source: String,
    /// The verified identity that submitted it.
    pub identity: String,
}

impl Description {
    /// The length of all parts.
    pub fn text_bytes(&self) -> usize {
        let Self { target, mnemonic, output, pool, source, identity } = self;
        target.len() + mnemonic.len() + output.len() + pool.len() + source.len() + identity.len()
    }
}

/// A request to execute an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Submission {
    /// The action to execute.
    pub key: ActionKey,
    /// Whether to merge with an identical action in flight. False for an action that must not be
    /// cached.
    pub mergeable: bool,
    /// The properties that choose the worker, each according to its [`bbb_platform::routing`].
    pub requirement: Platform,
    /// How long the command may run.
    pub timeout: Duration,
    /// Lower values run first; the default is 0. Clamped to [`PRIORITIES`].
    pub priority: i32,
    /// The build that the action belongs to; empty if unknown. Slots are shared fairly between
    /// builds.
    pub invocation: Arc<str>,
    /// What the action is, for people.
    pub description: Arc<Description>,
    /// The resources that the action needs in addition to a slot.
    pub demand: Demand,
    /// The largest parts of the input tree, at most [`MAX_INPUT_PARTS`]. Workers that have them
    /// cached are preferred.
    pub inputs: Arc<[InputPart]>,
    /// The encoded action and command, if they are small.
    pub blobs: InlineBlobs,
    /// The login for the registry of the action's image, if the client sent one in headers.
    pub registry_login: Option<Arc<RegistryLogin>>,
    /// Whether any result in the action cache will do. False if a client asked to skip the cache.
    pub accepts_cached: bool,
    /// Whether a worker may have run the command already. The next worker then looks in the action cache first.
    pub is_retry: bool,
    /// The names of workers that get the action only if no other can start it as soon.
    pub avoids: Vec<String>,
    /// The memory to reserve because an earlier attempt ran out of it; otherwise 0. Set by the scheduler.
    pub retry_memory_bytes: u64,
    /// Set if the submitter has already assigned an operation id. This makes it safe to submit
    /// again after a lost response or a scheduler failover.
    pub known: Option<Box<Known>>,
}

impl Submission {
    /// A submission without requirements and with a timeout of one hour.
    pub fn of(key: ActionKey) -> Self {
        Self {
            key,
            mergeable: true,
            requirement: Platform::default(),
            timeout: Duration::from_secs(3600),
            priority: 0,
            invocation: "".into(),
            description: Arc::default(),
            demand: Demand::default(),
            inputs: Arc::default(),
            blobs: InlineBlobs::default(),
            registry_login: None,
            accepts_cached: false,
            is_retry: false,
            avoids: Vec::new(),
            retry_memory_bytes: 0,
            known: None,
        }
    }
}

/// A user name and password that the scheduler only passes on.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistryLogin {
    /// The user name.
    pub username: String,
    /// The password or access token.
    pub password: String,
}

impl fmt::Debug for RegistryLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RegistryLogin")
    }
}

/// The submitter's record of an operation that it submits or resubmits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Known {
    /// Chosen by the submitter, and the same in every resubmission.
    pub id: OperationId,
    /// When it was queued first.
    pub queued_at: SystemTime,
    /// The worker that last had the operation, if it may still be alive. The scheduler waits
    /// briefly for it, so that the action does not run twice.
    pub held_by: Option<Arc<str>>,
    /// Why each earlier attempt failed.
    pub attempts: Vec<String>,
}

/// Resources other than slots that an action needs or a worker has. In a request, zero means no
/// requirement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Demand {
    /// Thousandths of a processor.
    pub millicpus: u64,
    /// Bytes of memory.
    pub memory_bytes: u64,
}

impl Demand {
    /// Whether every resource is at least as large as in `wanted`.
    pub fn covers(self, wanted: Self) -> bool {
        self.millicpus >= wanted.millicpus && self.memory_bytes >= wanted.memory_bytes
    }

    /// The saturating sum.
    pub fn plus(self, other: Self) -> Self {
        Self {
            millicpus: self.millicpus.saturating_add(other.millicpus),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
        }
    }

    /// The saturating difference.
    pub fn minus(self, other: Self) -> Self {
        Self {
            millicpus: self.millicpus.saturating_sub(other.millicpus),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
        }
    }
}

/// A subtree of an action's inputs, used to place the action on a worker that has it cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct InputPart {
    /// A key derived from the directory's digest and instance.
    pub key: u64,
    /// The total size of its files, excluding those in other listed parts.
    pub bytes: u64,
}

/// The size of the [`InputPart`] that stands for an action's image, whose real size only workers learn.
pub const IMAGE_PART_BYTES: u64 = 256 << 20;

/// The size of the [`InputPart`] that stands for a persistent worker: fetching this much takes as long as a JVM's start.
pub const TOOL_PART_BYTES: u64 = 128 << 20;

impl InputPart {
    /// Whether the part counts in a worker's [`Staged`]. A folder of just the size of an image or a tool is taken for one.
    pub(crate) const fn is_staged(&self) -> bool {
        !matches!(self.bytes, IMAGE_PART_BYTES | TOOL_PART_BYTES)
    }
}

/// Maximum number of input parts per submission.
pub const MAX_INPUT_PARTS: usize = 8;

/// The range of distinct priorities.
pub const PRIORITIES: RangeInclusive<i32> = -1000..=1000;

/// The description that a worker sends when it attaches.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// How long the worker had been running when it attached. `None` for a worker of an earlier version.
    pub uptime: Option<Duration>,
    /// Whether it was already draining when it attached.
    pub is_draining: bool,
    /// Identifies the tools of actions that name no image: a fingerprint of the host's, or the default image. Empty for
    /// a worker of an earlier version.
    pub tools: String,
}

impl WorkerOffer {
    /// Whether the worker satisfies one required property.
    pub fn satisfies(&self, required: (&str, &str)) -> bool {
        self.platform.satisfies(required) || bbb_platform::satisfies((WORKER, &self.name), required)
    }

    /// An offer without platform properties, prefetching or resource capacity.
    pub fn of(name: impl Into<String>, slots: u32) -> Self {
        Self {
            name: name.into(),
            slots,
            platform: Platform::default(),
            prefetch: 0,
            capacity: Demand::default(),
            uptime: None,
            is_draining: false,
            tools: String::new(),
        }
    }
}

/// The most slots that one worker may have.
pub const MAX_SLOTS: u32 = 4096;

/// Identifies one grant of a task to a worker. Leases strictly increase within a scheduler, so a
/// report about a revoked grant cannot be mistaken for one about its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lease(pub u64);

/// A message from the scheduler to a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToWorker {
    /// Heartbeat.
    Alive,
    /// Fetch the task's inputs and run it as soon as a slot is free.
    Run(Lease, Box<Task>),
    /// Continue this holding under the new lease.
    Keep(Lease, OperationId),
    /// Stop and forget this holding. It is no longer needed, or its outcome was received.
    Abandon(OperationId),
    /// Return the task with [`FromWorker::Returned`], unless its command has started.
    Recall(Lease),
    /// Stop the task. It uses capacity until the worker reports its end.
    Revoke(Lease),
}

/// A message from a worker to the scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromWorker {
    /// Heartbeat. Renews all leases of the worker.
    Alive,
    /// A task has reached this phase.
    Progress(Lease, Progress),
    /// What a task that is fetching waits for, in words for people; empty for nothing special. It may be dropped.
    Activity(Lease, Arc<str>),
    /// A task's inputs are staged.
    Staged(Lease, Staged),
    /// A task has ended and its capacity is free. After [`ToWorker::Revoke`] the outcome is
    /// ignored.
    Done(Lease, Outcome),
    /// The worker returns a task because it was recalled before it started, or the worker is
    /// leaving. This frees its capacity and does not count as an attempt.
    Returned(Lease),
    /// The worker takes no further tasks but continues its current ones.
    Draining,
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
pub struct Holding {
    /// The task as the earlier scheduler sent it.
    pub task: Task,
    /// The task's progress or outcome.
    pub state: HoldingState,
}

/// The state of a [`Holding`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HoldingState {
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

/// The outcome of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A final result, successful or not, that a retry would not change: an encoded
    /// `ExecuteResponse`.
    Decided(Bytes),
    /// This worker failed, but a retry may succeed. Holds a human-readable reason.
    Failed(String),
}
