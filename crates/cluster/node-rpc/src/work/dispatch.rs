//! [`ClusterDispatch`]: the entry point to cluster-wide execution for local clients, the local
//! worker and peers.
//!
//! Operations go to the task in `accepting.rs`, which keeps them until they end. The worker is
//! relayed to the leader, which also serves listings and snapshots.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use bbb_dyn_async::dyn_async;
use bbb_inventory::{Answer, Keeper, Leader, Report};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, MemberId};
use bbb_scheduler::{
    Dispatch, DispatchError, FromWorker, HeldTask, Ids, Listing, OperationFilter, OperationId,
    Page, Scheduler, Snapshot, Submission, SystemIds, ToWorker, Watch, WorkerConnection,
    WorkerOffer, core::Limits, is_external,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time,
};

use super::{
    FromScheduler, MakeScheduler, OperationCounts, SchedulerContact, StreamEnds, ToScheduler,
    Transport, Work, WorkError, WorkRequest, WorkResponse,
    accepting::{AcceptingTask, MAX_QUEUED_REQUESTS, Reply, Request, accepted_by},
    relay,
    table::TableLimits,
    terms::SchedulerTerms,
    transport::{OPEN_TIMEOUT, REQUEST_TIMEOUT},
};

/// Settings of a [`ClusterDispatch`].
#[derive(Clone)]
pub struct WorkSettings {
    /// Limits of the table of accepted operations.
    pub table: TableLimits,
    /// Creates a scheduler each time this node becomes the leader.
    pub scheduler: MakeScheduler,
    /// Keeps the inventory of tools while this node is the leader.
    pub inventory: Option<Arc<Keeper>>,
    /// The source of operation ids and wall-clock time.
    pub ids: Arc<dyn Ids>,
}

impl Default for WorkSettings {
    fn default() -> Self {
        Self {
            table: TableLimits::default(),
            scheduler: Arc::new(|tasks| Scheduler::start(tasks, Limits::default())),
            inventory: None,
            ids: Arc::new(SystemIds),
        }
    }
}

/// One node's access to cluster-wide execution.
///
/// It implements [`Dispatch`] for local clients and the local worker, and [`Work`] for other nodes.
pub struct ClusterDispatch {
    requests: mpsc::Sender<Request>,
    /// Runs the local scheduler while this node is the leader.
    terms: Arc<SchedulerTerms>,
    view: watch::Receiver<Arc<ClusterView>>,
    transport: Arc<dyn Transport>,
    tasks: TaskGroup,
    busy_slots: Arc<AtomicU32>,
}

impl ClusterDispatch {
    /// Starts dispatching in the cluster of `view`, with background tasks in `group`.
    pub fn start(
        settings: WorkSettings,
        view: watch::Receiver<Arc<ClusterView>>,
        transport: Arc<dyn Transport>,
        group: &TaskGroup,
    ) -> Arc<Self> {
        let WorkSettings { table, scheduler, inventory, ids } = settings;
        let terms = SchedulerTerms::follow(view.clone(), scheduler, inventory, group);
        let (requests, inbox) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let accepting = AcceptingTask::new(
            table,
            view.clone(),
            Arc::clone(&terms),
            Arc::clone(&transport),
            ids,
        );
        group.spawn("accepted operations", accepting.run(inbox, group.stop()));
        let tasks = group.clone();
        let busy_slots = Arc::default();
        Arc::new(Self { requests, terms, view, transport, tasks, busy_slots })
    }

    /// How many operations this node has accepted that are still known.
    ///
    /// # Errors
    /// [`DispatchError::Stopped`] if the node stops.
    pub async fn counts(&self) -> Result<OperationCounts, DispatchError> {
        self.request(Request::Count).await
    }

    /// How many slots of this node's worker are busy.
    pub fn busy_slots(&self) -> u32 {
        self.busy_slots.load(Ordering::Relaxed)
    }

    /// The scheduler, if this node currently runs it.
    pub fn local_scheduler(&self) -> Option<Arc<Scheduler>> {
        self.terms.scheduler()
    }

