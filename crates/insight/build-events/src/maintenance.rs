//! Schedules the background maintenance of stored builds.
//!
//! The node that saw a stream end finalizes its build: it records the rows and merges the chunks.
//! One node of the cluster also sweeps: it finalizes the builds of dead nodes, deletes old builds
//! and renews the blobs of the others. Every step is idempotent.

mod finalize;
mod host;
mod rows;
mod summary;
mod sweep;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_lifecycle::{Stop, TaskGroup};
use bbb_sync::{lock, with_causes};
use futures::{StreamExt as _, stream};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

use self::finalize::Finalizer;
pub use self::{host::MaintenanceHost, sweep::Retention};
use crate::{builds::Builds, keys::BuildKey};

/// The most jobs that wait. Further builds are left to the sweep.
const MAX_JOBS: usize = 10_000;
const CONCURRENT_JOBS: usize = 4;
/// When a running build gets its row. By then its options and workspace status are usually stored.
const RECORD_START_AFTER: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// How long due jobs continue when the node stops. Rows of a job that is cut short are lost.
const STOP_GRACE: Duration = Duration::from_secs(8);

/// A handle to the background work.
#[derive(Clone)]
pub struct BuildMaintenance(Arc<MaintenanceState>);

struct MaintenanceState {
    finalizer: Finalizer,
    /// Ordered by when they are due.
    jobs: Mutex<BTreeSet<(Instant, MaintenanceJob, BuildKey)>>,
    job_added: Notify,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MaintenanceJob {
    RecordStart,
    Finalize,
}

impl BuildMaintenance {
    /// Starts the work in `tasks`. It makes no request to the bucket in the first minutes,
    /// unless there are events.
    pub fn start(
        builds: Builds,
        host: Arc<dyn MaintenanceHost>,
        retention: Retention,
        tasks: &TaskGroup,
    ) -> Self {
        let store = Arc::clone(&builds.store);
        tasks.spawn_until_stop("event spool", async move { store.run_uploader().await });
        let finalizer = Finalizer::new(builds, host);
        let shared = Arc::new(MaintenanceState {
            finalizer,
            jobs: Mutex::default(),
            job_added: Notify::new(),
        });
        tasks.spawn("ended builds", Arc::clone(&shared).run_jobs(tasks.stop()));
        let maintenance = Self(Arc::clone(&shared));
        tasks.spawn_until_stop("old builds", async move {
            sweep::run(&shared.finalizer, retention).await;
        });
        maintenance
    }

    pub(crate) fn builds(&self) -> &Builds {
        &self.0.finalizer.builds
    }

    /// Schedules the row that lists a build which has just started as running.
    pub(crate) fn record_start(&self, key: &BuildKey) {
        self.0.schedule(MaintenanceJob::RecordStart, key.clone(), RECORD_START_AFTER);
    }

    /// Schedules a job that finalizes a build after `delay`, if the build has ended by then.
    pub(crate) fn finalize_after(&self, key: &BuildKey, delay: Duration) {
        self.0.schedule(MaintenanceJob::Finalize, key.clone(), delay);
    }
}

impl MaintenanceState {
    fn schedule(&self, job: MaintenanceJob, key: BuildKey, delay: Duration) {
        let mut jobs = lock(&self.jobs);
        if jobs.len() < MAX_JOBS {
            jobs.insert((Instant::now() + delay, job, key));
            self.job_added.notify_one();
        }
    }

    async fn run_jobs(self: Arc<Self>, stop: Stop) {
        let jobs = stream::unfold((), |()| async {
            Some((stop.until_requested(self.next_job()).await?, ()))
        });
        tokio::select! {
            () = jobs.for_each_concurrent(CONCURRENT_JOBS, |(job, key)| self.run_job(job, key)) => {}
            () = async { stop.requested().await; sleep(STOP_GRACE).await } => {}
        }
    }

    async fn next_job(&self) -> (MaintenanceJob, BuildKey) {
        loop {
            let due = lock(&self.jobs).first().map(|(due, ..)| *due);
            match due {
                Some(due) if due <= Instant::now() => {
                    if let Some((_, job, key)) = lock(&self.jobs).pop_first() {
                        return (job, key);
                    }
                }
                Some(due) => _ = timeout_at(due, self.job_added.notified()).await,
                None => self.job_added.notified().await,
            }
        }
    }

    async fn run_job(&self, job: MaintenanceJob, key: BuildKey) {
        // While events wait on this node's disk for the bucket, the bucket may lack a part of this
        // build, so the job is postponed.
        if self.finalizer.builds.backlog().spooled_bytes > 0 {
            return self.schedule(job, key, RETRY_AFTER);
        }
        let result = match job {
            MaintenanceJob::RecordStart => self.finalizer.record_start(&key).await,
            MaintenanceJob::Finalize => self.finalizer.finalize(&key).await,
        };
        if let Err(error) = result {
            tracing::debug!(
                ?key,
                error = with_causes(&error),
                "Failed to record a build; retrying"
            );
            self.schedule(job, key, RETRY_AFTER);
        }
    }
}
