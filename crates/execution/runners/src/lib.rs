//! Keeps the *runners* of the subcommand `run`: sandboxes whose folder and daemons stay from one
//! *call* to the next.
//!
//! **A job is a fresh clone on a new machine.** Its calls share one runner, and it inherits only
//! what `kept` lists: from the runner's previous job, or from a *save* in the cluster.
//!
//! This file has the background work, which ends idle runners when they expire, take too much or
//! lose their caller. `pool` decides which runner a call may have, and `origin` gets it one.
//! `runner` is one `sandbox` with its `files`, and `call` takes it through one `command`. `saves`
//! makes and finds saves, and `spare` prepares a runner from one ahead of a job.
//!
//! The crate needs the sandbox of Linux. It knows no RPC, and no rule of persistent workers.

mod busy_runner;
mod call;
mod command;
mod copies;
mod files;
mod internet;
mod kept;
mod lineage;
mod origin;
mod pool;
mod runner;
mod sandbox;
mod saves;
mod serving;
mod spare;

use std::{
    collections::VecDeque,
    io,
    net::IpAddr,
    ops::RangeInclusive,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::InstanceName;
use bbb_disk::ExternalEntries;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_sandbox_api::Network;
use bbb_scheduler::{CallGrant, RunnerState};
use bbb_worker::{CallRunner, EndedCall, Error, LoadedAction, StagedCall, WorkerParts};
use futures::{future::join_all, stream::BoxStream};
use tokio::{net::TcpStream, time};

pub use self::saves::{SaveEntries, SaveReport, StoredSave};
use self::{call::Call, pool::Pool, runner::Runner, saves::Save};

/// The runners that CI jobs hold are safe from eviction, up to 1/N of the store together.
const HELD_SHARE: u64 = 2;

const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// How often the cluster is asked about each caller, and how long it may take to answer.
const CHECK_CALLERS_EVERY: Duration = Duration::from_secs(3);

/// The way from a runner to its cluster.
#[dyn_async]
pub trait ClusterProxy: Send + Sync + 'static {
    /// Passes the requests on `connection` to the cluster, with `token` as their only credential.
    /// Tells `on_build` the invocation ids that they name, masks `secrets` in build events,
    /// and files those under the id of the `call`.
    async fn serve(
        &self,
        connection: TcpStream,
        token: &str,
        call: &str,
        secrets: &[String],
        on_build: OnBuild,
    );

    /// The pieces of the log with this name from `offset` on. The stream ends with the log.
    fn read_log(
        &self,
        token: &str,
        name: &str,
        offset: u64,
    ) -> BoxStream<'static, io::Result<Vec<u8>>>;

    /// Whether the cluster says that the caller behind `token` may no longer use `run`.
    async fn is_revoked(&self, token: &str) -> bool;

    /// The addresses that the permission `internet` does not open: those that are not public, and
    /// those of this machine and of the members. `token` must have that permission.
    ///
    /// # Errors
    /// Why they are not known, as a lowercase message.
    async fn closed_ranges(&self, token: &str) -> Result<Vec<RangeInclusive<IpAddr>>, String>;

    /// The saves of `instance`, as the caller behind `token` reads and writes them.
    fn saves(&self, token: &str, instance: &InstanceName) -> Arc<dyn SaveEntries>;
}

/// Receives an invocation id.
pub type OnBuild = Arc<dyn Fn(String) + Send + Sync>;

/// All runners of a worker, and the parts that they need.
pub struct Runners {
    worker: WorkerParts,
    store: Arc<dyn ExternalEntries>,
    proxy: Arc<dyn ClusterProxy>,
    tasks: TaskGroup,
    pool: Arc<Pool<Runner>>,
    /// Each upload of a save holds a clone.
    uploads: Arc<()>,
    /// The latest saves whose warm commands have failed here, each with the reason.
    warm_failures: Mutex<VecDeque<(Save, String)>>,
}

#[dyn_async]
impl CallRunner for Runners {
    async fn network(&self, loaded: &LoadedAction, grant: &CallGrant) -> Result<Network, String> {
        self.choose_network(loaded, grant).await
    }

    async fn run(self: Arc<Self>, call: StagedCall) -> Result<EndedCall, Error> {
        Call::new(self, call)?.run().await
    }

    fn states(&self) -> Vec<RunnerState> {
        self.pool.states()
    }

    fn unfinished_saves(&self) -> usize {
        Arc::strong_count(&self.uploads) - 1
    }
}

impl Runners {
    /// Runners count against `store`, reach the cluster through `proxy`, and end when `tasks`
    /// stops.
    pub fn start(
        worker: WorkerParts,
        store: Arc<dyn ExternalEntries>,
        proxy: Arc<dyn ClusterProxy>,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let pool = Arc::new(Pool::new(worker.settings.job_hold));
        worker.idle_memory.add(&pool);
        let (tasks, (uploads, warm_failures)) = (tasks.clone(), Default::default());
        let runners = Arc::new(Self { worker, store, proxy, tasks, pool, uploads, warm_failures });
        let this = Arc::clone(&runners);
        let stop = runners.tasks.stop();
        runners.tasks.spawn("runners", async move {
            let work = async {
                tokio::join!(
                    this.sweep(),
                    this.measure(),
                    this.check_callers(),
                    this.follow_members()
                )
            };
            stop.until_requested(work).await;
            this.pool.end_those_of(|_| true);
        });
        runners
    }

    async fn sweep(&self) {
        loop {
            time::sleep(SWEEP_EVERY).await;
            self.pool.trim();
            self.worker.idle_memory.trim();
            self.unpin_runners();
        }
    }

    /// Lets the store evict the idle runners that no CI job holds. It may evict held ones too if
    /// they would leave too little to the actions.
    fn unpin_runners(&self) {
        let mut room = self.store.limit_bytes() / HELD_SHARE;
        let unpinned = self.pool.of_idle(|runner, is_held| {
            runner.pin.as_ref()?;
            let left = room.checked_sub(runner.space.counted_bytes()).filter(|_| is_held);
            room = left.unwrap_or(room);
            runner.pin.take_if(|_| left.is_none())
        });
        drop(unpinned);
    }

    /// Makes the store count what the idle runners have written.
    async fn measure(&self) {
        loop {
            time::sleep(SWEEP_EVERY).await;
            let unmeasured = self.pool.of_idle(|runner, _| runner.space.if_changed());
            // The store cannot evict a call's reservation, so all go before any entry grows.
            for space in &unmeasured {
                space.folder.space_claim().release_all().await;
            }
            for space in unmeasured {
                let has_it = |runner: &Runner| Arc::ptr_eq(&runner.space, &space);
                if space.account(&*self.store).await {
                    self.pool.set_disk_bytes(has_it, space.counted_bytes());
                } else if self.pool.remove_idle(has_it).is_some() {
                    tracing::info!("Ended a runner for which --cache_size has no room");
                }
            }
        }
    }

    /// Ends the runners of revoked callers, also in the middle of a call.
    async fn check_callers(&self) {
        loop {
            time::sleep(CHECK_CALLERS_EVERY).await;
            let check = async |token: String| {
                let answer = time::timeout(CHECK_CALLERS_EVERY, self.proxy.is_revoked(&token));
                if answer.await == Ok(true) {
                    self.pool.end_those_of(|other| other == token);
                }
            };
            join_all(self.pool.tokens().into_iter().map(check)).await;
        }
    }
}
