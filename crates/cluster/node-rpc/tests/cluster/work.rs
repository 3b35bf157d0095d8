//! Work that is accepted on one node, scheduled by another and run by a third, over real
//! connections.
//!
//! Node `a` is the scheduler at first. A task's result is the name of the worker that ran it, which
//! `decided_by` returns. Tasks run until `may_end` is set.
//!
//! `rig.see(node, names)` sets one node's view of the members, and `rig.meet()` puts all nodes in
//! every view. `Rig::bounded` uses the production timeouts, and `Rig::of` longer ones.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::{Digest, Function};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_scheduler::{
    Absence, ActionKey, Dispatch as _, End, OperationFilter, Outcome, Page, Progress, Stage,
    Submission, Task, Watch, WorkerOffer,
};
use bbb_worker::{Executor, Slots, TaskReporter};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    link::State,
    rig::{self, Rig, instance},
};

/// Counts the runs of each action and controls when they end.
#[derive(Clone, Debug, Default)]
struct Runs {
    count: Arc<Mutex<BTreeMap<Digest, u32>>>,
    may_end: watch::Sender<bool>,
}

/// An executor, with the name of its worker.
#[derive(Debug)]
struct Counting(Runs, String);

impl fmt::Display for Counting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("counting")
    }
}

#[dyn_async]
impl Executor for Counting {
    async fn execute(&self, task: Task, report: TaskReporter) -> Outcome {
        report.wait_for_slot().await;
        *self.0.count.lock().unwrap().entry(task.submission.key.action).or_default() += 1;
        report.progress(Progress::Running);
        self.0.may_end.subscribe().wait_for(|may| *may).await.unwrap();
        Outcome::Decided(self.1.clone().into())
    }
}

impl Runs {
    /// Starts the worker of a node.
    fn start_worker(&self, rig: &Rig, name: &str, slots: u32) {
        let node = rig.node(name);
        let executor = Arc::new(Counting(self.clone(), name.to_owned()));
        Slots::new(WorkerOffer::of(name, slots), node.dispatch.clone(), executor).start(&node.work);
    }

    fn of(&self, action: &str) -> u32 {
        self.count.lock().unwrap().get(&digest(action)).copied().unwrap_or(0)
    }
}

fn digest(action: &str) -> Digest {
    Digest::of(Function::Sha256, action.as_bytes())
}

fn submission(action: &str) -> Submission {
    Submission::of(ActionKey::new(instance(), digest(action)))
}

async fn submit(rig: &Rig, node: &str, action: &str) -> Watch {
    rig.node(node).dispatch.submit(submission(action)).await.unwrap()
}

async fn until(watch: &mut Watch, is_so: impl Fn(&Stage) -> bool) {
    let waiting = async {
        while !is_so(&watch.current().stage) {
            watch.changed().await.expect("it goes on");
        }
    };
    timeout(Duration::from_secs(60), waiting).await.expect("it comes to be so");
}

async fn until_running(watch: &mut Watch) {
    let is_so =
        |stage: &Stage| matches!(stage, Stage::Executing { progress: Progress::Running, .. });
    until(watch, is_so).await;
}

async fn decided_by(watch: &mut Watch) -> String {
    until(watch, Stage::is_completed).await;
    let state = watch.current();
    let Stage::Completed { end: End::Decided(worker), .. } = &state.stage else {
        unreachable!("no worker decided it: {:?}", state.stage)
    };
    String::from_utf8(worker.to_vec()).unwrap()
}

#[tokio::test]
async fn any_node_accepts_and_equal_work_runs_once() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let work = Runs::default();
    let mut watches = Vec::new();
    for node in ["a", "b", "c"] {
        watches.push(submit(&rig, node, "x").await);
    }
    work.start_worker(&rig, "c", 2);
    until_running(&mut watches[1]).await;
    work.may_end.send_replace(true);
    for watch in &mut watches {
        assert_eq!(decided_by(watch).await, "c");
    }
    assert_eq!(work.of("x"), 1);
    let page = Page { after: None, size: 10 };
    let filter = OperationFilter { instance: Some(instance()), stage: None };
    let listing = rig.node("b").dispatch.list(filter, page).await.unwrap();
    // Each accepting node has its own id for the shared operation.
    assert_eq!(listing.operations.len(), 3, "one for each name");
    assert_eq!(rig.node("b").dispatch.snapshot().await.unwrap().workers.len(), 1);
}

#[tokio::test]
async fn an_operation_is_found_and_cancelled_through_another_node() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let work = Runs::default();
    work.start_worker(&rig, "a", 1);
    let mut watch = submit(&rig, "b", "x").await;
    until_running(&mut watch).await;
    let id = watch.current().id;
    let elsewhere = &rig.node("c").dispatch;
    let mut found = elsewhere.find(id).await.unwrap().expect("it is known");
    elsewhere.cancel(id).await.unwrap();
    for watch in [&mut watch, &mut found] {
        until(watch, |stage| matches!(stage, Stage::Completed { end: End::Failed(_), .. })).await;
        assert_eq!(watch.current().id, id);
    }
}

