//! A worker's slots on a real scheduler.
//!
//! `WorkerOffer::of(name, slots)` describes a worker. `shut_down` returns how many background tasks
//! did not stop in time.

use std::{
    assert_matches, fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_reapi::proto::reapi;
use bbb_sandbox::Mode;
use bbb_scheduler::{
    ActionKey, Dispatch, DispatchError, End, HeldTask, KnownOperation, Listing, OperationFilter,
    OperationId, Outcome, Page, Progress, Scheduler, Snapshot, Stage, Submission, Task, Watch,
    WorkerConnection, WorkerOffer,
};
use bbb_worker::{Executor, Slots, TaskReporter};
use prost::Message as _;
use tokio::sync::mpsc;

use crate::rig::{Rig, Tree, command};

struct Fixture {
    rig: Rig,
    scheduler: Arc<Scheduler>,
    tasks: TaskGroup,
}

impl Fixture {
    async fn new(slots: u32) -> Self {
        let rig = Rig::new(Mode::Namespaces).await;
        let scheduler = Scheduler::start(&rig.tasks, Default::default());
        let offer = WorkerOffer::of("worker-1", slots);
        let tasks = TaskGroup::new("slots");
        Slots::new(offer, Arc::clone(&scheduler) as _, Arc::clone(&rig.local) as _).start(&tasks);
        Self { rig, scheduler, tasks }
    }

    async fn submit(&self, script: &str) -> Watch {
        let action = self.rig.action(Tree::default(), &command(script, &[]), |_| {}).await;
        self.scheduler.submit(submission(action)).await.unwrap()
    }
}

fn submission(action: Digest) -> Submission {
    Submission::of(ActionKey::new(Default::default(), action))
}

/// An executor that never finishes and passes each task's `TaskReporter` to the test.
struct NeverFinishing(mpsc::UnboundedSender<TaskReporter>);

#[dyn_async]
impl Executor for NeverFinishing {
    async fn execute(&self, _task: Task, report: TaskReporter) -> Outcome {
        report.progress(Progress::Running);
        self.0.send(report).unwrap();
        std::future::pending().await
    }
}

impl fmt::Display for NeverFinishing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("undying")
    }
}

/// Another executor, whose tasks are counted as they begin.
struct Counted(Arc<dyn Executor>, AtomicUsize);

#[dyn_async]
impl Executor for Counted {
    async fn execute(&self, task: Task, report: TaskReporter) -> Outcome {
        self.1.fetch_add(1, Ordering::SeqCst);
        self.0.execute(task, report).await
    }
}

impl fmt::Display for Counted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "counted({})", self.0)
    }
}

/// Forwards to a replaceable scheduler.
#[derive(Debug)]
struct ReplaceableScheduler(Mutex<Arc<Scheduler>>);

impl ReplaceableScheduler {
    fn get(&self) -> Arc<Scheduler> {
        Arc::clone(&self.0.lock().unwrap())
    }
}

#[dyn_async]
impl Dispatch for ReplaceableScheduler {
    async fn submit(&self, submission: Submission) -> Result<Watch, DispatchError> {
        self.get().submit(submission).await
    }

    async fn find(&self, id: OperationId) -> Result<Option<Watch>, DispatchError> {
        self.get().find(id).await
    }

    async fn list(&self, filter: OperationFilter, page: Page) -> Result<Listing, DispatchError> {
        self.get().list(filter, page).await
    }

    async fn cancel(&self, id: OperationId) -> Result<(), DispatchError> {
        self.get().cancel(id).await
    }

    async fn forget(&self, id: OperationId) -> Result<(), DispatchError> {
        self.get().forget(id).await
    }

    async fn attach(
        &self,
        offer: WorkerOffer,
        holdings: Vec<HeldTask>,
    ) -> Result<WorkerConnection, DispatchError> {
        self.get().attach(offer, holdings).await
    }

    async fn snapshot(&self) -> Result<Snapshot, DispatchError> {
        self.get().snapshot().await
    }
}

fn is_running(watch: &mut Watch) -> bool {
    matches!(watch.current().stage, Stage::Executing { progress: Progress::Running, .. })
}

async fn until_running(watch: &mut Watch) {
    while !is_running(watch) {
        watch.changed().await.unwrap();
    }
}

/// A submission of operation 7. In a resubmission, `held_by` names the worker that already runs it.
fn known(action: Digest, held_by: Option<&str>) -> Submission {
    let known = KnownOperation {
        id: OperationId(7),
        queued_at: SystemTime::now(),
        assigned_worker: held_by.map(Into::into),
        attempts: Vec::new(),
        execution: None,
        discarded_executions: Vec::new(),
    };
    Submission { known: Some(Box::new(known)), ..submission(action) }
}

