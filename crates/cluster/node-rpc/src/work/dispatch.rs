//! [`ClusterDispatch`]: the entry point to cluster-wide execution for local clients, the local
//! worker and peers.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use async_trait::async_trait;
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, MemberId};
use bbb_scheduler::{
    Dispatch, DispatchError, Filter, FromWorker, Holding, Ids, Listing, OperationId, OwnIds, Page,
    Scheduler, Snapshot, Submission, ToWorker, Watch, WorkerLink, WorkerOffer, core::Limits,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time,
};

use super::{
    Answer, Counts, Ends, FromScheduler, MakeScheduler, Question, ToScheduler, Transport, Work,
    WorkError,
    accepting::{ASK_WITHIN, Accepting, INBOX, OPEN_WITHIN, Reply, Request, accepted_by},
    relay,
    table::TableLimits,
    terms::Terms,
};

/// Settings of a [`ClusterDispatch`].
#[derive(Clone)]
pub struct WorkSettings {
    /// Limits of the table of accepted operations.
    pub table: TableLimits,
    /// Makes a scheduler for each term in which this node schedules.
    pub scheduler: MakeScheduler,
    /// The source of operation ids and wall-clock time.
    pub ids: Arc<dyn Ids>,
}

impl Default for WorkSettings {
    fn default() -> Self {
        Self {
            table: TableLimits::default(),
            scheduler: Arc::new(|tasks| Scheduler::start(tasks, Limits::default())),
            ids: Arc::new(OwnIds),
        }
    }
}

/// One node's access to cluster-wide execution.
///
/// It implements [`Dispatch`] for local clients and the local worker, and [`Work`] for other nodes.
pub struct ClusterDispatch {
    requests: mpsc::Sender<Request>,
    terms: Arc<Terms>,
    view: watch::Receiver<Arc<ClusterView>>,
    reach: Arc<dyn Transport>,
    tasks: TaskGroup,
    busy_slots: Arc<AtomicU32>,
}

impl ClusterDispatch {
    /// Starts dispatching in the cluster of `view`, with background tasks in `group`.
    pub fn start(
        settings: WorkSettings,
        view: watch::Receiver<Arc<ClusterView>>,
        reach: Arc<dyn Transport>,
        group: &TaskGroup,
    ) -> Arc<Self> {
        let WorkSettings { table, scheduler, ids } = settings;
        let terms = Terms::follow(view.clone(), scheduler, group);
        let (requests, inbox) = mpsc::channel(INBOX);
        let accepting =
            Accepting::new(table, view.clone(), Arc::clone(&terms), Arc::clone(&reach), ids);
        group.spawn("accepted operations", accepting.run(inbox, group.stop()));
        let tasks = group.clone();
        let busy_slots = Arc::default();
        Arc::new(Self { requests, terms, view, reach, tasks, busy_slots })
    }

    /// How many operations this node has accepted that are still known.
    ///
    /// # Errors
    /// [`DispatchError::Stopped`] if the node stops.
    pub async fn counts(&self) -> Result<Counts, DispatchError> {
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

    async fn request<T>(
        &self,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, DispatchError> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(request(reply)).await.map_err(|_| DispatchError::Stopped)?;
        answer.await.map_err(|_| DispatchError::Stopped)
    }

    fn scheduler(&self) -> MemberId {
        self.view.borrow().scheduler().id.clone()
    }

    /// The client for `node`, or `None` if that is this node.
    fn other(&self, node: &MemberId) -> Option<Arc<dyn Work>> {
        (*self.view.borrow().me() != *node).then(|| self.reach.to(node))
    }

    async fn ask_scheduler(&self, question: Question) -> Result<Answer, DispatchError> {
        let scheduler = self.scheduler();
        let asking = async {
            match self.other(&scheduler) {
                Some(node) => node.ask(question).await,
                None => self.terms.ask(question).await,
            }
        };
        match time::timeout(ASK_WITHIN, asking).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(WorkError::Full(what))) => Err(DispatchError::Full(what)),
            Ok(Err(WorkError::NotScheduler | WorkError::Unreachable(_))) | Err(_) => {
                Err(DispatchError::Stopped)
            }
        }
    }

    /// Sends a cancel or forget request to the operation's accepting node, falling back to the
    /// scheduler.
    async fn elsewhere(&self, id: OperationId, question: Question) -> Result<(), DispatchError> {
        let accepted_by = accepted_by(&self.view.borrow(), id).cloned();
        if let Some(node) = accepted_by.and_then(|node| self.other(&node)) {
            let answer = time::timeout(ASK_WITHIN, node.ask(question.clone())).await;
            if matches!(answer, Ok(Ok(Answer::Done(true)))) {
                return Ok(());
            }
        }
        self.ask_scheduler(question).await.map(drop)
    }
}

