//! Starts the scheduler when this node becomes the leader, and stops it when the node no longer is.
//! Each period as leader is a term.
//!
//! A term starts with an empty scheduler. Its end closes all streams; nodes and workers then
//! connect to the next scheduler and resend their state.

use std::{sync::Arc, time::Duration};

use bbb_inventory::{Keeper, Leader as _};
use bbb_lifecycle::TaskGroup;
use bbb_membership::ClusterView;
use bbb_scheduler::{
    Dispatch as _, DispatchError, FromWorker, HeldTask, Scheduler, ToWorker, WorkerOffer,
};
use tokio::{sync::watch, time};

use super::{
    FromScheduler, SchedulerContact, StreamEnds, ToScheduler, WorkError, WorkRequest, WorkResponse,
    operations_stream, transport::STREAM_CAPACITY,
};

/// How long the tasks of a term may take to end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before a failed scheduler is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Makes schedulers, whose tasks are to run in the given group.
pub type MakeScheduler = Arc<dyn Fn(&TaskGroup) -> Arc<Scheduler> + Send + Sync>;

/// Holds this node's current term, if any.
pub(super) struct SchedulerTerms {
    current: watch::Sender<Option<Term>>,
    inventory: Option<Arc<Keeper>>,
    pub(super) contact: SchedulerContact,
}

#[derive(Clone)]
struct Term {
    scheduler: Arc<Scheduler>,
    tasks: TaskGroup,
}

impl SchedulerTerms {
    /// Spawns a task in `group` that starts and ends terms as the view changes.
    pub(super) fn follow(
        view: watch::Receiver<Arc<ClusterView>>,
        make: MakeScheduler,
        inventory: Option<Arc<Keeper>>,
        group: &TaskGroup,
    ) -> Arc<Self> {
        let terms = Arc::new(Self {
            current: watch::Sender::new(None),
            inventory,
            contact: SchedulerContact::new(),
        });
        if is_leader(&view.borrow()) {
            terms.begin(&make);
        }
        let following = Arc::clone(&terms);
        let stop = group.stop();
        group.spawn("terms", async move {
            stop.until_requested(following.run(view, make)).await;
            following.end().await;
        });
        terms
    }

    async fn run(&self, mut view: watch::Receiver<Arc<ClusterView>>, make: MakeScheduler) {
        loop {
            let is_leader = is_leader(&view.borrow_and_update());
            let term = self.current.borrow().clone();
            match (is_leader, &term) {
                (true, None) => self.begin(&make),
                (false, Some(_)) => self.end().await,
                _ => {}
            }
            // Watch the term that runs now, which may have just begun.
            let term = self.current.borrow().clone();
            tokio::select! {
                biased;
                changed = view.changed() => if changed.is_err() {
                    return;
                },
                cause = failure(term.as_ref()) => {
                    tracing::error!(
                        id = "scheduler_failed", story = cause,
                        "The scheduler failed; starting a new one. Please report this bug"
                    );
                    self.end().await;
                    time::sleep(RESTART_DELAY).await;
                }
            }
        }
    }

    fn begin(&self, make: &MakeScheduler) {
        tracing::info!("This node is now the cluster's scheduler");
        let tasks = TaskGroup::new("term");
        let scheduler = make(&tasks);
        if let Some(inventory) = &self.inventory {
            inventory.lead(&tasks);
        }
        self.current.send_replace(Some(Term { scheduler, tasks }));
    }

    async fn end(&self) {
        let Some(term) = self.current.send_replace(None) else { return };
        tracing::info!("This node is no longer the cluster's scheduler");
        term.tasks.shut_down(SHUTDOWN_TIMEOUT).await;
    }

    fn term(&self) -> Result<Term, WorkError> {
        self.current.borrow().clone().ok_or(WorkError::NotScheduler)
    }

    /// The scheduler, if this node currently runs it.
    pub(super) fn scheduler(&self) -> Option<Arc<Scheduler>> {
        self.current.borrow().as_ref().map(|term| Arc::clone(&term.scheduler))
    }

    /// See [`Work::operations`](super::Work::operations).
    pub(super) fn operations(
        &self,
        is_for_peer: bool,
    ) -> Result<StreamEnds<ToScheduler, FromScheduler>, WorkError> {
        let Term { scheduler, tasks } = self.term()?;
        let (node_ends, scheduler_ends) = StreamEnds::pair(STREAM_CAPACITY, STREAM_CAPACITY);
        let contact = is_for_peer.then(|| self.contact.clone());
        let serving = operations_stream::run(scheduler, scheduler_ends, contact, tasks.stop());
        tasks.spawn("operations of a node", serving);
        Ok(node_ends)
    }

    /// See [`Work::worker`](super::Work::worker).
    pub(super) async fn worker(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<StreamEnds<FromWorker, ToWorker>, WorkError> {
        let scheduler = self.term()?.scheduler;
        let connection = scheduler.attach(offer, held_tasks).await.map_err(work_error)?;
        let (to, from) = connection.into_channels();
        Ok(StreamEnds { to, from })
    }

    /// Answers a request from the local scheduler's state. `Done` says whether the scheduler knew
    /// the operation.
    pub(super) async fn unary(&self, request: WorkRequest) -> Result<WorkResponse, WorkError> {
        let scheduler = self.term()?.scheduler;
        match request {
            WorkRequest::List(filter, page) => {
                scheduler.list(filter, page).await.map(WorkResponse::Listing)
            }
            WorkRequest::Snapshot(None) => scheduler.snapshot().await.map(WorkResponse::Snapshot),
            WorkRequest::Snapshot(Some(pool)) => {
                scheduler.snapshot_for_autoscaler(&pool).await.map(WorkResponse::Snapshot)
            }
            WorkRequest::Cancel(id) => match scheduler.find(id).await {
                Ok(None) => Ok(WorkResponse::Done(false)),
                Ok(Some(_)) => scheduler.cancel(id).await.map(|()| WorkResponse::Done(true)),
                Err(error) => Err(error),
            },
            WorkRequest::Forget(id) => match scheduler.find(id).await {
                Ok(None) => Ok(WorkResponse::Done(false)),
                Ok(Some(_)) => scheduler.forget(id).await.map(|()| WorkResponse::Done(true)),
                Err(error) => Err(error),
            },
            WorkRequest::Tools(report) => {
                let inventory = self.inventory.as_ref().ok_or(WorkError::NotScheduler)?;
                inventory
                    .exchange(report)
                    .await
                    .map(WorkResponse::Tools)
                    .ok_or(DispatchError::Stopped)
            }
            // Only the table of an accepting node answers lookups.
            WorkRequest::Find(_) => Ok(WorkResponse::Found(None)),
        }
        .map_err(work_error)
    }
}

/// Whether the view selects this node as the scheduler.
fn is_leader(view: &ClusterView) -> bool {
    view.leader().id == *view.me()
}

/// Resolves when a task of the term fails.
async fn failure(term: Option<&Term>) -> String {
    match term {
        Some(term) => term.tasks.failed().await,
        None => std::future::pending().await,
    }
}

fn work_error(error: DispatchError) -> WorkError {
    match error {
        DispatchError::Full(what) => WorkError::Full(what),
        DispatchError::Stopped => WorkError::NotScheduler,
    }
}
