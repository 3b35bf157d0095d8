//! The worker loop against a fake scheduler that disconnects, falls silent or recalls tasks.
//!
//! `Fixture::new(slots, prefetch)` accepts `slots + prefetch` tasks, and `grant(1, 7)` gives it
//! operation 7 under lease 1. When the worker attaches to a new scheduler, it reports its tasks and
//! undelivered outcomes as *holdings*.

use std::{fmt, sync::Arc, time::Duration};

use bbb_digest::{Digest, Function};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_scheduler::{
    ActionKey, AttemptId, Dispatch, DispatchError, FromWorker, HeldTask, HeldTaskState, Lease,
    Listing, OperationFilter, OperationId, Outcome, Page, Progress, SchedulerEnd, Snapshot,
    Submission, Task, ToWorker, Watch, WorkerConnection, WorkerOffer,
};
use bbb_worker::{Executor, Slots, TaskReporter};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

/// A fake `Dispatch` that passes each attachment to the test.
#[derive(Debug)]
struct FakeDispatch(mpsc::Sender<Attachment>);

/// The worker's holdings and the scheduler's end of the link.
struct Attachment {
    holdings: Vec<HeldTask>,
    end: SchedulerEnd,
}

#[dyn_async]
impl Dispatch for FakeDispatch {
    async fn attach(
        &self,
        offer: WorkerOffer,
        holdings: Vec<HeldTask>,
    ) -> Result<WorkerConnection, DispatchError> {
        let (link, end) =
            WorkerConnection::pair(offer.slots + offer.prefetch + holdings.len() as u32);
        let attachment = Attachment { holdings, end };
        self.0.send(attachment).await.map_err(|_| DispatchError::Stopped)?;
        Ok(link)
    }

    async fn submit(&self, _: Submission) -> Result<Watch, DispatchError> {
        Err(DispatchError::Stopped)
    }

    async fn find(&self, _: OperationId) -> Result<Option<Watch>, DispatchError> {
        Err(DispatchError::Stopped)
    }

    async fn list(&self, _: OperationFilter, _: Page) -> Result<Listing, DispatchError> {
        Err(DispatchError::Stopped)
    }

    async fn cancel(&self, _: OperationId) -> Result<(), DispatchError> {
        Err(DispatchError::Stopped)
    }

    async fn forget(&self, _: OperationId) -> Result<(), DispatchError> {
        Err(DispatchError::Stopped)
    }

    async fn snapshot(&self) -> Result<Snapshot, DispatchError> {
        Err(DispatchError::Stopped)
    }
}

/// Runs each task until the test supplies its outcome.
#[derive(Debug)]
struct FakeExecutor(mpsc::UnboundedSender<Running>);

/// A running task that the test controls.
struct Running {
    operation: OperationId,
    outcome: oneshot::Sender<Outcome>,
}

#[dyn_async]
impl Executor for FakeExecutor {
    async fn execute(&self, task: Task, report: TaskReporter) -> Outcome {
        report.wait_for_slot().await;
        report.progress(Progress::Running);
        let (outcome, decided) = oneshot::channel();
        self.0.send(Running { operation: task.operation, outcome }).unwrap();
        decided.await.unwrap()
    }
}

impl fmt::Display for FakeExecutor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("steered")
    }
}

/// A worker with a fake scheduler and a fake executor.
struct Fixture {
    attachments: mpsc::Receiver<Attachment>,
    running: mpsc::UnboundedReceiver<Running>,
    tasks: TaskGroup,
}

impl Fixture {
    fn new(slots: u32, prefetch: u32) -> Self {
        let (attach, attachments) = mpsc::channel(1);
        let (run, running) = mpsc::unbounded_channel();
        let tasks = TaskGroup::new("slots");
        let offer = WorkerOffer { prefetch, ..WorkerOffer::of("w", slots) };
        let dispatch = Arc::new(FakeDispatch(attach));
        Slots::new(offer, dispatch, Arc::new(FakeExecutor(run)))
            .with_drain_timeout(Duration::from_secs(20))
            .start(&tasks);
        Self { attachments, running, tasks }
    }

    async fn attachment(&mut self) -> Attachment {
        self.attachments.recv().await.unwrap()
    }

    async fn running(&mut self) -> Running {
        self.running.recv().await.unwrap()
    }
}

impl Attachment {
    async fn grant(&self, lease: u64, operation: u128) {
        let task = Box::new(task(operation));
        self.end.to_worker.send(ToWorker::Run(Lease(lease), task)).await.unwrap();
    }

