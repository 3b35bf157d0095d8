//! Keeps the *runners* of the subcommand `run`: sandboxes whose folder and daemons stay from one
//! *call* to the next.
//!
//! This file is the pool, which ends idle runners when they expire, take too much or lose their
//! caller. `runner` is one sandbox with its folder, and `call` takes it through one command.

mod call;
mod runner;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use bbb_digest::Digest;
use bbb_disk::ExternalEntries;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_sandbox_api::{Network, Sandbox, User};
use bbb_scheduler::{MAX_IDLE_RUNNERS, RunnerState};
use bbb_sync::lock;
use futures::future::join_all;
use tokio::{
    net::TcpStream,
    sync::oneshot,
    time::{self, Instant},
};

pub(crate) use self::call::{Call, EndedCall};
use self::runner::Runner;
use crate::{
    coordinator::Coordinator,
    folder::{cleanup::Cleaner, scratch::DiskMonitor},
    settings::Settings,
};

/// An idle runner ends after this long, as an idle Bazel server does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3 * 3600);

/// Most actions reserve no memory, so idle runners get at most 1/N of the worker's.
const IDLE_SHARE: u64 = 2;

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

    /// Whether the cluster says that the caller behind `token` may no longer use `run`.
    async fn is_revoked(&self, token: &str) -> bool;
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
    pub(crate) pool: Pool,
}

#[derive(Default)]
pub(crate) struct Pool {
    /// In the order in which their latest calls began.
    entries: Mutex<Vec<Entry>>,
    last_id: AtomicU64,
    /// The memory that running actions have asked for.
    reserved_bytes: AtomicU64,
}

/// Calls share a runner only if this is equal.
#[derive(Clone, PartialEq, Eq)]
struct RunnerKey {
    /// The accepting node's hash of the identity, the scope, the repository and the secrets.
    owner: String,
    image: Option<Digest>,
    user: User,
    network: Network,
}

struct Entry {
    id: u64,
    key: RunnerKey,
    state: RunnerState,
    /// That of the latest call.
    token: String,
    /// `None` while a call has it. Otherwise it is suspended, since this time.
    idle: Option<(Runner, Instant)>,
    /// Dropping it ends the call.
    _keeps_call: oneshot::Sender<()>,
}

/// A call's entry in the pool. Dropping it removes the entry, unless its runner is back.
struct BusyEntry {
    runners: Arc<Runners>,
    id: u64,
    /// Resolves when the caller is revoked.
    revoked: oneshot::Receiver<()>,
}

/// The memory of a running action. Dropping it gives the memory back.
pub(crate) struct ReservedMemory<'a>(&'a Pool, u64);

impl Runners {
    /// Starts the pool's background work. All idle runners end when its task group stops.
    pub(crate) fn start(self) -> Arc<Self> {
        let runners = Arc::new(self);
        let (this, stop) = (Arc::clone(&runners), runners.tasks.stop());
        runners.tasks.spawn("runners", async move {
            let work = async { tokio::join!(this.sweep(), this.measure(), this.check_callers()) };
            stop.until_requested(work).await;
            lock(&this.pool.entries).clear();
        });
        runners
    }

    pub(crate) fn states(&self) -> Vec<RunnerState> {
        lock(&self.pool.entries).iter().map(|entry| entry.state.clone()).collect()
    }

