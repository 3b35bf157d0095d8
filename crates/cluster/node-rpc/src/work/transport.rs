//! The transport-independent execution interface between nodes: plain values over bounded channels.
//!
//! There are two streams to the current scheduler, one for a node's operations and one for its
//! worker, and a few unary requests. A transport must preserve order and close a broken stream on
//! both sides within seconds. Messages in flight are then lost.

use std::{error::Error, fmt, sync::Arc, time::Duration};

use bbb_dyn_async::dyn_async;
use bbb_membership::MemberId;
use bbb_scheduler::{
    FromWorker, HEARTBEAT_EVERY, HeldTask, Listing, OperationFilter, OperationId, Page, Snapshot,
    ToWorker, WorkerOffer,
};
use bbb_work_wire::{FoundOperation, FromScheduler, ToScheduler};
use tokio::sync::mpsc;

/// How long the scheduler may take to open a stream.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a scheduler that has stopped may take to send its last states, and how long a node with
/// queued calls waits for them.
pub(super) const RESIGN_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a [`WorkRequest`] to another node.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Capacity of a stream's channel in each direction.
pub(super) const STREAM_CAPACITY: usize = 64;

/// A stream that is silent for this long is closed.
pub(super) const SILENCE_TIMEOUT: Duration = HEARTBEAT_EVERY.saturating_mul(3);

/// Provides [`Work`] clients for other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Returns the client for a member, without sending anything.
    fn to(&self, member: &MemberId) -> Arc<dyn Work>;
}

/// The execution interface that a node offers to its peers.
///
/// Methods return the caller's ends of a stream. A stream closes when either side drops both its
/// ends. Both sides send a heartbeat every [`HEARTBEAT_EVERY`] and
/// may disconnect a silent peer.
#[dyn_async]
pub trait Work: Send + Sync + fmt::Debug + 'static {
    /// Opens a stream for submitting and watching operations. Its watches end when it closes.
    ///
    /// # Errors
    /// [`WorkError::NotScheduler`] if the node is not the scheduler, [`WorkError::Unreachable`] if
    /// it did not respond.
    async fn operations(&self) -> Result<StreamEnds<ToScheduler, FromScheduler>, WorkError>;

    /// Attaches a worker with the tasks that it still has from an earlier connection, and opens its
    /// stream. If the caller drops only its sender, the scheduler reads all reports and then closes
    /// the stream.
    ///
    /// # Errors
    /// [`WorkError::NotScheduler`] if the node is not the scheduler, [`WorkError::Full`] if it has
    /// too many workers, [`WorkError::Unreachable`] if it did not respond. In the last case the
    /// worker may have been attached briefly.
    async fn worker(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<StreamEnds<FromWorker, ToWorker>, WorkError>;

    /// Sends a request that the node answers without contacting another node.
    ///
    /// # Errors
    /// As [`Self::operations`].
    async fn unary(&self, request: WorkRequest) -> Result<WorkResponse, WorkError>;
}

/// One side's ends of a stream between two nodes.
#[derive(Debug)]
pub struct StreamEnds<Out, In> {
    /// Outgoing messages.
    pub to: mpsc::Sender<Out>,
    /// Incoming messages. Closes when the other side is gone.
    pub from: mpsc::Receiver<In>,
}

impl<Out, In> StreamEnds<Out, In> {
    /// Creates both sides of a stream, with the given capacity in each direction.
    pub fn pair(out: usize, back: usize) -> (Self, StreamEnds<In, Out>) {
        let (to, peer_from) = mpsc::channel(out);
        let (peer_to, from) = mpsc::channel(back);
        (Self { to, from }, StreamEnds { to: peer_to, from: peer_from })
    }
}

/// A unary request that a node answers from its own state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkRequest {
    /// Look up an operation that the node accepted.
    Find(OperationId),
    /// Cancel an operation that the node accepted or schedules.
    Cancel(OperationId),
    /// Forget an operation that the node accepted or schedules, once it has ended.
    Forget(OperationId),
    /// List the operations that the node schedules.
    List(OperationFilter, Page),
    /// Summarize the state of the node's scheduler; for an autoscaler, with the name of its pool.
    Snapshot(Option<String>),
    /// Add a report to the leader's inventory of tools.
    Tools(bbb_inventory::Report),
}

/// The response to a [`WorkRequest`].
#[derive(Clone, Debug)]
pub enum WorkResponse {
    /// The operation, if it is known.
    Found(Option<FoundOperation>),
    /// Whether the node knew the operation. If so, the operation will be cancelled or forgotten.
    Done(bool),
    /// One page of the scheduler's operations.
    Listing(Listing),
    /// The scheduler's summary.
    Snapshot(Snapshot),
    /// The answer to a report about tools.
    Tools(bbb_inventory::Answer),
}

/// Why a [`Work`] call failed.
#[derive(Debug, thiserror::Error)]
pub enum WorkError {
    /// The node does not consider itself the scheduler. Retry shortly or when the view changes.
    #[error("the node is not the scheduler")]
    NotScheduler,
    /// The node has reached a limit. Retry later.
    #[error("the scheduler is full: {0}")]
    Full(String),
    /// The node sent no usable response. The request may have been executed.
    #[error("the node does not answer")]
    Unreachable(#[source] Box<dyn Error + Send + Sync>),
}