    pub(crate) fn contact(&self) -> &SchedulerContact {
        &self.terms.contact
    }

    async fn request<T>(
        &self,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, DispatchError> {
        let (reply, replied) = oneshot::channel();
        self.requests.send(request(reply)).await.map_err(|_| DispatchError::Stopped)?;
        tokio::select! {
            biased;
            replied = replied => replied.map_err(|_| DispatchError::Stopped),
            // A request that is sent just as the receiver is dropped stays in the channel.
            () = self.requests.closed() => Err(DispatchError::Stopped),
        }
    }

    fn leader(&self) -> MemberId {
        self.view.borrow().leader().id.clone()
    }

    /// The client for `node`, or `None` if that is this node.
    fn peer_client(&self, node: &MemberId) -> Option<Arc<dyn Work>> {
        (*self.view.borrow().me() != *node).then(|| self.transport.to(node))
    }

    async fn call_scheduler(
        &self,
        work_request: WorkRequest,
    ) -> Result<WorkResponse, DispatchError> {
        let scheduler = self.leader();
        let calling = async {
            match self.peer_client(&scheduler) {
                Some(node) => node.unary(work_request).await,
                None => self.terms.unary(work_request).await,
            }
        };
        let answer = time::timeout(REQUEST_TIMEOUT, calling).await;
        answer.map_err(|_| DispatchError::Stopped)?.map_err(dispatch_error)
    }

    /// Sends a cancel or forget request to the operation's accepting node, falling back to the
    /// scheduler.
    async fn cancel_or_forget_remotely(
        &self,
        id: OperationId,
        work_request: WorkRequest,
    ) -> Result<(), DispatchError> {
        let accepted_by = accepted_by(&self.view.borrow(), id).cloned();
        if let Some(node) = accepted_by.and_then(|node| self.peer_client(&node)) {
            let answer = time::timeout(REQUEST_TIMEOUT, node.unary(work_request.clone())).await;
            if matches!(answer, Ok(Ok(WorkResponse::Done(true)))) {
                return Ok(());
            }
        }
        self.call_scheduler(work_request).await.map(drop)
    }
}

#[dyn_async]
impl Dispatch for ClusterDispatch {
    async fn submit(&self, submission: Submission) -> Result<Watch, DispatchError> {
        self.request(|reply| Request::Submit(Box::new(submission), reply)).await?
    }

    async fn find(&self, id: OperationId) -> Result<Option<Watch>, DispatchError> {
        self.request(|reply| Request::Find(id, reply)).await?
    }

    async fn list(&self, filter: OperationFilter, page: Page) -> Result<Listing, DispatchError> {
        match self.call_scheduler(WorkRequest::List(filter, page)).await? {
            WorkResponse::Listing(listing) => Ok(listing),
            _ => Err(DispatchError::Stopped),
        }
    }

    async fn cancel(&self, id: OperationId) -> Result<(), DispatchError> {
        // The reply says whether this node knows the operation.
        if self.request(|reply| Request::Cancel(id, reply)).await? {
            Ok(())
        } else {
            self.cancel_or_forget_remotely(id, WorkRequest::Cancel(id)).await
        }
    }

    async fn forget(&self, id: OperationId) -> Result<(), DispatchError> {
        if self.request(|reply| Request::Forget(id, reply)).await? {
            Ok(())
        } else {
            self.cancel_or_forget_remotely(id, WorkRequest::Forget(id)).await
        }
    }