async fn end(watch: &mut Watch) -> End {
    let wait = async {
        let mut state = watch.current();
        loop {
            if let Stage::Completed { end, .. } = &state.stage {
                return end.clone();
            }
            state = watch.changed().await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap()
}

fn exit_code(end: &End) -> i32 {
    let End::Decided(bytes) = end else { panic!("{end:?}") };
    reapi::ExecuteResponse::decode(bytes.clone()).unwrap().result.unwrap().exit_code
}

#[tokio::test]
async fn runs_more_tasks_than_slots() {
    bbb_testing::needs!(Sandbox);
    let fixture = Fixture::new(2).await;
    let mut watches = Vec::new();
    for code in 0..6 {
        watches.push(fixture.submit(&format!("exit {code}")).await);
    }
    for (code, mut watch) in (0..).zip(watches) {
        assert_eq!(exit_code(&end(&mut watch).await), code);
    }
}

#[tokio::test]
async fn shutdown_finishes_running_tasks_but_not_cancelled_ones() {
    bbb_testing::needs!(Sandbox);
    let fixture = Fixture::new(2).await;
    let mut cancelled = fixture.submit("sleep 1000").await;
    let mut last = fixture.submit("sleep 1").await;
    until_running(&mut cancelled).await;
    until_running(&mut last).await;
    let id = cancelled.current().id;
    fixture.scheduler.cancel(id).await.unwrap();
    assert_matches!(end(&mut cancelled).await, End::Failed(_));
    assert_eq!(fixture.tasks.shut_down(Duration::from_secs(60)).await, 0);
    assert_eq!(exit_code(&end(&mut last).await), 0);
    fixture.rig.wait_until_clean().await;
}

#[tokio::test]
async fn a_slot_is_free_only_when_nothing_of_its_task_is_left() {
    let tasks = TaskGroup::new("test");
    let scheduler = Scheduler::start(&tasks, Default::default());
    let offer = WorkerOffer::of("w", 1);
    let (reports, mut running) = mpsc::unbounded_channel();
    Slots::new(offer, Arc::clone(&scheduler) as _, Arc::new(NeverFinishing(reports))).start(&tasks);
    let submit =
        |content: &[u8]| scheduler.submit(submission(Digest::of(Function::Sha256, content)));
    let mut first = submit(b"first").await.unwrap();
    let remaining_report = running.recv().await.unwrap();
    let mut second = submit(b"second").await.unwrap();
    let id = first.current().id;
    scheduler.cancel(id).await.unwrap();
    // The client sees the cancellation at once, but the remaining `TaskReporter` holds the slot.
    assert_matches!(end(&mut first).await, End::Failed(_));
    let early = tokio::time::timeout(Duration::from_millis(200), running.recv()).await;
    assert!(early.is_err(), "the slot was given away");
    assert_matches!(second.current().stage, Stage::Queued(_));
    drop(remaining_report);
    drop(running.recv().await.unwrap());
    let id = second.current().id;
    scheduler.cancel(id).await.unwrap();
    assert_eq!(tasks.shut_down(Duration::from_secs(10)).await, 0);
}

#[tokio::test]
async fn task_runs_once_across_scheduler_failover() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let first_tasks = TaskGroup::new("first");
    let current =
        Arc::new(ReplaceableScheduler(Scheduler::start(&first_tasks, Default::default()).into()));
    let counted = Arc::new(Counted(Arc::clone(&rig.local) as _, AtomicUsize::new(0)));
    let tasks = TaskGroup::new("slots");
    let offer = WorkerOffer::of("worker-1", 2);
    Slots::new(offer, Arc::clone(&current) as _, Arc::clone(&counted) as _).start(&tasks);
    let script = "sleep 1; exit 7";
    let action = rig.action(Tree::default(), &command(script, &[]), |_| {}).await;
    let mut watch = current.submit(known(action, None)).await.unwrap();
    until_running(&mut watch).await;
    let second = Scheduler::start(&rig.tasks, Default::default());
    let mut again = second.submit(known(action, Some("worker-1"))).await.unwrap();
    *current.0.lock().unwrap() = second;
    first_tasks.shut_down(Duration::from_secs(10)).await;
    assert_eq!(exit_code(&end(&mut again).await), 7);
    assert_eq!(counted.1.load(Ordering::SeqCst), 1);
    assert_eq!(tasks.shut_down(Duration::from_secs(10)).await, 0);
}

#[tokio::test]
async fn task_killed_by_drain_runs_on_another_worker() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let scheduler = Scheduler::start(&rig.tasks, Default::default());
    let leaving = TaskGroup::new("leaving");
    let staying = TaskGroup::new("staying");
    let start = |name, drain, tasks: &TaskGroup| {
        let offer = WorkerOffer::of(name, 1);
        Slots::new(offer, Arc::clone(&scheduler) as _, Arc::clone(&rig.local) as _)
            .with_drain_timeout(drain)
            .start(tasks);
    };
    start("leaving", Duration::from_millis(100), &leaving);
    let action = rig.action(Tree::default(), &command("sleep 2; exit 3", &[]), |_| {}).await;
    let mut watch = scheduler.submit(submission(action)).await.unwrap();
    until_running(&mut watch).await;
    start("staying", Duration::from_secs(60), &staying);
    assert_eq!(leaving.shut_down(Duration::from_secs(60)).await, 0);
    until_running(&mut watch).await;
    match &watch.current().stage {
        Stage::Executing { worker, attempt, .. } => {
            // A drain uses up no attempt.
            assert_eq!((&**worker, *attempt), ("staying", 1));
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(exit_code(&end(&mut watch).await), 3);
    assert_eq!(staying.shut_down(Duration::from_secs(60)).await, 0);
}

#[tokio::test]
async fn prefetched_task_moves_to_idle_worker() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let scheduler = Scheduler::start(&rig.tasks, Default::default());
    let tasks = TaskGroup::new("slots");
    let start = |name, prefetch| {
        let offer = WorkerOffer { prefetch, ..WorkerOffer::of(name, 1) };
        Slots::new(offer, Arc::clone(&scheduler) as _, Arc::clone(&rig.local) as _).start(&tasks);
    };
    start("busy", 1);
    let action =
        async |script: &str| rig.action(Tree::default(), &command(script, &[]), |_| {}).await;
    let mut long = scheduler.submit(submission(action("sleep 100").await)).await.unwrap();
    until_running(&mut long).await;
    let mut next = scheduler.submit(submission(action("exit 9").await)).await.unwrap();
    // The task is prefetched, but its command must not start yet.
    while !matches!(next.current().stage, Stage::Executing { .. }) {
        next.changed().await.unwrap();
    }
    let early = tokio::time::timeout(Duration::from_millis(300), until_running(&mut next)).await;
    assert!(early.is_err(), "more commands run than there are slots");
    start("free", 0);
    assert_eq!(exit_code(&end(&mut next).await), 9);
    assert!(is_running(&mut long));
    scheduler.cancel(long.current().id).await.unwrap();
    assert_eq!(tasks.shut_down(Duration::from_secs(60)).await, 0);
    rig.wait_until_clean().await;
}

/// Blocks the thread that it runs on, as a deadlock does.
#[derive(Debug)]
struct Stuck(Mutex<std::sync::mpsc::Receiver<()>>);

#[dyn_async]
impl Executor for Stuck {
    async fn execute(&self, _task: Task, report: TaskReporter) -> Outcome {
        report.progress(Progress::Running);
        let _ = self.0.lock().unwrap().recv();
        Outcome::Failed("stuck".into())
    }
}

impl fmt::Display for Stuck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("stuck")
    }
}