/// Cuts or hangs scheduler `a`. Returns how long after the view change the next scheduler knows all
/// operations.
async fn fail_over(how: State) -> Duration {
    const WAITING: usize = 500;
    let rig = Rig::bounded(&["a", "b", "c"]).await;
    let work = Runs::default();
    work.start_worker(&rig, "b", 1);
    let mut running = submit(&rig, "c", "running").await;
    until_running(&mut running).await;
    let mut waiting = Vec::new();
    for index in 0..WAITING {
        waiting.push(submit(&rig, "c", &index.to_string()).await);
    }
    let began = Instant::now();
    rig.node("a").link.set(how);
    // Simulates the delay of failure detection.
    sleep(Duration::from_secs(1)).await;
    let noticed = Instant::now();
    for node in ["b", "c"] {
        rig.see(node, &["b", "c"]);
    }
    let next = &rig.node("b").dispatch;
    let is_whole = async {
        loop {
            let snapshot = next.snapshot().await.unwrap_or_default();
            if (snapshot.executing, snapshot.queued) == (1, WAITING) {
                return;
            }
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(60), is_whole).await.expect("all is handed in");
    let took = noticed.elapsed();
    work.may_end.send_replace(true);
    assert_eq!(decided_by(&mut running).await, "b");
    for watch in &mut waiting {
        assert_eq!(decided_by(watch).await, "b");
    }
    println!("{how:?}: all ended {:?} after the scheduler was lost", began.elapsed());
    assert_eq!(work.of("running"), 1, "it was taken up");
    assert!((0..WAITING).all(|index| work.of(&index.to_string()) == 1));
    took
}

#[tokio::test]
async fn work_outlives_a_scheduler_that_disconnects() {
    println!("known to the next scheduler after {:?}", fail_over(State::Cut).await);
}

#[tokio::test]
async fn work_outlives_a_scheduler_that_falls_silent() {
    println!("known to the next scheduler after {:?}", fail_over(State::Hung).await);
}

#[tokio::test]
async fn work_outlives_the_node_that_accepted_it() {
    let rig = Rig::bounded(&["a", "b", "c"]).await;
    let work = Runs::default();
    work.start_worker(&rig, "c", 1);
    let mut watch = submit(&rig, "b", "x").await;
    until_running(&mut watch).await;
    let id = watch.current().id;
    drop(watch);
    rig.kill("b");
    rig.node("b").work.shut_down(Duration::from_secs(1)).await;
    for node in ["a", "c"] {
        rig.see(node, &["a", "c"]);
    }
    // Like a client that calls `WaitExecution`.
    let mut again = rig.node("c").dispatch.find(id).await.unwrap().expect("it is known");
    work.may_end.send_replace(true);
    assert_eq!(decided_by(&mut again).await, "c");
    assert_eq!(work.of("x"), 1);
}

#[tokio::test]
async fn worker_detaches_from_a_silent_scheduler() {
    let rig = Rig::bounded(&["a", "b"]).await;
    let work = Runs::default();
    work.start_worker(&rig, "b", 1);
    let mut watch = submit(&rig, "b", "x").await;
    until_running(&mut watch).await;
    rig.node("a").link.set(State::Hung);
    rig::until(|| rig.node("b").dispatch.busy_slots() == 0).await;
    // The same scheduler returns, as after a pause.
    rig.node("a").link.set(State::Whole);
    work.may_end.send_replace(true);
    assert_eq!(decided_by(&mut watch).await, "b");
    assert_eq!(work.of("x"), 1);
}

#[tokio::test]
async fn the_scheduler_has_the_last_result_when_a_draining_worker_exits() {
    let rig = Rig::of(&["a", "b"]).await;
    let scheduler = &rig.node("a").dispatch;
    for trial in 0..100 {
        let work = Runs::default();
        let tasks = TaskGroup::new("worker");
        let executor = Arc::new(Counting(work.clone(), "b".to_owned()));
        Slots::new(WorkerOffer::of("b", 1), rig.node("b").dispatch.clone(), executor).start(&tasks);
        let mut watch = submit(&rig, "a", &trial.to_string()).await;
        until_running(&mut watch).await;
        let drained = tasks.shut_down(Duration::from_secs(60));
        assert_eq!(tokio::join!(biased; drained, async { work.may_end.send_replace(true) }).0, 0);
        let snapshot = scheduler.snapshot().await.unwrap();
        assert_eq!((snapshot.completed, snapshot.workers.len()), (trial + 1, 0));
        assert_eq!(decided_by(&mut watch).await, "b");
    }
}

#[tokio::test]
async fn a_build_that_left_another_node_makes_way_and_can_return() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let work = Runs::default();
    work.start_worker(&rig, "c", 1);
    let mut running = submit(&rig, "b", "running").await;
    until_running(&mut running).await;
    let queued = submit(&rig, "b", "queued").await;
    let ids = [running, queued].map(|mut watch| {
        watch.on_drop(Absence::Left);
        watch.current().id
    });
    let mut next = submit(&rig, "b", "next").await;
    until_running(&mut next).await;
    work.may_end.send_replace(true);
    decided_by(&mut next).await;
    assert_eq!(work.of("queued"), 0);
    for (id, node) in ids.into_iter().zip(["b", "c"]) {
        let mut found = rig.node(node).dispatch.find(id).await.unwrap().expect("it is known");
        assert_eq!(decided_by(&mut found).await, "c");
    }
}
