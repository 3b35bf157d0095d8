//! Fetches an action's inputs, runs it and stores its outputs.
//!
//! [`Slots`] receives tasks and passes them to an [`Executor`]; [`LocalExecutor`] is the executor
//! for this machine. Each stage of a task is a type that the next stage consumes: [`LoadedAction`]
//! (`load`), [`PreparedAction`] (`stage`), [`FinishedCommand`] (`run`) and `Outcome` (`outcome`),
//! all in the task's `folder`. Another way to stage or run is a [`Stager`] or [`CommandRunner`]
//! around these; see [`LocalExecutor::wrap`]. Blobs, results and logs go through a [`Coordinator`].
//!
//! Two optional *shortcuts* save work. A *persistent worker* keeps a compiler running, and *reuse*
//! serves an earlier result if nothing that its command read has changed.
//!
//! A *call* of the subcommand `run` is a task too, but a [`CallRunner`] runs its command. Nothing
//! below applies to it but the deadlines.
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

mod coordinator;
mod error;
mod executor;
mod folder;
mod load;
mod local;
mod member;
mod note;
mod os;
mod outcome;
mod run;
mod settings;
mod sigterm;
mod slots;
mod stage;
pub mod untrusted;

/// What a [`CallRunner`] needs to keep sandboxes and folders of its own on a worker.
pub mod parts {
    pub use crate::{
        error::{blocking, blocking_io, within},
        folder::{
            cleanup::SharedFolder,
            parts::FolderPart,
            scratch::{BLOCK_BYTES, DiskExcess, MonitoredAction, measure},
        },
        outcome::upload::OutputBlobs,
        run::{
            SANDBOX_GRACE,
            idle_memory::{IdlePool, Need, PoolUsage, Worth},
            killed,
            sandbox_config::action_limits,
        },
        stage::damage_check::DiskDamageCheck,
    };
}

pub use bbb_staging::{StagingChoice, StagingMethod};
pub use coordinator::{
    Coordinator, ExecutionFacts, FinishedExecution, LiveLogs, PersistentExecution, UploadState,
};
pub use error::{Error, RetryCause};
pub use executor::{Executor, TaskReporter, TaskUpdate};
pub use folder::inheritance::stop_inheritance;
pub use load::LoadedAction;
pub use local::LocalExecutor;
pub use local::calls::{CallRunner, EndedCall, StagedCall, WorkerParts};
pub use member::{BackgroundHistory, NodeCoordinator, ResultWriter, ToolChecks};
pub use note::Note;
pub use run::persistent::{
    MalformedResponse, PersistentRunner, PersistentStats, PersistentWorkers, Protocol, WorkResponse,
};
pub use run::tools::{served_pools, tool_reporter};
pub use run::{CommandRunner, FinishedCommand, SandboxRunner};
pub use settings::{KeepExecRoots, Settings};
pub use sigterm::RetryTerminated;
pub use slots::{
    Attach, Awaited, CallDrain, MAX_CALL_WAIT, MAX_SLOTS_PER_CORE, Slots, default_prefetch,
};
pub use stage::image::StagedImage;
pub use stage::input_layer::{InputLayer, ObservedReads};
pub use stage::prepared::PreparedAction;
pub use stage::{InputStager, Stager};
