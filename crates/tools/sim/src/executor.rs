//! The executor of a simulated worker: it reads a job's inputs, takes time, sometimes fails, and
//! stores the outputs.

use std::{fmt, sync::Arc};

use bbb_dyn_async::dyn_async;
use bbb_scheduler::{Outcome, Progress, RunnerState, Staged, Task};
use bbb_store::Error;
use bbb_worker::{Executor, TaskReporter};
use tokio::time;

use crate::{
    calls::Runners, job::Job, judge::STABLE_AFTER, net::Host, node::Cluster, storage::NodeStorage,
    world::note,
};

/// The executor of one node.
#[derive(Debug)]
pub(crate) struct SimulatedExecutor {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) host: Host,
    pub(crate) storage: Arc<NodeStorage>,
    pub(crate) runners: Runners,
}

impl SimulatedExecutor {
    async fn run(&self, task: &Task, report: &TaskReporter) -> Result<Outcome, Error> {
        let Cluster { world, judge, machines, executor_faults, .. } = &*self.cluster;
        report.progress(Progress::Fetching);
        judge.assigned(task);
        // At first, the bad worker may be the only one that its scheduler knows.
        if executor_faults.refusing == Some(self.host) && world.now() > STABLE_AFTER {
            judge.refused(task);
            return Ok(Outcome::Failed("simulated refusal".into()));
        }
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
        if let Some(grant) = task.submission.kind.grant() {
            self.runners.take(world, grant, &job);
        }
        report.wait_for_slot().await;
        let running = judge.began(task, self.host, job.number);
        report.progress(Progress::Running);
        if world.now() < executor_faults.hangs_until && world.one_in(executor_faults.hangs) {
            note!(world, "job {} hangs on {}", job.number, self.host);
            std::future::pending::<()>().await;
        }
        time::sleep(job.runs_for).await;
        if world.one_in(executor_faults.gives_up) {
            return Ok(Outcome::Failed("simulated failure".into()));
        }
        drop(running);
        report.progress(Progress::Uploading);
        job.store_result(&self.storage.stores).await?;
        Ok(Outcome::Decided(job.outcome()))
    }
}

#[dyn_async]
impl Executor for SimulatedExecutor {
    async fn execute(&self, task: Task, report: TaskReporter) -> Outcome {
        match self.run(&task, &report).await {
            Ok(outcome) => outcome,
            Err(error) => {
                note!(self.cluster.world, "a task fails on {}: {error}", self.host);
                Outcome::Failed(error.to_string())
            }
        }
    }

    fn runners(&self) -> Vec<RunnerState> {
        self.runners.states()
    }
}

impl fmt::Display for SimulatedExecutor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated executor")
    }
}
