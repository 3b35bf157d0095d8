//! The record of one action, a line of `name=value` pairs, which `stopwatch load` prints and
//! `stopwatch cost` reads.

use std::{
    fmt,
    str::FromStr,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::Context as _;

use super::client::Completion;

/// A finished action. Times are Unix milliseconds: `started` by the worker's clock, the others by
/// the client's.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ActionRecord {
    /// The action's index within the load.
    pub index: u64,
    /// When the client first submitted the action.
    pub submitted: u64,
    /// When the command of the final attempt started; 0 if unknown.
    pub started: u64,
    /// When the client received the result.
    pub ended: u64,
    /// The worker that ran the action.
    pub worker: String,
    /// The number of Execute attempts.
    pub executed: u32,
    /// The number of WaitExecution attempts after disconnects.
    pub waited: u32,
    /// Whether the action cache had it.
    pub is_cached: bool,
    /// The error, with underscores for spaces.
    pub failure: Option<String>,
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

impl ActionRecord {
    pub(super) fn begin(index: u64) -> Self {
        Self { index, submitted: now(), ..Self::default() }
    }

    pub(super) fn end(&mut self, end: &Completion) {
        self.ended = now();
        self.is_cached = end.is_cached;
        self.worker.clone_from(&end.metadata.worker);
        if let Some(started) = end.metadata.execution_start_timestamp {
            let millis = started.seconds * 1000 + i64::from(started.nanos) / 1_000_000;
            self.started = u64::try_from(millis).unwrap_or(0);
        }
        if end.status.code != 0 {
            let code = tonic::Code::from(end.status.code);
            self.fail(&format!("{code:?}: {}", end.status.message));
        } else if end.exit_code != 0 {
            self.fail(&format!("exit code {}", end.exit_code));
        }
    }

    pub(super) fn fail(&mut self, why: &str) {
        self.ended = now();
        self.failure = Some(why.split_whitespace().collect::<Vec<_>>().join("_"));
    }

    /// Whether the action succeeded.
    pub const fn is_success(&self) -> bool {
        self.failure.is_none()
    }
}

impl fmt::Display for ActionRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { index, submitted, started, ended, worker, executed, waited, .. } = self;
        write!(
            f,
            "action={index} submitted={submitted} started={started} ended={ended} worker={worker} \
             executed={executed} waited={waited} cached={}",
            self.is_cached
        )?;
        self.failure.as_ref().map_or(Ok(()), |failure| write!(f, " failure={failure}"))
    }
}

impl FromStr for ActionRecord {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> anyhow::Result<Self> {
        let mut record = Self::default();
        for word in line.split_whitespace() {
            let (name, value) = word.split_once('=').context("expected NAME=VALUE")?;
            match name {
                "action" => record.index = value.parse()?,
                "submitted" => record.submitted = value.parse()?,
                "started" => record.started = value.parse()?,
                "ended" => record.ended = value.parse()?,
                "worker" => record.worker = value.to_owned(),
                "executed" => record.executed = value.parse()?,
                "waited" => record.waited = value.parse()?,
                "cached" => record.is_cached = value.parse()?,
                "failure" => record.failure = Some(value.to_owned()),
                _ => anyhow::bail!("unknown field '{name}'"),
            }
        }
        Ok(record)
    }
}