    /// Ends as many idle runners as an action needs to have `bytes` of memory.
    pub(crate) fn reserve(&self, bytes: u64) -> ReservedMemory<'_> {
        self.pool.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.trim();
        ReservedMemory(&self.pool, bytes)
    }

    /// Registers a call, and gives it the idle runner with `key` that was used last. For a fresh
    /// call, it ends all idle runners with that key instead.
    fn take(
        self: &Arc<Self>,
        key: RunnerKey,
        state: RunnerState,
        token: String,
        is_fresh: bool,
    ) -> (BusyEntry, Option<Runner>) {
        let mut entries = lock(&self.pool.entries);
        let suits = |entry: &Entry| entry.key == key && entry.idle.is_some();
        entries.retain(|entry| !(is_fresh && suits(entry)));
        let warm = entries.iter().rposition(suits).map(|index| entries.remove(index));
        let id = self.pool.last_id.fetch_add(1, Ordering::Relaxed);
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let state = RunnerState {
            is_busy: true,
            called_ms: since_epoch.as_millis() as u64,
            memory_bytes: warm.as_ref().map_or(0, |entry| entry.state.memory_bytes),
            ..state
        };
        let (_keeps_call, revoked) = oneshot::channel();
        entries.push(Entry { id, key, state, token, idle: None, _keeps_call });
        let runner = warm.and_then(|entry| entry.idle).map(|(runner, _)| runner);
        (BusyEntry { runners: Arc::clone(self), id, revoked }, runner)
    }

    fn update(&self, id: u64, change: impl FnOnce(&mut Entry)) {
        lock(&self.pool.entries).iter_mut().find(|entry| entry.id == id).map(change);
    }

    /// Removes the idle runner that `is_meant` accepts.
    fn remove_idle(&self, is_meant: impl Fn(&Runner) -> bool) -> Option<Runner> {
        let mut entries = lock(&self.pool.entries);
        let has_it = |entry: &Entry| entry.idle.as_ref().is_some_and(|(it, _)| is_meant(it));
        let index = entries.iter().position(has_it)?;
        entries.remove(index).idle.map(|(runner, _)| runner)
    }

    /// Ends the idle runners that have expired, and then the oldest until the others fit beside the
    /// running actions and calls.
    fn trim(&self) {
        let mut entries = lock(&self.pool.entries);
        entries.retain(|it| it.idle.as_ref().is_none_or(|(_, at)| at.elapsed() < IDLE_TIMEOUT));
        let bytes = |entries: &[Entry], is_busy| {
            let counted = entries.iter().filter(|entry| entry.state.is_busy == is_busy);
            counted.map(|entry| entry.state.memory_bytes).sum::<u64>()
        };
        let all_bytes = self.settings.memory_bytes;
        let taken_bytes = self.pool.reserved_bytes.load(Ordering::Relaxed) + bytes(&entries, true);
        let allowed_bytes = (all_bytes / IDLE_SHARE).min(all_bytes.saturating_sub(taken_bytes));
        let is_idle = |entry: &Entry| entry.idle.is_some();
        while (bytes(&entries, false) > allowed_bytes
            || entries.iter().filter(|entry| is_idle(entry)).count() > MAX_IDLE_RUNNERS)
            && let Some(oldest) = entries.iter().position(is_idle)
        {
            entries.remove(oldest);
        }
    }

    async fn sweep(&self) {
        loop {
            time::sleep(SWEEP_EVERY).await;
            self.trim();
        }
    }

    /// Makes the store count what the idle runners have written.
    async fn measure(&self) {
        loop {
            time::sleep(SWEEP_EVERY).await;
            let unmeasured: Vec<_> = (lock(&self.pool.entries).iter())
                .filter_map(|entry| entry.idle.as_ref()?.0.space.if_changed())
                .collect();
            // The store cannot evict a call's reservation, so all go before any entry grows.
            for space in &unmeasured {
                space.folder.space_claim().release_all().await;
            }
            for space in unmeasured {
                if !space.account(&*self.store).await
                    && self.remove_idle(|runner| Arc::ptr_eq(&runner.space, &space)).is_some()
                {
                    tracing::info!("Ended a runner for which --cache_size has no room");
                }
            }
        }
    }

    /// Ends the runners of revoked callers, also in the middle of a call.
    async fn check_callers(&self) {
        loop {
            time::sleep(CHECK_CALLERS_EVERY).await;
            let tokens: Vec<_> =
                lock(&self.pool.entries).iter().map(|entry| entry.token.clone()).collect();
            let check = async |token: String| {
                let answer = time::timeout(CHECK_CALLERS_EVERY, self.proxy.is_revoked(&token));
                if answer.await == Ok(true) {
                    lock(&self.pool.entries).retain(|entry| entry.token != token);
                }
            };
            join_all(tokens.into_iter().map(check)).await;
        }
    }
}

impl BusyEntry {
    /// Keeps a suspended runner for later calls, if the limits allow it.
    fn put_back(self, runner: Runner, memory_bytes: u64) {
        self.runners.update(self.id, |entry| {
            entry.state.is_busy = false;
            entry.state.memory_bytes = memory_bytes;
            entry.idle = Some((runner, Instant::now()));
        });
        self.runners.trim();
    }
}

impl Drop for BusyEntry {
    fn drop(&mut self) {
        lock(&self.runners.pool.entries).retain(|it| it.id != self.id || it.idle.is_some());
    }
}

impl Drop for ReservedMemory<'_> {
    fn drop(&mut self) {
        self.0.reserved_bytes.fetch_sub(self.1, Ordering::Relaxed);
    }
}
