//! Simulated machines and nodes, and the calls that clients make to them.

use std::{
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bbb_digest::{Digest, Function};
use bbb_lifecycle::TaskGroup;
use bbb_membership::ClusterView;
use bbb_node_rpc::work::{ClusterDispatch, StreamEnds};
use bbb_scheduler::{
    Absence, Dispatch, DispatchError, OperationId, OperationState, Submission, Watch, WorkerOffer,
};
use bbb_store::{ActionResult, CasExt as _, Error};
use bbb_sync::lock;
use bbb_worker::CallDrain;
use bytes::Bytes;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use crate::{
    Sabotage,
    bucket::ObjectServer,
    clock::Clock,
    disk::Disk,
    job::ExecutorFaults,
    judge::Judge,
    net::{Broken, CLIENTS, Host, Net},
    process::Process,
    storage::NodeStorage,
    vitals::Vitals,
    world::{World, note},
};

/// Responses buffered per client call.
const BUFFERED_RESPONSES: usize = 16;

/// All machines, and what they share.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) world: World,
    pub(crate) net: Net,
    pub(crate) judge: Arc<Judge>,
    pub(crate) object_server: ObjectServer,
    pub(crate) machines: Vec<Machine>,
    pub(crate) executor_faults: ExecutorFaults,
    pub(crate) sabotage: Option<Sabotage>,
    /// How often a node has asked another for a pending entry.
    pub(crate) calls_about_pending: AtomicU64,
}

/// The state that survives a node's death.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) host: Host,
    pub(crate) disk: Arc<Disk>,
    pub(crate) has_write_back: bool,
    pub(crate) offer: WorkerOffer,
    pub(crate) clock: Arc<Clock>,
    pub(crate) node: Mutex<Option<Arc<Node>>>,
}

/// A running node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) process: Process,
    /// The node's start time in Unix milliseconds, by which its peers tell it from an earlier
    /// process.
    pub(crate) generation: u64,
    pub(crate) view: watch::Sender<Arc<ClusterView>>,
    /// The interface for other nodes.
    pub(crate) work: Arc<ClusterDispatch>,
    pub(crate) tasks: TaskGroup,
    /// The worker's tasks, which a graceful stop ends first.
    pub(crate) worker: TaskGroup,
    pub(crate) call_drain: CallDrain,
    /// When a graceful stop began its drain.
    pub(crate) leaving_since: OnceLock<Duration>,
    /// Whether it refuses the new connections of clients.
    pub(crate) is_closed: AtomicBool,
    pub(crate) dispatch: Arc<dyn Dispatch>,
    pub(crate) storage: Arc<NodeStorage>,
    pub(crate) vitals: Arc<Vitals>,
}

/// A client request.
#[derive(Debug)]
pub(crate) enum Request {
    /// Uploads blobs.
    Write(Vec<(Digest, Bytes)>),
    /// Checks that blobs are readable.
    Read(Vec<Digest>),
    /// Executes an action unless it is cached, and streams its states.
    Execute(Box<Submission>),
    /// Streams the states of an existing operation.
    Wait(OperationId),
    Cancel(OperationId),
}

/// A node's response.
#[derive(Debug)]
pub(crate) enum Response {
    Done,
    /// An action cache hit, with its outputs.
    Cached(Vec<Digest>),
    /// An operation's state and the time it was sent. Delivery may take long.
    State(Arc<OperationState>, Instant),
    /// There is no such operation.
    Unknown,
    /// A temporary failure.
    Refused(String),
}

impl Machine {
    pub(crate) fn new(world: &World, host: Host, offer: WorkerOffer, has_write_back: bool) -> Self {
        let clock = Arc::new(Clock::new(world));
        Self {
            host,
            disk: Arc::new(Disk::new(world)),
            has_write_back,
            offer,
            clock,
            node: Mutex::default(),
        }
    }

    /// The running node, if any.
    pub(crate) fn node(&self) -> Option<Arc<Node>> {
        lock(&self.node).clone()
    }
}

impl Cluster {
    /// Kills the node on a machine.
    pub(crate) fn kill(&self, host: Host) {
        if let Some(node) = lock(&self.machines[host].node).take() {
            note!(self.world, "node {host} is killed");
            self.report_panics(host, &node);
            node.process.kill();
        }
    }

    /// Reports the node's panicked tasks as violations.
    pub(crate) fn report_panics(&self, host: Host, node: &Node) {
        for message in node.process.panics() {
            self.world.report_violation(format!("node {host}: {message}"));
        }
    }

    /// Reads an acknowledged blob through a node's storage, and reports a violation if it is
    /// missing.
    ///
    /// A pending write-back exists on one machine only. It may seem missing while that machine is
    /// out of reach.
    pub(crate) async fn read(&self, storage: &NodeStorage, digest: Digest) -> Result<Bytes, Error> {
        let was_reachable = self.is_every_blob_reachable();
        let read = storage.stores.cas.get_bytes(digest, digest.size_bytes()).await;
        if matches!(read, Err(Error::Missing(_))) && was_reachable && self.is_every_blob_reachable()
        {
            self.world.report_violation(format!("the acknowledged blob {digest} is missing"));
        }
        read
    }