/// A process whose threads are all blocked looks alive; a worker in it does not.
#[tokio::test]
async fn a_worker_whose_threads_are_all_blocked_is_lost() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let scheduler = Scheduler::start(&rig.tasks, Default::default());
    let (release, blocked) = std::sync::mpsc::channel();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.unwrap();
    let stuck = TaskGroup::new("stuck");
    {
        let _inside = runtime.enter();
        let executor = Arc::new(Stuck(Mutex::new(blocked)));
        let offer = WorkerOffer::of("stuck", 1);
        Slots::new(offer, Arc::clone(&scheduler) as _, executor).start(&stuck);
    }
    let action = rig.action(Tree::default(), &command("exit 5", &[]), |_| {}).await;
    let mut watch = scheduler.submit(submission(action)).await.unwrap();
    while matches!(watch.current().stage, Stage::Queued(_)) {
        watch.changed().await.unwrap();
    }
    let healthy = TaskGroup::new("well");
    let offer = WorkerOffer::of("well", 1);
    Slots::new(offer, Arc::clone(&scheduler) as _, Arc::clone(&rig.local) as _).start(&healthy);
    assert_eq!(exit_code(&end(&mut watch).await), 5);
    drop(release);
    runtime.shutdown_background();
    assert_eq!(healthy.shut_down(Duration::from_secs(60)).await, 0);
}
