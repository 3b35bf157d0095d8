//! Simulated actions and their executor, which takes time, uses the store and sometimes fails.

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use bbb_digest::{Digest, Function};
use bbb_reapi::{ToProto as _, proto::reapi::OutputFile};
use bbb_scheduler::{Outcome, Progress, Staged, Task};
use bbb_store::{ActionResult, Error};
use bbb_worker::{Executor, Report};
use bytes::Bytes;
use tokio::time;

use crate::{net::Host, node::Cluster, storage::NodeStorage, world::note};

/// An action, identified by the digest of its text encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Job {
    /// Names it in the trace.
    pub(crate) number: u64,
    pub(crate) inputs: usize,
    pub(crate) outputs: usize,
    /// How long its command runs.
    pub(crate) runs_for: Duration,
}

/// Executor failure rates, in addition to storage faults.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExecutorFaults {
    /// The worker fails one in this many tasks.
    pub(crate) gives_up: u32,
    /// One in this many tasks hangs.
    pub(crate) hangs: u32,
}

/// The executor of one node.
#[derive(Debug)]
pub(crate) struct SimulatedExecutor {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) host: Host,
    pub(crate) storage: Arc<NodeStorage>,
}

impl Job {
    /// The blobs that a client uploads: the action, then its inputs.
    pub(crate) fn blobs(&self) -> Vec<(Digest, Bytes)> {
        let action = Bytes::from(format!(
            "{} {} {} {}",
            self.number,
            self.inputs,
            self.outputs,
            self.runs_for.as_millis()
        ));
        let inputs = (0..self.inputs).map(|input| format!("input {input} of {}", self.number));
        let inputs = inputs.map(Bytes::from);
        [action].into_iter().chain(inputs).map(|bytes| (digest_of(&bytes), bytes)).collect()
    }

    /// The digest of the action.
    pub(crate) fn digest(&self) -> Digest {
        self.blobs()[0].0
    }

    fn parse(action: &[u8]) -> Option<Self> {
        let mut numbers = str::from_utf8(action).ok()?.split(' ').map(|number| number.parse());
        let mut next = || numbers.next()?.ok();
        let (number, inputs, outputs, millis): (u64, u64, u64, u64) =
            (next()?, next()?, next()?, next()?);
        let runs_for = Duration::from_millis(millis);
        Some(Self { number, inputs: inputs as usize, outputs: outputs as usize, runs_for })
    }

    /// The job's deterministic outputs.
    fn output_blobs(&self) -> Vec<(Digest, Bytes)> {
        let outputs = (0..self.outputs).map(|output| format!("output {output} of {}", self.number));
        outputs.map(Bytes::from).map(|bytes| (digest_of(&bytes), bytes)).collect()
    }

    /// The output digests, or `None` if `outcome` belongs to another job.
    pub(crate) fn read_outcome(&self, outcome: &[u8]) -> Option<Vec<Digest>> {
        let output_blobs: Vec<Digest> =
            self.output_blobs().into_iter().map(|(digest, _)| digest).collect();
        (outcome == self.outcome()).then_some(output_blobs)
    }

    fn outcome(&self) -> Bytes {
        let lines: Vec<String> =
            self.output_blobs().iter().map(|(digest, _)| digest.to_string()).collect();
        Bytes::from(lines.join("\n"))
    }
}

fn digest_of(bytes: &[u8]) -> Digest {
    Digest::of(Function::Sha256, bytes)
}

impl SimulatedExecutor {
    async fn run(&self, task: &Task, report: &Report) -> Result<Outcome, Error> {
        let Cluster { world, judge, machines, executor_faults, .. } = &*self.cluster;
        let stores = &self.storage.stores;
        report.progress(Progress::Fetching);
        let action = task.submission.key.action;
        let text = self.cluster.read(&self.storage, action).await?;
        let Some(job) = Job::parse(&text) else {
            world.report_violation("an action blob is corrupt".to_owned());
            return Ok(Outcome::Failed("unreadable".into()));
        };
        let mut staged = Staged::default();
        for (digest, _) in job.blobs() {
            staged.needed_bytes += digest.size_bytes();
            if !machines[self.host].disk.has(digest) {
                staged.fetched_bytes += digest.size_bytes();
            }
            self.cluster.read(&self.storage, digest).await?;
        }
        report.staged(staged);
        report.wait_for_slot().await;
        let running = judge.began(task, self.host, job.number);
        report.progress(Progress::Running);
        if world.one_in(executor_faults.hangs) {
            note!(world, "job {} hangs on {}", job.number, self.host);
            std::future::pending::<()>().await;
        }
        time::sleep(job.runs_for).await;
        if world.one_in(executor_faults.gives_up) {
            return Ok(Outcome::Failed("simulated failure".into()));
        }
        drop(running);
        report.progress(Progress::Uploading);
        let mut result = ActionResult::default();
        for (digest, bytes) in job.output_blobs() {
            stores.cas.put(digest, bytes.into()).await?;
            let path = digest.hex().to_string();
            let digest = Some(digest.to_proto());
            result.output_files.push(OutputFile { path, digest, ..OutputFile::default() });
        }
        stores.action_cache.put(action, result).await?;
        Ok(Outcome::Decided(job.outcome()))
    }
}

#[async_trait]
impl Executor for SimulatedExecutor {
    async fn execute(&self, task: Task, report: Report) -> Outcome {
        match self.run(&task, &report).await {
            Ok(outcome) => outcome,
            Err(error) => Outcome::Failed(error.to_string()),
        }
    }
}

impl fmt::Display for SimulatedExecutor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated executor")
    }
}
