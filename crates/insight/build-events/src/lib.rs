//! Bazel's Build Event Protocol: receives the event stream of a build, stores it redacted in the
//! bucket, and folds it into the model that build pages show. When the build ends, it makes the
//! rows of `invocations`, `targets` and `tests`.
//!
//! 1. [`Ingest`] takes a stream of the Build Event Service. It keeps the fields of
//!    `proto/events.proto`, redacts them, stores them in chunks, and only then acknowledges them.
//! 2. [`Builds`] lists a build's chunks and folds them into a [`Build`]. Nodes share nothing but
//!    the object store, so any node can continue or show any build.
//! 3. [`BuildMaintenance`] records the rows of ended builds, renews the blobs they name and deletes
//!    old ones.
//!
//! A call of the subcommand `run` is a build too, whose events the node writes: see [`CallStart`].
//!
//! [`Profile`], [`TestReport`] and [`FirstError`] read files that a build names. This crate does
//! not know gRPC or where blobs are stored.

mod builds;
mod call;
mod chunk;
mod error;
mod filter;
mod first_error;
mod fold;
mod forge;
mod ingest;
mod keys;
mod maintenance;
mod model;
mod origin;
mod profile;
#[doc(hidden)]
pub mod proto;
mod redact;
pub mod relay;
pub mod script;
mod sender;
mod store;
mod test_report;
#[cfg(test)]
mod tests;

pub use bbb_rows::spelling::repair_encoding;
pub use builds::Builds;
pub use call::{CallEnd, CallStart, RecordedCall, TIMED_OUT_NAME};
pub use error::Error;
pub use first_error::FirstError;
pub use forge::CommitLink;
pub use ingest::{ACK_LAG_BOUNDS, Acks, Ingest, IngestStats, MessagePiece, StreamError};
pub use maintenance::{BuildMaintenance, MaintenanceHost, Retention};
pub use model::{
    Build, BuildOption, Configuration, Counts, FailedAction, File, FileSet, Log, Metrics,
    MnemonicCount, Omitted, Origin, Outcome, OutputGroup, Problem, REDACTED, RunnerCount, Target,
    TargetStatus, Test, TestAttempt, TestStatus, Totals, takes_arguments,
};
pub use origin::describes_origin;
pub use profile::{Profile, Span};
pub use redact::{FingerprintKey, KnownSecrets, Redaction, Redactor, SecretPattern};
pub use sender::Sender;
pub use store::{Backlog, Spool};
pub use test_report::{CaseStatus, TestCase, TestReport};
