//! Tests of cluster-wide execution with several nodes in one process, a paused clock and a
//! simulated network. The first node of a cluster is the oldest, so it is the scheduler.
//!
//! A task's result is the name of the worker that ran it, which `decided_by` returns. Tasks run
//! until `may_end` is set. `start_worker` takes a node and its number of slots.

use std::{
    assert_matches,
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, Member, MemberId, MemberProperties};
use bbb_scheduler::{
    ActionKey, Dispatch, End, Failure, FromWorker, HeldTask, OperationFilter, OperationId, Outcome,
    Page, Progress, Stage, Submission, Task, ToWorker, Watch, WorkerOffer,
};
use bbb_worker::{Executor, Slots, TaskReporter};
use tokio::{sync::watch, time::Instant};

use super::*;

/// The state of a node's inbound network link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    Up,
    /// Traffic stops without an error.
    Stalled,
    /// Connections break.
    Broken,
}

#[derive(Debug, Default)]
struct TestNetwork(Mutex<BTreeMap<String, NodeAndLink>>);

/// A node and the state of its link.
type NodeAndLink = (Arc<ClusterDispatch>, watch::Sender<LinkState>);

impl TestNetwork {
    fn node_and_link(
        &self,
        node: &str,
    ) -> Option<(Arc<ClusterDispatch>, watch::Receiver<LinkState>)> {
        let nodes = self.0.lock().unwrap();
        nodes.get(node).map(|(work, link)| (Arc::clone(work), link.subscribe()))
    }

    fn set(&self, node: &str, link: LinkState) {
        self.0.lock().unwrap()[node].1.send_replace(link);
    }
}

#[derive(Debug)]
struct TestTransport(Arc<TestNetwork>, TaskGroup);

impl Transport for TestTransport {
    fn to(&self, member: &MemberId) -> Arc<dyn Work> {
        Arc::new(TestClient {
            net: Arc::clone(&self.0),
            to: member.name.to_string(),
            tasks: self.1.clone(),
        })
    }
}

#[derive(Debug)]
struct TestClient {
    net: Arc<TestNetwork>,
    to: String,
    tasks: TaskGroup,
}

impl TestClient {
    async fn connect(
        &self,
    ) -> Result<(Arc<ClusterDispatch>, watch::Receiver<LinkState>), WorkError> {
        let (work, mut link) = self
            .net
            .node_and_link(&self.to)
            .ok_or_else(|| WorkError::Unreachable("unknown".into()))?;
        let state = *link.wait_for(|link| *link != LinkState::Stalled).await.unwrap();
        match state {
            LinkState::Up => Ok((work, link)),
            _ => Err(WorkError::Unreachable("cut".into())),
        }
    }

    fn forward<Out: Send + 'static, In: Send + 'static>(
        &self,
        remote_end: StreamEnds<Out, In>,
        mut link: watch::Receiver<LinkState>,
    ) -> StreamEnds<Out, In> {
        let (local_end, StreamEnds { to, mut from }) = StreamEnds::<Out, In>::pair(8, 8);
        let StreamEnds { to: remote_to, from: mut remote_from } = remote_end;
        self.tasks.spawn("link", async move {
            loop {
                if link.wait_for(|link| *link != LinkState::Stalled).await.is_err()
                    || *link.borrow() == LinkState::Broken
                {
                    return;
                }
                tokio::select! {
                    biased;
                    changed = link.changed() => if changed.is_err() { return },
                    message = from.recv() => match message {
                        Some(message) => if remote_to.send(message).await.is_err() { return },
                        None => return,
                    },
                    message = remote_from.recv() => match message {
                        Some(message) => if to.send(message).await.is_err() { return },
                        None => return,
                    },
                }
            }
        });
        local_end
    }
}

#[dyn_async]
impl Work for TestClient {
    async fn operations(&self) -> Result<StreamEnds<ToScheduler, FromScheduler>, WorkError> {
        let (work, link) = self.connect().await?;
        Ok(self.forward(work.operations().await?, link))
    }

    async fn worker(
        &self,
        offer: WorkerOffer,
        holdings: Vec<HeldTask>,
    ) -> Result<StreamEnds<FromWorker, ToWorker>, WorkError> {
        let (work, link) = self.connect().await?;
        Ok(self.forward(work.worker(offer, holdings).await?, link))
    }

