//! What the scheduler knows of the subcommand `run`: the grant that travels with a call, and the
//! runners that workers report.

use std::{fmt, sync::Arc};

use crate::{Submission, WorkerOffer};

/// The most idle runners of a worker that no job holds.
pub const MAX_IDLE_RUNNERS: usize = 16;

/// The most idle runners of a worker, with those that jobs hold.
pub const MAX_RUNNERS: usize = 128;

/// The identity of a call that prepares a spare.
pub const SPARE: &str = "spare";

/// Even a worker with one slot serves this many calls at once.
const MIN_CALLS: u32 = 2;

/// A worker has one reserved place for this many ordinary ones.
const CALLS_PER_RESERVED: u32 = 4;

/// What a [`Submission`] asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SubmissionKind {
    /// An ordinary action, which takes a slot.
    #[default]
    Action,
    /// A call of the subcommand `run`, which takes no slot and starts at most once.
    Call(Arc<CallGrant>),
}

/// The proof that the accepting node has checked the caller's permission for a call.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct CallGrant {
    /// Calls with different owners never share a runner.
    pub owner: Owner,
    /// A short hash of the owner and the secrets. It is equal for the calls of different jobs that
    /// may take over each other's runner.
    pub runner_key: u64,
    /// A short hash of the owner and the job; 0 for a spare.
    pub job_key: u64,
    /// The value of [`CHECKOUT_HEADER`](bbb_platform::run::CHECKOUT_HEADER); empty if the caller
    /// sent none. It is never logged, stored or shown.
    pub checkout: String,
    /// The credential with which the worker passes the command's requests on to the cluster. It is
    /// never logged, stored or shown.
    pub token: String,
    /// Whether the caller has the permission `internet`. It counts only under
    /// [`Restrictions::no_network`](crate::Restrictions::no_network), so a program that drops it
    /// gives no network.
    pub has_internet: bool,
}

/// Whom a runner serves.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Owner {
    /// A hash, in hexadecimal digits, of the identity, its rights and restrictions, the instance,
    /// the repository, the image and the trust epoch.
    Caller(String),
    /// Nobody yet: it is a *spare*, which has the files of a save and waits for a job.
    Spare,
}

/// A runner at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunnerState {
    /// The [`CallGrant::runner_key`] of the calls that may take it over.
    pub key: u64,
    /// The [`CallGrant::job_key`] of its job; 0 if it belongs to none.
    pub job_key: u64,
    /// How many calls of that job it has served.
    pub job_calls: u32,
    /// Whether its job's latest call ended less than five minutes ago, so that no other job may get
    /// it.
    pub is_held: bool,
    /// Whether its latest call was a step of a CI job, whose next step fails without it.
    pub is_of_ci: bool,
    /// Whether its worker is stopping, and waits for its call or for its job's next step.
    pub delays_stop: bool,
    /// The identity of its calls; empty without a policy.
    pub identity: String,
    /// The repository of its calls.
    pub repository: String,
    /// Its image; empty for the worker's own tools.
    pub image: String,
    /// Whether a call runs in it.
    pub is_busy: bool,
    /// The memory of its processes.
    pub memory_bytes: u64,
    /// The size of its folder after a call; 0 until that is measured.
    pub disk_bytes: u64,
    /// When its latest call began, in Unix milliseconds.
    pub called_ms: u64,
    /// The latest build that this call has started, or else the call itself.
    pub invocation: String,
}

/// Leaves out the checkout and the token.
impl fmt::Debug for CallGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallGrant")
            .field("runner_key", &self.runner_key)
            .field("job_key", &self.job_key)
            .finish_non_exhaustive()
    }
}

impl Default for Owner {
    fn default() -> Self {
        Self::Caller(String::new())
    }
}

impl CallGrant {
    /// Whether the call prepares a [spare](Owner::Spare). Its action is that of the call which
    /// has made the save, and that action's command must not run.
    pub fn is_spare(&self) -> bool {
        self.owner == Owner::Spare
    }
}

impl SubmissionKind {
    /// The grant of a call; `None` for an action.
    pub const fn grant(&self) -> Option<&Arc<CallGrant>> {
        match self {
            Self::Action => None,
            Self::Call(grant) => Some(grant),
        }
    }
}

impl Submission {
    /// Whether it is a call of the subcommand `run`.
    pub const fn is_call(&self) -> bool {
        self.kind.grant().is_some()
    }

    /// Whether it is a call that a client waits for, and so none that prepares a spare.
    pub fn is_call_of_job(&self) -> bool {
        self.kind.grant().is_some_and(|grant| !grant.is_spare())
    }
}

impl WorkerOffer {
    /// How many calls the worker serves at once, beside the actions in its slots.
    pub fn max_calls(&self) -> u32 {
        self.slots.max(MIN_CALLS)
    }

    /// How many further calls it serves for callers that have no other.
    pub(crate) fn reserved_calls(&self) -> u32 {
        self.max_calls().div_ceil(CALLS_PER_RESERVED)
    }
}
