//! Cluster-wide execution: any node accepts an action, and one scheduler assigns it to a slot on
//! any node.
//!
//! [`Work`] is the interface between nodes. [`ClusterDispatch`] implements it locally, and
//! [`Transport`] provides a client for any member, over gRPC or a simulated network.
//!
//! [`ClusterDispatch`] combines three parts:
//! - the operations that this node accepted (`table`, driven by `accepting`);
//! - the scheduler while this node is the leader (`terms`, with one `operations_stream` task per
//!   submitting node);
//! - the local worker's stream (`relay`).
//!
//! `client` is the gRPC client and `server` the server.
//!
//! An accepted operation is resubmitted to each new scheduler until it ends, and its watches stay
//! open. A silent peer is disconnected within seconds. Every table, channel and retry is bounded.
//!
//! # Why a failover loses no operation
//! The accepting node keeps the submission, and the worker keeps the task or its outcome. A new
//! stream resets what each entry has sent (`OperationTable::connected`), so submissions and
//! cancellations are repeated. The new scheduler hears from the worker and the accepting node in
//! either order:
//! - Worker first: it creates the operation from the task, and the submission joins it by id.
//! - Node first: the submission names the worker, and the operation waits for it. If no worker is
//!   named, or it comes late or without the task, the operation is queued.
//!
//! An operation has at most one valid lease: a late worker's running task is adopted if there is
//! none, and abandoned otherwise. The accepting node drops the old stream before it opens the next
//! and ignores states after the first final one, so its clients see one outcome. An action can run
//! twice while views differ or a worker is late. `bbb-sim` checks that such duplicates end once the
//! cluster has recovered.
//!
//! A call of `run` must not run twice, so a resubmitted one is never queued unless the previous
//! scheduler has resigned without leasing it ([`FromScheduler::Resigned`]).

mod accepting;
mod batches;
mod contact;
mod dispatch;

mod client;
mod operations_stream;
mod relay;
mod scheduler_handle;
mod server;
mod table;
mod tag;
mod terms;
mod transport;

pub use bbb_work_wire::{FoundOperation, FromScheduler, ToScheduler};
pub use client::PeerTransport;
pub(crate) use contact::SchedulerContact;
pub use dispatch::{ClusterDispatch, WorkSettings};
pub use scheduler_handle::{LocalWork, SchedulerHandle};
pub use server::{WorkServer, WorkService};
pub use table::{OperationCounts, TableLimits};
pub use terms::MakeScheduler;
pub use transport::{StreamEnds, Transport, Work, WorkError, WorkRequest, WorkResponse};

#[cfg(test)]
mod tests;