    /// Without write-back the bucket has every acknowledged blob. With it, all nodes must be up,
    /// free of recent faults and introduced to each other.
    fn is_every_blob_reachable(&self) -> bool {
        let is_settled = |machine: &Machine| {
            self.judge.is_stable(machine.host)
                && machine.node().is_some_and(|node| node.storage.has_met_all())
        };
        !self.has_write_back() || self.machines.iter().all(is_settled)
    }

    pub(crate) fn has_write_back(&self) -> bool {
        self.machines.iter().any(|machine| machine.has_write_back)
    }

    /// Sends a client request to `host`. Responses arrive while the caller holds both returned
    /// ends.
    pub(crate) async fn call(
        self: &Arc<Self>,
        host: Host,
        request: Request,
    ) -> Result<StreamEnds<(), Response>, Broken> {
        self.net.travel(CLIENTS, host).await?;
        let node =
            self.machines[host].node().filter(|it| !it.is_closed.load(Relaxed)).ok_or(Broken)?;
        let (client, server) = StreamEnds::pair(1, BUFFERED_RESPONSES);
        let serving = Arc::clone(&node);
        let cluster = Arc::clone(self);
        node.spawn("client call", async move { serving.serve(&cluster, request, server).await });
        Ok(self.net.join(CLIENTS, host, client))
    }
}

impl Node {
    /// Starts a task of this node.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.process.enter(|| drop(self.tasks.spawn(name, task)));
    }

    /// Serves one call, as long as its client listens.
    async fn serve(&self, cluster: &Cluster, request: Request, client: StreamEnds<Response, ()>) {
        self.vitals.has_had_clients.store(true, Relaxed);
        let answer = async {
            let last = match request {
                Request::Write(blobs) => self.write(blobs).await,
                Request::Read(blobs) => self.read(cluster, blobs).await,
                Request::Execute(submission) => self.execute(*submission, &client.to).await,
                Request::Wait(id) => match self.dispatch.find(id).await {
                    Ok(Some(watch)) => follow(watch, &client.to).await,
                    Ok(None) => Response::Unknown,
                    Err(error) => refused(&error),
                },
                Request::Cancel(id) => match self.dispatch.cancel(id).await {
                    Ok(()) => Response::Done,
                    Err(error) => refused(&error),
                },
            };
            // A client that has gone needs no answer.
            let _ = client.to.send(last).await;
        };
        let mut is_refusing = self.vitals.is_refusing.subscribe();
        tokio::select! {
            biased;
            _ = is_refusing.wait_for(|it| *it) => {}
            () = answer => {}
            () = client.to.closed() => {}
        }
    }

    async fn write(&self, blobs: Vec<(Digest, Bytes)>) -> Response {
        for (digest, bytes) in blobs {
            if let Err(error) = self.storage.stores.cas.put(digest, bytes.into()).await {
                return Response::Refused(error.to_string());
            }
        }
        Response::Done
    }

    async fn read(&self, cluster: &Cluster, blobs: Vec<Digest>) -> Response {
        for digest in blobs {
            match cluster.read(&self.storage, digest).await {
                Ok(_) => {}
                Err(error) => return Response::Refused(error.to_string()),
            }
        }
        Response::Done
    }

    async fn execute(&self, submission: Submission, client: &mpsc::Sender<Response>) -> Response {
        if submission.mergeable {
            match self.storage.stores.action_cache.get(submission.key.action).await {
                Ok(Some(result)) => return Response::Cached(outputs(&result)),
                Ok(None) => {}
                Err(error) => return Response::Refused(error.to_string()),
            }
        }
        // The client of a call first asks the same node for its missing files. A node that has just
        // started holds that lookup until it knows the others, and so the leader.
        if submission.is_call() {
            let _ = self.storage.stores.cas.find_missing(&[submission.key.action]).await;
        }
        match self.dispatch.submit(submission).await {
            Ok(watch) => follow(watch, client).await,
            Err(error) => refused(&error),
        }
    }

    /// Fails with the counts if any operation is queued, executing or retained.
    pub(crate) async fn is_empty(&self) -> Result<(), String> {
        let snapshot = self.dispatch.snapshot().await.map_err(|error| error.to_string())?;
        let left = (snapshot.queued, snapshot.executing, snapshot.completed);
        match left {
            (0, 0, 0) => Ok(()),
            (queued, executing, completed) => {
                Err(format!("{queued} queued, {executing} executing, {completed} completed"))
            }
        }
    }
}

fn outputs(result: &ActionResult) -> Vec<Digest> {
    let digests = result.output_files.iter().filter_map(|file| file.digest.as_ref());
    digests.filter_map(|digest| bbb_reapi::digest(Function::Sha256, digest).ok()).collect()
}

fn refused(error: &DispatchError) -> Response {
    Response::Refused(error.to_string())
}

/// Streams an operation's intermediate states and returns the final response.
async fn follow(mut watch: Watch, client: &mpsc::Sender<Response>) -> Response {
    watch.on_drop(Absence::Left);
    let mut state = watch.current();
    loop {
        if state.stage.is_completed() {
            return Response::State(state, Instant::now());
        }
        if client.send(Response::State(state, Instant::now())).await.is_err() {
            return Response::Done;
        }
        match watch.changed().await {
            Some(next) => state = next,
            None => return Response::Refused("the operation no longer exists".to_owned()),
        }
    }
}
