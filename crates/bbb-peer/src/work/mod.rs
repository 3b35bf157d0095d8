//! Cluster-wide execution: any node accepts an action, and one scheduler assigns it to a slot on
//! any node.
//!
//! [`Work`] is the interface between nodes. [`ClusterDispatch`] implements it locally, and
//! [`Transport`] provides a client for any member, over gRPC or a simulated network.
//!
//! [`ClusterDispatch`] combines three parts:
//! - the operations that this node accepted (`table`, driven by `accepting`);
//! - the scheduler while it runs here (`terms`, with one `serving` task per submitting node);
//! - the local worker's stream (`relay`).
//!
//! `remote` is the gRPC client and `service` the server.
//!
//! An accepted operation is resubmitted to each new scheduler until it ends, and its watches stay
//! open. A silent peer is disconnected within seconds. Every table, channel and retry is bounded.

mod accepting;
mod batches;
mod dispatch;
mod entry;
mod relay;
mod remote;
mod service;
mod serving;
mod table;
mod tag;
mod terms;
mod transport;
mod wire;

pub use dispatch::{ClusterDispatch, WorkSettings};
pub use remote::PeerTransport;
pub use service::{WorkServer, WorkService};
pub use table::{Counts, TableLimits};
pub use terms::MakeScheduler;
pub use transport::{
    Answer, Ends, Found, FromScheduler, Question, ToScheduler, Transport, Work, WorkError,
};

#[cfg(test)]
mod tests;