    /// Sends heartbeats in the background.
    fn send_heartbeats(&self, tasks: &TaskGroup) {
        let orders = self.end.to_worker.clone();
        tasks.spawn("alive", async move {
            while orders.send(ToWorker::Alive).await.is_ok() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }

    /// The next report that is not a heartbeat.
    async fn report(&mut self) -> FromWorker {
        loop {
            match self.end.reports.recv().await.unwrap() {
                FromWorker::Alive => {}
                report => return report,
            }
        }
    }
}

fn task(operation: u128) -> Task {
    Task {
        operation: OperationId(operation),
        submission: Submission::of(ActionKey::new(
            Default::default(),
            Digest::of(Function::Sha256, &operation.to_be_bytes()),
        )),
        queued_at: std::time::SystemTime::UNIX_EPOCH,
        attempt: 1,
        attempt_id: AttemptId(operation),
    }
}

fn decided(what: &'static str) -> Outcome {
    Outcome::Decided(Bytes::from_static(what.as_bytes()))
}

#[tokio::test(start_paused = true)]
async fn running_task_finishes_under_next_scheduler() {
    let mut fixture = Fixture::new(1, 0);
    let mut first = fixture.attachment().await;
    assert!(first.holdings.is_empty());
    first.grant(1, 7).await;
    let running = fixture.running().await;
    assert_eq!(first.report().await, FromWorker::Progress(Lease(1), Progress::Running));
    drop(first);
    let mut second = fixture.attachment().await;
    let holding = HeldTask { task: task(7), state: HeldTaskState::Held(Progress::Running) };
    assert_eq!(second.holdings, [holding]);
    second.end.to_worker.send(ToWorker::Keep(Lease(5), OperationId(7))).await.unwrap();
    assert_eq!(second.report().await, FromWorker::Progress(Lease(5), Progress::Running));
    assert!(!running.outcome.is_closed(), "it was stopped");
    running.outcome.send(decided("good")).unwrap();
    assert_eq!(second.report().await, FromWorker::Done(Lease(5), decided("good")));
}

#[tokio::test(start_paused = true)]
async fn reattaches_with_holdings_after_scheduler_goes_silent() {
    let mut fixture = Fixture::new(2, 0);
    let first = fixture.attachment().await;
    first.end.to_worker.send(ToWorker::Alive).await.unwrap();
    first.grant(1, 7).await;
    first.grant(2, 8).await;
    let one = fixture.running().await;
    let two = fixture.running().await;
    assert_eq!((one.operation, two.operation), (OperationId(7), OperationId(8)));
    // This outcome goes to a scheduler that has stopped reading.
    one.outcome.send(decided("unheard")).unwrap();
    let mut second = fixture.attachment().await;
    let mut holdings = std::mem::take(&mut second.holdings);
    holdings.sort_by_key(|holding| holding.task.operation);
    let states: Vec<_> = holdings.into_iter().map(|holding| holding.state).collect();
    let ended = HeldTaskState::Ended(decided("unheard"));
    assert_eq!(states, [ended, HeldTaskState::Held(Progress::Running)]);
    for operation in [7, 8] {
        second.end.to_worker.send(ToWorker::Abandon(OperationId(operation))).await.unwrap();
    }
    let mut stopped = two.outcome;
    stopped.closed().await;
    drop(second);
    assert!(fixture.attachment().await.holdings.is_empty());
}

#[tokio::test(start_paused = true)]
async fn stops_task_unclaimed_for_a_minute() {
    let mut fixture = Fixture::new(1, 0);
    let first = fixture.attachment().await;
    first.grant(1, 7).await;
    let mut running = fixture.running().await;
    let began = tokio::time::Instant::now();
    drop(first);
    // This scheduler accepts the worker but ignores its holdings.
    let second = fixture.attachment().await;
    assert_eq!(second.holdings.len(), 1);
    running.outcome.closed().await;
    let after = began.elapsed();
    assert!(after >= Duration::from_secs(60) && after < Duration::from_secs(63), "{after:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stopping_worker_returns_unfinished_tasks() {
    let mut fixture = Fixture::new(1, 1);
    let mut scheduler = fixture.attachment().await;
    scheduler.grant(1, 7).await;
    let mut running = fixture.running().await;
    assert_eq!(scheduler.report().await, FromWorker::Progress(Lease(1), Progress::Running));
    scheduler.grant(2, 8).await;
    let began = tokio::time::Instant::now();
    scheduler.send_heartbeats(&fixture.tasks);
    let tasks = fixture.tasks.clone();
    let leave = async {
        assert_eq!(tasks.shut_down(Duration::from_secs(60)).await, 0);
    };
    let receive = async {
        assert_eq!(scheduler.report().await, FromWorker::Draining);
        assert_eq!(scheduler.report().await, FromWorker::Returned(Lease(2)));
        running.outcome.closed().await;
        // The fixture's drain timeout.
        assert!(began.elapsed() >= Duration::from_secs(20));
        assert_eq!(scheduler.report().await, FromWorker::Returned(Lease(1)));
        assert_eq!(scheduler.end.reports.recv().await, None);
    };
    tokio::join!(leave, receive);
}

#[tokio::test(start_paused = true)]
async fn prefetched_task_can_be_recalled_until_it_gets_a_slot() {
    let mut fixture = Fixture::new(1, 1);
    let mut scheduler = fixture.attachment().await;
    scheduler.grant(1, 7).await;
    scheduler.grant(2, 8).await;
    let running = fixture.running().await;
    assert_eq!(running.operation, OperationId(7));
    for lease in [1, 2] {
        scheduler.end.to_worker.send(ToWorker::Recall(Lease(lease))).await.unwrap();
    }
    assert_eq!(scheduler.report().await, FromWorker::Progress(Lease(1), Progress::Running));
    assert_eq!(scheduler.report().await, FromWorker::Returned(Lease(2)));
    scheduler.grant(3, 9).await;
    running.outcome.send(decided("good")).unwrap();
    assert_eq!(scheduler.report().await, FromWorker::Done(Lease(1), decided("good")));
    assert_eq!(fixture.running().await.operation, OperationId(9));
}
