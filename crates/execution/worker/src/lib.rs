//! Fetches an action's inputs, runs it and stores its outputs.
//!
//! [`Slots`] receives tasks and passes them to an [`Executor`]; [`LocalExecutor`] is the executor
//! for this machine. Each stage of a task is a type that the next stage consumes: [`LoadedAction`]
//! (`load`), [`PreparedAction`] (from a [`Stager`]), [`FinishedCommand`] (from a [`Runner`]) and
//! `Outcome` (`collect`, `upload`, `outcome`). Another way to stage or run is a wrapper with the
//! same trait; see [`LocalExecutor::wrap`]. Blobs, results and logs go through a [`Coordinator`].
//!
//! Guarantees:
//! - A command sees exactly its inputs and environment, and changes to its inputs affect nothing
//!   else. A persistent worker also has its own memory and scratch files from earlier actions.
//! - Only successful results are cached, and only after their blobs are durable.
//! - Every phase has a deadline, and an action's disk usage is bounded.
//! - An action leaves nothing behind outside a `sandbox_cache`, unless its exec root is kept on
//!   request.
//!
//! This crate knows nothing about clients, queues or other workers.

mod block_groups;
mod cleanup;
mod collect;
mod coordinator;
mod damage_check;
mod devices;
mod error;
mod executor;
mod facts;
mod folder_parts;
mod free_space;
mod host_ports;
mod host_tools;
mod image;
mod inheritance;
mod input_layer;
mod kept_roots;
mod load;
mod local;
mod member;
mod os;
mod outcome;
mod persistent;
mod prepared;
mod reclaim;
mod reports;
mod root_mount;
mod run;
mod sandbox_cache;
mod sandbox_config;
mod scratch;
mod settings;
mod slots;
mod stage;
mod staging_limits;
mod staging_policy;
mod times;
mod upload;
mod usage;

pub use bbb_staging::{StagingChoice, StagingMethod};
pub use coordinator::{
    Coordinator, ExecutionFacts, FinishedExecution, LiveLogs, PersistentExecution, UploadState,
};
pub use error::Error;
pub use executor::{Executor, TaskReporter, TaskUpdate};
pub use host_tools::host_tools;
pub use image::StagedImage;
pub use inheritance::stop_inheritance;
pub use input_layer::{InputLayer, ObservedReads};
pub use load::LoadedAction;
pub use local::LocalExecutor;
pub use member::{BackgroundHistory, NodeCoordinator, ResultWriter, ToolChecks};
pub use persistent::{
    MalformedResponse, PersistentRunner, PersistentStats, PersistentWorkers, Protocol, WorkResponse,
};
pub use prepared::PreparedAction;
pub use run::{FinishedCommand, Runner, SandboxRunner};
pub use settings::{KeepExecRoots, Settings};
pub use slots::{Attach, MAX_SLOTS_PER_CORE, Slots, default_prefetch};
pub use stage::{InputStager, Stager};
