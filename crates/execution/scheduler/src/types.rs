//! Domain types shared by the scheduler, its clients and workers: submissions and their parts.
//!
//! They contain no protocol types. Data that only clients and workers interpret stays encoded.

use std::{
    fmt,
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, InstanceName};

use crate::{
    ActionKind, Description, DiscardedExecution, Execution, InlineBlobs, OperationId, Secrets,
    SubmissionKind,
};

/// Identifies an action. Submissions with the same key can be merged.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ActionKey {
    /// The instance whose stores hold the action.
    pub instance: InstanceName,
    /// The digest of the `Action` message.
    pub action: Digest,
    /// What the client's credential denies it. Clients with different restrictions never share an
    /// execution.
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
    /// Whether the result is cached for all clients in spite of `scope`, if nothing but the action
    /// has determined it.
    pub shares: bool,
    /// Whether the action does not get the host's network even where that is the worker's default.
    pub no_network: bool,
    /// Whether the action asks for Docker, and its client has the right `containers`.
    pub may_run_containers: bool,
}

impl Restrictions {
    /// The restrictions of a recheck or a probe, whose result goes to `scope`.
    pub fn of_check(scope: &str) -> Self {
        Self { scope: Some(scope.into()), no_network: true, ..Self::default() }
    }

    /// Whether the execution is a recheck or a probe. These have scopes that no client can have.
    pub fn is_check(&self) -> bool {
        self.scope.as_deref().is_some_and(|scope| scope.starts_with(char::is_control))
    }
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
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Names and values as they may be printed, with secret values replaced.
    pub fn redacted(&self) -> impl Iterator<Item = (&str, &str)> {
        self.iter()
            .filter(|(name, _)| !bbb_platform::is_internal(name))
            .map(bbb_platform::original_property)
            .map(|(name, value)| (name, bbb_platform::redacted(name, value)))
    }

    /// The values of the property `Pool`, by which autoscalers name workers. The default pool is
    /// not among them.
    pub fn pools(&self) -> impl Iterator<Item = &str> {
        let named = self.iter().filter(|(name, value)| {
            name.eq_ignore_ascii_case("pool") && !value.eq_ignore_ascii_case("default")
        });
        named.map(|(_, pool)| pool)
    }

    /// The pools whose actions a worker with these properties takes. The default pool has the empty
    /// name.
    pub fn served_pools(&self) -> impl Iterator<Item = &str> {
        self.pools().chain((!self.contains(bbb_platform::DEDICATED)).then_some(""))
    }

    /// Whether it has exactly this name and value.
    pub fn contains(&self, pair: (&str, &str)) -> bool {
        self.iter().any(|own| own == pair)
    }

    /// These properties and `more`.
    #[must_use]
    pub fn with<'a>(&'a self, more: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        self.iter().chain(more).map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Why a worker with these properties declines actions with `requirement`; see
    /// [`bbb_platform::refusal_reason`].
    pub fn refusal_reason(&self, requirement: &Self) -> Option<&'static str> {
        bbb_platform::refusal_reason(self.iter(), requirement.iter())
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

/// A request to execute an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Submission {
    /// The action to execute.
    pub key: ActionKey,
    /// Whether it is an action or a call.
    pub kind: SubmissionKind,
    /// False for an action that must not be cached. See [`Self::may_merge`].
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
    /// The identity whose fair share of the slots the build uses.
    pub share: Share,
    /// What the action is, for people.
    pub description: Arc<Description>,
    /// The resources that the action needs in addition to a slot.
    pub demand: Demand,
    /// The largest parts of the input tree, at most [`MAX_INPUT_PARTS`]. Workers that have them
    /// cached are preferred.
    pub inputs: Arc<[InputPart]>,
    /// The encoded action and command, if they are small.
    pub blobs: InlineBlobs,
    /// The credentials for the registry of the action's image, if the client sent one in headers.
    pub registry_credentials: Option<Arc<RegistryCredentials>>,
    /// The values of the secrets that the action names.
    pub secrets: Secrets,
    /// Whether any result in the action cache will do. False if a client asked to skip the cache.
    pub accepts_cached: bool,
    /// Whether a worker may have run the command already. The next worker then looks in the action
    /// cache first.
    pub is_retry: bool,
    /// The names of workers that get the action only if no other can start it as soon.
    pub avoided_workers: Vec<String>,
    /// Whether a second execution can do no harm: the action asks for no network, device, counted
    /// resource, Docker or secret.
    pub may_repeat: bool,
    /// Whether the command must not run again once it has ended: the action asks for the network or
    /// a device.
    pub runs_once: bool,
    /// Whether the worker uses its FUSE input layer. The scheduler only passes this on.
    pub layer_use: LayerUse,
    /// Changes whenever results are distrusted. A worker keeps no files from actions with another
    /// value.
    pub trust_epoch: u64,
    /// Whether a test's inputs, and a script's generated ones, get times of their own. False
    /// only for the recheck of a stored result that was made with one time for all inputs.
    pub has_distinct_times: bool,
    /// The kinds of some actions of the same build whose outputs it reads.
    pub predecessors: Vec<ActionKind>,
    /// The memory to reserve because an earlier attempt ran out of it; otherwise 0. Set by the
    /// scheduler.
    pub retry_memory_bytes: u64,
    /// Set if the submitter has already assigned an operation id. This makes it safe to submit
    /// again after a lost response or a scheduler failover.
    pub known: Option<Box<KnownOperation>>,
}

