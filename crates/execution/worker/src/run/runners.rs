//! Keeps the *runners* of the subcommand `run`: sandboxes whose folder and daemons stay from one
//! *call* to the next.
//!
//! This file has the background work, which ends idle runners when they expire, take too much or
//! lose their caller. `pool` decides which runner a call gets. `runner` is one `sandbox` with its
//! folder, `call` takes it through one `command`, and `caches` lists what passes to the next job.
//! `changes` serves `--apply`.
//!
//! A *save* is a copy of those caches in the cluster. `saves` finds the one for a call, `saving`
//! makes one, `ready` keeps it on this worker's disk, and `spare` prepares a runner from it ahead
//! of a job. `origin` gets a call its runner, from any of these sources.

mod caches;
mod call;
mod changes;
mod command;
mod internet;
mod origin;
mod pool;
mod ready;
mod runner;
mod sandbox;
mod saves;
mod saving;
mod spare;

use std::{
    io,
    net::IpAddr,
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bbb_digest::InstanceName;
use bbb_disk::ExternalEntries;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_sandbox_api::Sandbox;
use bbb_scheduler::RunnerState;
use futures::{future::join_all, stream::BoxStream};
use tokio::{net::TcpStream, time};

use self::runner::Runner;
pub use self::saves::{SaveStore, StoredSave};
pub(crate) use self::{
    call::{Call, EndedCall},
    pool::Pool,
    ready::ReadyCopies,
};
use crate::{
    coordinator::Coordinator,
    folder::{cleanup::Cleaner, scratch::DiskMonitor},
    run::idle_memory::IdleMemory,
    settings::Settings,
};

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
    fn saves(&self, token: &str, instance: &InstanceName) -> Arc<dyn SaveStore>;
}

/// Receives an invocation id.
pub type OnBuild = Arc<dyn Fn(String) + Send + Sync>;

/// All runners of a worker, and the parts that they need.
pub(crate) struct Runners {
    pub(crate) settings: Settings,
    pub(crate) sandbox: Arc<dyn Sandbox>,
    pub(crate) coordinator: Arc<dyn Coordinator>,
    pub(crate) cleaner: Arc<Cleaner>,
    pub(crate) disk_monitor: DiskMonitor,
    pub(crate) store: Arc<dyn ExternalEntries>,
    pub(crate) proxy: Arc<dyn ClusterProxy>,
    pub(crate) tasks: TaskGroup,
    pub(crate) idle_memory: Arc<IdleMemory>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) ready: ReadyCopies,
    /// Each upload of a save holds a clone.
    pub(crate) uploads: Arc<()>,
}

impl Runners {
    /// Starts the pool's background work. All idle runners end when its task group stops.
    pub(crate) fn start(self) -> Arc<Self> {
        self.idle_memory.add(&self.pool);
        let runners = Arc::new(self);
        let (this, stop) = (Arc::clone(&runners), runners.tasks.stop());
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

    pub(crate) fn states(&self) -> Vec<RunnerState> {
        self.pool.states()
    }

    pub(crate) fn unfinished_saves(&self) -> usize {
        Arc::strong_count(&self.uploads) - 1
    }

    async fn sweep(&self) {
        loop {
            time::sleep(SWEEP_EVERY).await;
            self.pool.trim();
            self.idle_memory.trim();
        }
    }

    /// Makes the store count what the idle runners have written.
    async fn measure(&self) {
        loop {
            time::sleep(SWEEP_EVERY).await;
            let unmeasured = self.pool.of_idle(|runner| runner.space.if_changed());
            // The store cannot evict a call's reservation, so all go before any entry grows.
            for space in &unmeasured {
                space.folder.space_claim().release_all().await;
            }
            for space in unmeasured {
                let has_it = |runner: &Runner| Arc::ptr_eq(&runner.space, &space);
                if space.account(&*self.store).await {
                    self.pool.set_disk_bytes(has_it, space.counted_bytes.load(Ordering::Relaxed));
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
                    self.pool.end_those_of(|it| it == token);
                }
            };
            join_all(self.pool.tokens().into_iter().map(check)).await;
        }
    }
}