    async fn unary(&self, request: WorkRequest) -> Result<WorkResponse, WorkError> {
        let (work, _) = self.connect().await?;
        work.unary(request).await
    }
}

struct Node {
    member: Member,
    dispatch: Arc<ClusterDispatch>,
    view: watch::Sender<Arc<ClusterView>>,
    tasks: TaskGroup,
}

/// Nodes `a`, `b` and so on. The first is the oldest member.
struct TestCluster {
    net: Arc<TestNetwork>,
    nodes: Vec<Node>,
    runs: Arc<Runs>,
}

impl TestCluster {
    async fn of(names: &[&str]) -> Self {
        let mut cluster = Self { net: Arc::default(), nodes: Vec::new(), runs: Arc::default() };
        for (generation, name) in names.iter().enumerate() {
            let address = ([127, 0, 0, 1], 1).into();
            let generation = generation as u64;
            let id = MemberId { name: (*name).into(), generation, gossip: address, port: address };
            let member = Member { id, properties: MemberProperties::default() };
            let tasks = TaskGroup::new("node");
            let (view, seen) = watch::channel(Arc::new(ClusterView::new(member.clone(), [])));
            let transport = Arc::new(TestTransport(Arc::clone(&cluster.net), tasks.clone()));
            let dispatch = ClusterDispatch::start(WorkSettings::default(), seen, transport, &tasks);
            let link = watch::Sender::new(LinkState::Up);
            cluster.net.0.lock().unwrap().insert((*name).into(), (Arc::clone(&dispatch), link));
            cluster.nodes.push(Node { member, dispatch, view, tasks });
        }
        cluster.set_views(names);
        cluster
    }

    /// Sets each node's view to itself and `names`.
    fn set_views(&self, names: &[&str]) {
        for node in &self.nodes {
            let others = self.nodes.iter().filter(|other| other.member.id != node.member.id);
            let others = others.filter(|other| names.contains(&&*other.member.id.name));
            let others = others.map(|other| other.member.clone());
            node.view.send_replace(Arc::new(ClusterView::new(node.member.clone(), others)));
        }
    }

    fn node(&self, name: &str) -> &Node {
        self.nodes.iter().find(|node| *node.member.id.name == *name).unwrap()
    }

    fn dispatch(&self, name: &str) -> &ClusterDispatch {
        &self.node(name).dispatch
    }

    /// Starts the worker of a node.
    fn start_worker(&self, name: &str, slots: u32) {
        let node = self.node(name);
        let executor = CountingExecutor { runs: Arc::clone(&self.runs), name: name.into() };
        let dispatch = Arc::clone(&node.dispatch) as Arc<dyn Dispatch>;
        Slots::new(WorkerOffer::of(name, slots), dispatch, Arc::new(executor)).start(&node.tasks);
    }

    /// Ends a node as if its process was killed; the others notice after a while.
    async fn kill(&self, name: &str, survivors: &[&str]) {
        self.net.set(name, LinkState::Broken);
        let node = self.node(name);
        node.tasks.shut_down(Duration::ZERO).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        self.set_views(survivors);
    }
}

/// Counts the runs of each action and controls when they end.
#[derive(Debug, Default)]
struct Runs {
    count: Mutex<BTreeMap<Digest, u32>>,
    may_end: watch::Sender<bool>,
}

impl Runs {
    fn of(&self, action: &str) -> u32 {
        self.count.lock().unwrap().get(&key(action).action).copied().unwrap_or(0)
    }
}

#[derive(Debug)]
struct CountingExecutor {
    runs: Arc<Runs>,
    name: String,
}

impl fmt::Display for CountingExecutor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("counting")
    }
}

#[dyn_async]
impl Executor for CountingExecutor {
    async fn execute(&self, task: Task, report: TaskReporter) -> Outcome {
        report.wait_for_slot().await;
        report.progress(Progress::Running);
        *self.runs.count.lock().unwrap().entry(task.submission.key.action).or_default() += 1;
        self.runs.may_end.subscribe().wait_for(|may| *may).await.unwrap();
        Outcome::Decided(self.name.clone().into())
    }
}

fn key(action: &str) -> ActionKey {
    let action = Digest::of(Function::Sha256, action.as_bytes());
    ActionKey::new(InstanceName::default(), action)
}