/// Whether a worker with `--reuse` or `--lazy_inputs` runs an action below its input layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LayerUse {
    /// The worker decides.
    Auto,
    /// Only for lazy inputs, because recording its reads would gain nothing.
    OnlyIfLazy,
    /// The execution is the plain one that a reused result is compared with.
    Never,
    /// The execution repeats a recorded one, for a recheck.
    Always,
}

impl Submission {
    /// Whether it shares an execution with an identical action in flight. With secrets it does not,
    /// because one client's expired token would fail the others.
    pub fn may_merge(&self) -> bool {
        self.mergeable && !self.has_secrets()
    }

    /// Whether it carries a secret. The token of a call is one.
    pub fn has_secrets(&self) -> bool {
        self.is_call() || !self.secrets.is_empty()
    }

    /// A submission without requirements and with a timeout of one hour.
    pub fn of(key: ActionKey) -> Self {
        Self {
            key,
            kind: SubmissionKind::Action,
            mergeable: true,
            requirement: Platform::default(),
            timeout: Duration::from_secs(3600),
            priority: 0,
            invocation: "".into(),
            share: Share::default(),
            description: Arc::default(),
            demand: Demand::default(),
            inputs: Arc::default(),
            blobs: InlineBlobs::default(),
            registry_credentials: None,
            secrets: Secrets::default(),
            accepts_cached: false,
            is_retry: false,
            avoided_workers: Vec::new(),
            may_repeat: true,
            runs_once: false,
            layer_use: LayerUse::Auto,
            trust_epoch: 0,
            has_distinct_times: true,
            predecessors: Vec::new(),
            retry_memory_bytes: 0,
            known: None,
        }
    }
}

/// An identity's claim on the slots. Shares divide them first, and then the builds of each share.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Share {
    /// The identity, or what stands for it.
    pub name: Arc<str>,
    /// While others wait, a share of twice the weight gets twice the slots. 0 counts as 1.
    pub weight: u32,
    /// The most actions that it has queued or running at once; 0 for no limit. Further ones wait
    /// outside of the queue.
    pub max_slots: u32,
}

impl Default for Share {
    fn default() -> Self {
        Self { name: "".into(), weight: 1, max_slots: 0 }
    }
}

/// A user name and password that the scheduler only passes on.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistryCredentials {
    /// The user name.
    pub username: String,
    /// The password or access token.
    pub password: String,
}

impl fmt::Debug for RegistryCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RegistryCredentials")
    }
}

/// The submitter's record of an operation that it submits or resubmits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownOperation {
    /// Chosen by the submitter, and the same in every resubmission.
    pub id: OperationId,
    /// When it was queued first.
    pub queued_at: SystemTime,
    /// The worker that last had the operation, if it may still be alive. The scheduler waits
    /// briefly for it, so that the action does not run twice.
    pub assigned_worker: Option<Arc<str>>,
    /// Why each earlier attempt failed.
    pub attempts: Vec<String>,
    /// The execution that the submitter last saw in progress.
    pub execution: Option<Execution>,
    /// See [`crate::OperationState::discarded_executions`].
    pub discarded_executions: Vec<DiscardedExecution>,
}

impl KnownOperation {
    /// The record of an operation that no worker has had.
    pub const fn new(id: OperationId, queued_at: SystemTime) -> Self {
        Self {
            id,
            queued_at,
            assigned_worker: None,
            attempts: Vec::new(),
            execution: None,
            discarded_executions: Vec::new(),
        }
    }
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

    /// The lesser amount of each resource.
    pub fn at_most(self, other: Self) -> Self {
        Self {
            millicpus: self.millicpus.min(other.millicpus),
            memory_bytes: self.memory_bytes.min(other.memory_bytes),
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

/// The size of the [`InputPart`] that stands for an action's image, whose real size only workers
/// learn.
pub const IMAGE_PART_BYTES: u64 = 256 << 20;

/// The size of the [`InputPart`] that stands for a persistent worker: fetching this much takes as
/// long as a JVM's start.
pub const TOOL_PART_BYTES: u64 = 128 << 20;

impl InputPart {
    /// Whether the part counts in a worker's [`Staged`](crate::Staged). Images and tools are
    /// recognised only by their fixed sizes, so a folder of exactly such a size is mistaken for
    /// one.
    pub(crate) const fn is_staged(&self) -> bool {
        !matches!(self.bytes, IMAGE_PART_BYTES | TOOL_PART_BYTES)
    }
}

/// Maximum number of input parts per submission.
pub const MAX_INPUT_PARTS: usize = 8;

/// The range of distinct priorities.
pub const PRIORITIES: RangeInclusive<i32> = -1000..=1000;