#[async_trait]
impl Dispatch for ClusterDispatch {
    async fn submit(&self, submission: Submission) -> Result<Watch, DispatchError> {
        self.request(|reply| Request::Submit(Box::new(submission), reply)).await?
    }

    async fn find(&self, id: OperationId) -> Result<Option<Watch>, DispatchError> {
        self.request(|reply| Request::Find(id, reply)).await?
    }

    async fn list(&self, filter: Filter, page: Page) -> Result<Listing, DispatchError> {
        match self.ask_scheduler(Question::List(filter, page)).await? {
            Answer::Listing(listing) => Ok(listing),
            _ => Err(DispatchError::Stopped),
        }
    }

    async fn cancel(&self, id: OperationId) -> Result<(), DispatchError> {
        if self.request(|reply| Request::Cancel(id, reply)).await? {
            Ok(())
        } else {
            self.elsewhere(id, Question::Cancel(id)).await
        }
    }

    async fn forget(&self, id: OperationId) -> Result<(), DispatchError> {
        if self.request(|reply| Request::Forget(id, reply)).await? {
            Ok(())
        } else {
            self.elsewhere(id, Question::Forget(id)).await
        }
    }

    async fn attach(
        &self,
        offer: WorkerOffer,
        holdings: Vec<Holding>,
    ) -> Result<WorkerLink, DispatchError> {
        let scheduler = self.scheduler();
        let slots = offer.slots;
        let brought = u32::try_from(holdings.len()).unwrap_or(u32::MAX);
        let places = slots.saturating_add(offer.prefetch).saturating_add(brought);
        let opening = async {
            match self.other(&scheduler) {
                Some(node) => node.worker(offer, holdings).await,
                None => self.terms.worker(offer, holdings).await,
            }
        };
        let moved = relay::until_moved(self.view.clone(), scheduler.clone());
        let opened = tokio::select! {
            biased;
            // Do not wait for a node that is no longer the scheduler.
            () = moved => return Err(DispatchError::Stopped),
            opened = time::timeout(OPEN_WITHIN, opening) => opened,
        };
        let remote_end = match opened {
            Ok(Ok(remote_end)) => remote_end,
            Ok(Err(WorkError::Full(what))) => return Err(DispatchError::Full(what)),
            Ok(Err(WorkError::NotScheduler | WorkError::Unreachable(_))) | Err(_) => {
                return Err(DispatchError::Stopped);
            }
        };
        let (link, local_end) = WorkerLink::pair(places);
        let moved = relay::until_moved(self.view.clone(), scheduler);
        let stop = self.tasks.stop();
        let busy = relay::Busy::new(slots, Arc::clone(&self.busy_slots));
        let carry = relay::carry(local_end, remote_end, busy);
        self.tasks.spawn("worker stream", relay::carry_until(carry, stop, moved));
        Ok(link)
    }

    async fn snapshot(&self) -> Result<Snapshot, DispatchError> {
        match self.ask_scheduler(Question::Snapshot).await? {
            Answer::Snapshot(snapshot) => Ok(snapshot),
            _ => Err(DispatchError::Stopped),
        }
    }
}

#[async_trait]
impl Work for ClusterDispatch {
    async fn operations(&self) -> Result<Ends<ToScheduler, FromScheduler>, WorkError> {
        self.terms.operations()
    }

    async fn worker(
        &self,
        offer: WorkerOffer,
        holdings: Vec<Holding>,
    ) -> Result<Ends<FromWorker, ToWorker>, WorkError> {
        self.terms.worker(offer, holdings).await
    }

    async fn ask(&self, question: Question) -> Result<Answer, WorkError> {
        let stopped = |stopped: DispatchError| WorkError::Unreachable(stopped.into());
        let is_known = match question {
            Question::Find(id) => {
                let found = self.request(|reply| Request::FindForPeer(id, reply)).await;
                return found.map(Answer::Found).map_err(stopped);
            }
            Question::Cancel(id) => self.request(|reply| Request::Cancel(id, reply)).await,
            Question::Forget(id) => self.request(|reply| Request::Forget(id, reply)).await,
            Question::List(..) | Question::Snapshot => return self.terms.ask(question).await,
        };
        if is_known.map_err(stopped)? {
            Ok(Answer::Done(true))
        } else if self.terms.scheduler().is_none() {
            Ok(Answer::Done(false))
        } else {
            self.terms.ask(question).await
        }
    }
}

impl fmt::Debug for ClusterDispatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterDispatch").field("terms", &self.terms).finish_non_exhaustive()
    }
}

impl fmt::Debug for WorkSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkSettings").field("table", &self.table).finish_non_exhaustive()
    }
}
