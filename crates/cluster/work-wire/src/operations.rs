//! The messages between the leader's scheduler and an accepting node (the one that a client
//! called), by which that node submits, watches and cancels operations.

use std::sync::Arc;

use bbb_scheduler::{Absence, OperationId, OperationState, Submission};

/// A message from an accepting node to the scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToScheduler {
    /// Heartbeat.
    Alive,
    /// Submit and watch an operation, under the id in `Submission::known`. Idempotent.
    Submit(Box<Submission>),
    /// Watch an operation, which another node may have submitted.
    Watch(OperationId),
    /// The operation has no watchers left on this node. [`Absence`] says whether their clients may
    /// return.
    Unwatch(OperationId, Absence),
    /// Cancel the operation.
    Cancel(OperationId),
    /// Forget the operation once it has ended.
    Forget(OperationId),
}

/// A message from the scheduler to an accepting node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromScheduler {
    /// Heartbeat.
    Alive,
    /// The latest state of a watched operation; intermediate states may be skipped. The id is the
    /// node's, and can differ from the one in the state if identical actions were merged.
    State(OperationId, Arc<OperationState>),
    /// The scheduler has no operation with this id.
    Unknown(OperationId),
    /// The submission was refused for this reason. Retry later.
    Refused(OperationId, String),
    /// The scheduler has stopped, and has sent the last state of each watched operation. It has
    /// leased none of the submissions that it has not answered.
    Resigned,
}

/// The accepting node's record of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundOperation {
    /// The last state that the node knows.
    pub state: Arc<OperationState>,
    /// The data needed to resubmit the operation; `None` if it has ended or is a call.
    pub submission: Option<Box<Submission>>,
}