    async fn attach(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<WorkerConnection, DispatchError> {
        let scheduler = self.leader();
        // Only this node's own worker counts towards its load.
        let busy_slots =
            if is_external(&offer.name) { Arc::default() } else { Arc::clone(&self.busy_slots) };
        let busy = relay::BusySlots::new(offer.slots, &held_tasks, busy_slots);
        let existing_tasks = u32::try_from(held_tasks.len()).unwrap_or(u32::MAX);
        let max_leases = offer.max_leases().saturating_add(existing_tasks);
        let opening = async {
            match self.peer_client(&scheduler) {
                Some(node) => node.worker(offer, held_tasks).await,
                None => self.terms.worker(offer, held_tasks).await,
            }
        };
        let scheduler_changed = relay::scheduler_changed(self.view.clone(), scheduler.clone());
        let opened = tokio::select! {
            biased;
            // Do not wait for a node that is no longer the scheduler.
            () = scheduler_changed => return Err(DispatchError::Stopped),
            opened = time::timeout(OPEN_TIMEOUT, opening) => opened,
        };
        let remote_end = opened.map_err(|_| DispatchError::Stopped)?.map_err(dispatch_error)?;
        let (connection, local_end) = WorkerConnection::pair(max_leases);
        let scheduler_changed = relay::scheduler_changed(self.view.clone(), scheduler);
        let stop = self.tasks.stop();
        let forward = relay::forward(local_end, remote_end, busy);
        self.tasks.spawn("worker stream", relay::forward_until(forward, stop, scheduler_changed));
        Ok(connection)
    }

    async fn snapshot(&self) -> Result<Snapshot, DispatchError> {
        self.snapshot_for(None).await
    }

    async fn snapshot_for_autoscaler(&self, pool: &str) -> Result<Snapshot, DispatchError> {
        self.snapshot_for(Some(pool.to_owned())).await
    }
}

impl ClusterDispatch {
    /// Gets the scheduler's snapshot. `scaled_pool` is the worker pool of the autoscaler that asks,
    /// or `None` for any other caller.
    async fn snapshot_for(&self, scaled_pool: Option<String>) -> Result<Snapshot, DispatchError> {
        match self.call_scheduler(WorkRequest::Snapshot(scaled_pool)).await? {
            WorkResponse::Snapshot(snapshot) => Ok(snapshot),
            _ => Err(DispatchError::Stopped),
        }
    }
}

#[dyn_async]
impl Leader for ClusterDispatch {
    async fn exchange(&self, report: Report) -> Option<Answer> {
        match self.call_scheduler(WorkRequest::Tools(report)).await {
            Ok(WorkResponse::Tools(answer)) => Some(answer),
            _ => None,
        }
    }
}

#[dyn_async]
impl Work for ClusterDispatch {
    async fn operations(&self) -> Result<StreamEnds<ToScheduler, FromScheduler>, WorkError> {
        self.terms.operations(/* is_for_peer */ true)
    }

    async fn worker(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<StreamEnds<FromWorker, ToWorker>, WorkError> {
        self.terms.worker(offer, held_tasks).await
    }

    async fn unary(&self, work_request: WorkRequest) -> Result<WorkResponse, WorkError> {
        let stopped = |stopped: DispatchError| WorkError::Unreachable(stopped.into());
        let is_known = match work_request {
            // This node may never submit the operation, so its client must not wait for that.
            WorkRequest::Find(_) if self.view.borrow().own().properties.unfit.is_some() => {
                return Ok(WorkResponse::Found(None));
            }
            WorkRequest::Find(id) => {
                let found = self.request(|reply| Request::FindForPeer(id, reply)).await;
                return found.map(WorkResponse::Found).map_err(stopped);
            }
            WorkRequest::Cancel(id) => self.request(|reply| Request::Cancel(id, reply)).await,
            WorkRequest::Forget(id) => self.request(|reply| Request::Forget(id, reply)).await,
            WorkRequest::List(..) | WorkRequest::Snapshot(_) | WorkRequest::Tools(_) => {
                return self.terms.unary(work_request).await;
            }
        };
        // `Done` says whether the operation was known. If this node's table lacks it, the local
        // scheduler may still have it.
        if is_known.map_err(stopped)? {
            Ok(WorkResponse::Done(true))
        } else if self.terms.scheduler().is_none() {
            Ok(WorkResponse::Done(false))
        } else {
            self.terms.unary(work_request).await
        }
    }
}

impl fmt::Debug for ClusterDispatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterDispatch").finish_non_exhaustive()
    }
}

fn dispatch_error(error: WorkError) -> DispatchError {
    match error {
        WorkError::Full(what) => DispatchError::Full(what),
        WorkError::NotScheduler | WorkError::Unreachable(_) => DispatchError::Stopped,
    }
}
