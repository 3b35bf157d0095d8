//! A cluster of machines in one process.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_sandbox_api::ToolView;
use bbb_sync::{lock, unix_ms, wall_clock};
use object_store::{
    ObjectStore,
    memory::InMemory,
    throttle::{ThrottleConfig, ThrottledStore},
};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::{
    Answer, CHECK_EVERY, Follower, Keeper, Leader, Report, Reporter, Stamp, ToolRecorder, ToolUse,
    Verdict, Verdicts, Versions, Viewer,
};

/// What the manual promises.
pub(super) const NOTICED_WITHIN: Duration = Duration::from_mins(3);

/// A new machine has each of them, with the content "old".
pub(super) const PROGRAMS: [&str; 4] = ["gcc", "perl", "python", "unused"];

pub(super) struct Rig {
    store: Arc<dyn ObjectStore>,
    leader: Arc<CurrentLeader>,
    term: TaskGroup,
    follower: Arc<Follower>,
    pub(super) workers: BTreeMap<String, Worker>,
    _following: TaskGroup,
}

#[derive(Debug, Default)]
struct CurrentLeader(Mutex<Option<Arc<Keeper>>>);

#[derive(Clone)]
pub(super) struct Worker {
    machine: Arc<Machine>,
    pool: String,
    recorder: Arc<ToolRecorder>,
    tasks: TaskGroup,
}

struct Machine {
    root: TempDir,
    view: Mutex<Arc<View>>,
}

#[derive(Default)]
struct View {
    opened: Mutex<Vec<PathBuf>>,
    is_outdated: AtomicBool,
}

impl Rig {
    /// Each request to its bucket takes `latency`.
    pub(super) async fn new(latency: Duration) -> Self {
        let config = ThrottleConfig {
            wait_get_per_call: latency,
            wait_put_per_call: latency,
            ..Default::default()
        };
        Self::on(Arc::new(ThrottledStore::new(InMemory::new(), config))).await
    }

    pub(super) async fn other_cluster_on_its_bucket(&self) -> Self {
        Self::on(Arc::clone(&self.store)).await
    }

    async fn on(store: Arc<dyn ObjectStore>) -> Self {
        let leader = Arc::<CurrentLeader>::default();
        let follower = Follower::open(Arc::clone(&store)).await.unwrap();
        let following = TaskGroup::new("follower");
        follower.follow(Arc::clone(&leader) as _, &following);
        let term = TaskGroup::new("term");
        let mut rig =
            Self { store, leader, term, follower, workers: BTreeMap::new(), _following: following };
        rig.fail_over(Duration::ZERO).await;
        rig
    }

    /// Gives the leader `grace` to store the inventory, and starts another one ten seconds later.
    pub(super) async fn fail_over(&mut self, grace: Duration) {
        lock(&self.leader.0).take();
        self.term.shut_down(grace).await;
        sleep(Duration::from_secs(10)).await;
        self.term = TaskGroup::new("term");
        let keeper = Keeper::new(Arc::clone(&self.store));
        keeper.lead(&self.term);
        *lock(&self.leader.0) = Some(keeper);
    }

    /// Starts a worker on a new machine.
    pub(super) async fn start(&mut self, name: &str, pool: &str) -> Worker {
        let machine = Machine { root: tempfile::tempdir().unwrap(), view: Mutex::default() };
        fs::create_dir_all(machine.root.path().join("usr/bin")).unwrap();
        let worker = self.start_on(Arc::new(machine), name, pool);
        for program in PROGRAMS {
            worker.install(program, "old");
        }
        worker
    }

    pub(super) async fn lose(&mut self, name: &str) -> Worker {
        let worker = self.workers.remove(name).unwrap();
        worker.tasks.shut_down(Duration::ZERO).await;
        worker
    }

    pub(super) async fn restart(&mut self, name: &str) {
        let Worker { machine, pool, .. } = self.lose(name).await;
        sleep(Duration::from_secs(20)).await;
        *lock(&machine.view) = Arc::default();
        self.start_on(machine, name, &pool);
    }

    pub(super) fn verdicts(&self) -> Arc<Verdicts> {
        self.follower.verdicts()
    }

    /// The verdict on a result that was just written.
    pub(super) fn verdict(&self, stamp: Stamp, pool: &str) -> Verdict {
        self.verdicts().of_result(stamp, pool, unix_ms(wall_clock()))
    }

    pub(super) fn name(program: &str) -> String {
        format!("/usr/bin/{program}")
    }

    pub(super) fn changed(program: &str) -> Verdict {
        Verdict::Changed(Self::name(program).into())
    }

    fn start_on(&mut self, machine: Arc<Machine>, name: &str, pool: &str) -> Worker {
        let versions = Versions::new("", "", vec!["/usr".into()]).below(machine.root.path());
        let recorder = ToolRecorder::new(Arc::clone(&machine), versions);
        let tasks = TaskGroup::new("worker");
        let reporter = Reporter {
            recorder: Arc::clone(&recorder),
            leader: Arc::clone(&self.leader) as _,
            worker: name.into(),
            pools: vec![pool.into()],
            check_every: CHECK_EVERY,
        };
        reporter.spawn(&tasks);
        let worker = Worker { machine, pool: pool.into(), recorder, tasks };
        self.workers.insert(name.into(), worker.clone());
        worker
    }
}

impl Worker {
    pub(super) fn install(&self, program: &str, content: &str) {
        let new = self.path("new");
        fs::write(&new, content).unwrap();
        fs::rename(new, self.path(program)).unwrap();
        std::mem::take(&mut *lock(&self.machine.view)).is_outdated.store(true, Ordering::Relaxed);
    }

    pub(super) fn content(&self, program: &str) -> String {
        fs::read_to_string(self.path(program)).unwrap()
    }

    pub(super) async fn begin(&self, programs: &[&str]) -> ToolUse {
        let command = self.recorder.begin(/* is_on_host */ true).await.unwrap();
        let view = lock(&self.machine.view);
        lock(&view.opened).extend(programs.iter().map(|program| Rig::name(program).into()));
        command
    }

    pub(super) async fn run(&self, programs: &[&str]) -> Option<Stamp> {
        Some(self.begin(programs).await.finish().await).filter(|stamp| *stamp != Stamp::MIXED)
    }

    fn path(&self, program: &str) -> PathBuf {
        self.machine.root.path().join("usr/bin").join(program)
    }
}

#[dyn_async]
impl Leader for CurrentLeader {
    async fn exchange(&self, report: Report) -> Option<Answer> {
        let keeper = lock(&self.0).clone()?;
        keeper.exchange(report).await
    }
}

#[dyn_async]
impl Viewer for Arc<Machine> {
    async fn tool_view(&self) -> Result<Option<Arc<dyn ToolView>>, bbb_sandbox_api::Error> {
        Ok(Some(Arc::clone(&*lock(&self.view)) as _))
    }
}

impl ToolView for View {
    fn take_opened(&self) -> Option<Vec<PathBuf>> {
        Some(std::mem::take(&mut lock(&self.opened)))
    }

    /// This view reports each use.
    fn forget_opened(&self) {}

    fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::Relaxed)
    }

    fn covers(&self, _: &Path) -> bool {
        true
    }
}