fn submission(action: &str) -> Submission {
    Submission::of(key(action))
}

async fn end(watch: &mut Watch) -> End {
    loop {
        if let Stage::Completed { end, .. } = &watch.current().stage {
            return end.clone();
        }
        watch.changed().await.expect("it goes on");
    }
}

async fn decided_by(watch: &mut Watch) -> String {
    match end(watch).await {
        End::Decided(worker) => String::from_utf8(worker.to_vec()).unwrap(),
        End::Failed(failure) => panic!("{failure}"),
    }
}

async fn executing(watch: &mut Watch) {
    while !matches!(watch.current().stage, Stage::Executing { progress: Progress::Running, .. }) {
        watch.changed().await.expect("it goes on");
    }
}

fn id(watch: &mut Watch) -> OperationId {
    watch.current().id
}

#[tokio::test(start_paused = true)]
async fn any_node_accepts_and_any_runs() {
    let cluster = TestCluster::of(&["a", "b", "c"]).await;
    cluster.start_worker("c", 1);
    cluster.runs.may_end.send_replace(true);
    for node in ["a", "b", "c"] {
        let mut watch = cluster.dispatch(node).submit(submission(node)).await.unwrap();
        assert_eq!(decided_by(&mut watch).await, "c");
        assert_eq!(cluster.runs.of(node), 1);
    }
    let snapshot = cluster.dispatch("b").snapshot().await.unwrap();
    assert_eq!((snapshot.completed, snapshot.workers.len()), (3, 1));
}

#[tokio::test(start_paused = true)]
async fn identical_actions_run_once_wherever_they_are_accepted() {
    let cluster = TestCluster::of(&["a", "b", "c"]).await;
    let mut watches = Vec::new();
    for node in ["a", "b", "c", "b"] {
        watches.push(cluster.dispatch(node).submit(submission("x")).await.unwrap());
    }
    cluster.start_worker("b", 4);
    executing(&mut watches[2]).await;
    cluster.runs.may_end.send_replace(true);
    for watch in &mut watches {
        assert_eq!(decided_by(watch).await, "b");
    }
    // Each accepting node has its own id for the operation; the two submissions at `b` share one.
    let names: std::collections::BTreeSet<_> = watches.iter_mut().map(id).collect();
    assert_eq!((cluster.runs.of("x"), names.len()), (1, 3));
}

#[tokio::test(start_paused = true)]
async fn work_outlives_its_scheduler() {
    let cluster = TestCluster::of(&["a", "b", "c"]).await;
    cluster.start_worker("b", 1);
    let mut running = cluster.dispatch("c").submit(submission("running")).await.unwrap();
    executing(&mut running).await;
    let mut waiting = cluster.dispatch("c").submit(submission("waiting")).await.unwrap();
    let began = Instant::now();
    cluster.kill("a", &["b", "c"]).await;
    let mut late = cluster.dispatch("b").submit(submission("late")).await.unwrap();
    while cluster.dispatch("c").snapshot().await.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster.runs.may_end.send_replace(true);
    for watch in [&mut running, &mut waiting, &mut late] {
        assert_eq!(decided_by(watch).await, "b");
    }
    println!("all had ended {:?} after the scheduler was killed", began.elapsed());
    assert!(began.elapsed() < Duration::from_secs(7));
    for action in ["running", "waiting", "late"] {
        assert_eq!(cluster.runs.of(action), 1, "{action}");
    }
}

#[tokio::test(start_paused = true)]
async fn operation_survives_a_temporarily_silent_scheduler() {
    let cluster = TestCluster::of(&["a", "b", "c"]).await;
    cluster.start_worker("b", 1);
    let mut running = cluster.dispatch("c").submit(submission("x")).await.unwrap();
    executing(&mut running).await;
    cluster.net.set("a", LinkState::Stalled);
    // Long enough for the accepting node and the worker to disconnect.
    tokio::time::sleep(Duration::from_secs(10)).await;
    cluster.net.set("a", LinkState::Up);
    cluster.runs.may_end.send_replace(true);
    assert_eq!(decided_by(&mut running).await, "b");
}

