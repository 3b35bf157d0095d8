//! What the scheduler knows of the subcommand `run`: the grant that travels with a call, and the
//! runners that workers report.

use bbb_platform::run::CALL;

use crate::{InputPart, Submission, WorkerOffer};

/// The most idle runners of a worker.
pub const MAX_IDLE_RUNNERS: usize = 16;

/// Even a worker with one slot serves this many calls at once.
const MIN_CALLS: u32 = 2;

/// The names under which a [`CallGrant`] travels among the secrets. No client can send them,
/// because they are no names of variables.
const RUNNER_SECRET: &str = "bbb:runner";
const TOKEN_SECRET: &str = "bbb:token";

/// The proof that the accepting node has checked the caller's permission for a call.
#[derive(Clone, PartialEq, Eq)]
pub struct CallGrant {
    /// Equal for the calls that may share a runner: a hash in hexadecimal digits.
    pub runner: String,
    /// The credential with which the worker passes the command's requests on to the cluster.
    pub token: String,
}

/// A runner at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunnerState {
    /// See [`CallGrant::key`].
    pub key: u64,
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
    /// When its latest call began, in Unix milliseconds.
    pub called_ms: u64,
    /// The latest build of that call; empty if it has started none.
    pub invocation: String,
}

impl CallGrant {
    /// The short form of `runner`, by which the scheduler finds a worker that has one.
    pub fn key(&self) -> u64 {
        self.runner.get(..16).and_then(|start| u64::from_str_radix(start, 16).ok()).unwrap_or(0)
    }

    /// Adds the grant to the submission of a call.
    pub fn attach(self, submission: &mut Submission) {
        submission.inputs = [InputPart { key: self.key(), bytes: 0 }].into();
        let own = [(RUNNER_SECRET.to_owned(), self.runner), (TOKEN_SECRET.to_owned(), self.token)];
        submission.secrets = submission.secrets.expose().iter().cloned().chain(own).collect();
    }

    /// Removes the grant from the secrets, so that the command does not get it. `None` if the
    /// accepting node has given none.
    pub fn detach(submission: &mut Submission) -> Option<Self> {
        let mut secrets = submission.secrets.expose().to_vec();
        let mut take = |wanted| {
            let index = secrets.iter().position(|(name, _)| name == wanted)?;
            Some(secrets.remove(index).1)
        };
        let grant = Self { runner: take(RUNNER_SECRET)?, token: take(TOKEN_SECRET)? };
        submission.secrets = secrets.into_iter().collect();
        Some(grant)
    }
}

impl Submission {
    /// Whether it is a call of the subcommand `run`.
    pub fn is_call(&self) -> bool {
        self.requirement.contains(CALL)
    }
}

impl WorkerOffer {
    /// How many calls the worker serves at once, beside the actions in its slots.
    pub fn max_calls(&self) -> u32 {
        self.slots.max(MIN_CALLS)
    }
}