#[tokio::test(start_paused = true)]
async fn lookup_of_an_operation_lost_in_a_restart_ends_early() {
    let began = Instant::now();
    let cluster = TestCluster::of(&["a", "b", "c"]).await;
    cluster.start_worker("c", 1);
    let mut watch = cluster.dispatch("b").submit(submission("x")).await.unwrap();
    // An id that `b` could have issued before a restart.
    let before = OperationId(id(&mut watch).0 ^ 1);
    assert!(cluster.dispatch("c").find(before).await.unwrap().is_none());
    assert!(began.elapsed() < Duration::from_secs(2), "1 s after the scheduler began, not 5");
}

#[tokio::test(start_paused = true)]
async fn operations_are_found_through_any_node() {
    let cluster = TestCluster::of(&["a", "b", "c"]).await;
    cluster.start_worker("a", 1);
    let mut watch = cluster.dispatch("b").submit(submission("x")).await.unwrap();
    executing(&mut watch).await;
    let id = id(&mut watch);
    let mut elsewhere = cluster.dispatch("c").find(id).await.unwrap().expect("it is known");
    assert_eq!(elsewhere.current().id, id);
    // The node that accepted it dies: others see it end.
    drop(watch);
    cluster.kill("b", &["a", "c"]).await;
    cluster.runs.may_end.send_replace(true);
    assert_eq!(decided_by(&mut elsewhere).await, "a");
    let mut after = cluster.dispatch("a").find(id).await.unwrap().expect("it is still known");
    assert_eq!(decided_by(&mut after).await, "a");
    assert_eq!(cluster.runs.of("x"), 1);
    assert!(cluster.dispatch("c").find(OperationId(77)).await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn operations_are_cancelled_forgotten_and_listed_through_any_node() {
    let cluster = TestCluster::of(&["a", "b", "c"]).await;
    let mut watch = cluster.dispatch("b").submit(submission("x")).await.unwrap();
    let id = id(&mut watch);
    let filter = || OperationFilter { instance: Some(InstanceName::default()), stage: None };
    let listed = || async {
        let page = Page { after: None, size: 10 };
        cluster.dispatch("c").list(filter(), page).await.unwrap().operations.len()
    };
    while listed().await == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    cluster.dispatch("c").cancel(id).await.unwrap();
    assert_matches!(end(&mut watch).await, End::Failed(Failure::Cancelled(_)));
    drop(cluster.dispatch("c").find(id).await.unwrap().expect("it is known"));
    cluster.dispatch("c").forget(id).await.unwrap();
    while listed().await > 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_leaves_hands_its_queue_over() {
    let cluster = TestCluster::of(&["a", "b", "c"]).await;
    let mut watch = cluster.dispatch("a").submit(submission("x")).await.unwrap();
    let mut leaving = cluster.node("a").member.clone();
    leaving.properties.is_leaving = true;
    for node in &cluster.nodes {
        let members: Vec<Member> = cluster
            .nodes
            .iter()
            .filter(|other| other.member.id.name != leaving.id.name)
            .map(|other| other.member.clone())
            .chain([leaving.clone()])
            .collect();
        let me = members.iter().find(|member| member.id == node.member.id).unwrap().clone();
        let others: Vec<_> = members.into_iter().filter(|member| member.id != me.id).collect();
        node.view.send_replace(Arc::new(ClusterView::new(me, others)));
    }
    cluster.start_worker("c", 1);
    cluster.runs.may_end.send_replace(true);
    assert_eq!(decided_by(&mut watch).await, "c");
    assert!(
        cluster.dispatch("b").local_scheduler().is_some()
            && cluster.dispatch("a").local_scheduler().is_none()
    );
}

#[tokio::test(start_paused = true)]
async fn unwatched_operation_is_cancelled() {
    let cluster = TestCluster::of(&["a", "b"]).await;
    cluster.start_worker("a", 1);
    let mut watch = cluster.dispatch("b").submit(submission("x")).await.unwrap();
    executing(&mut watch).await;
    let id = id(&mut watch);
    drop(watch);
    // Longer than the 60 s for which an operation continues without watchers.
    tokio::time::sleep(Duration::from_secs(70)).await;
    let mut watch = cluster.dispatch("a").find(id).await.unwrap().expect("its end is known");
    assert_matches!(end(&mut watch).await, End::Failed(Failure::Cancelled(_)));
    assert_eq!(cluster.dispatch("b").counts().await.unwrap(), OperationCounts::default());
}
