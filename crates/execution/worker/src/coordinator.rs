//! [`Coordinator`]: a worker's interface to the node through which it gets leases and stores blobs,
//! results and logs. That is the worker's own node, or the node that an external worker has
//! dialled. The worker reports facts about an execution, and the coordinator decides where the
//! result is cached.

use std::{path::PathBuf, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_reads::Recording;
use bbb_scheduler::{Outcome, Task};
use bbb_store::{ActionResult, LocalFiles, MadeWith, Stores};

use crate::error::Error;

/// The node through which a worker gets its leases and stores its results.
#[dyn_async]
pub trait Coordinator: Send + Sync + 'static {
    /// The stores in which `task` finds its inputs and puts its outputs. A worker uses only their
    /// blobs and trees.
    fn stores(&self, task: &Task) -> Stores;

    /// The stores of the caller of a call of `run`, who may reach more than the inputs of `task`,
    /// and does so after its lease too.
    fn stores_of_caller(&self, task: &Task) -> Stores {
        self.stores(task)
    }

    /// The files of the inputs, if inputs may be links to them. They must be on the file system of
    /// the worker's folder.
    fn local_files(&self, task: &Task) -> Option<Arc<dyn LocalFiles>>;

    /// The cached outcome of an earlier attempt, which spares a retry its execution. `None` is
    /// always correct.
    async fn earlier_outcome(&self, task: &Task) -> Option<Outcome>;

    /// Whether a result may be recorded while a few small outputs are written, to share their
    /// request to the bucket.
    fn records_with_outputs(&self) -> bool;

    /// Takes the result of every execution, before the worker reports it. If only caching fails,
    /// the client still gets it.
    ///
    /// # Errors
    /// If the outputs are lost.
    async fn record(
        &self,
        execution: FinishedExecution<'_>,
        outputs: UploadState,
    ) -> Result<(), Error>;

    /// Whether `tool` is banned as a persistent worker for clients with `scope`, which is empty for
    /// none.
    async fn is_tool_banned(&self, tool: &str, scope: &str) -> bool;

    /// Lets clients read these files, stdout and stderr, while they grow.
    fn begin_logs(&self, task: &Task, files: [PathBuf; 2]) -> Option<Box<dyn LiveLogs>>;
}

/// The logs of a running command. Dropping them without calling `end` marks them as interrupted.
pub trait LiveLogs: Send {
    /// Ends both logs with their digests.
    fn end(self: Box<Self>, stdout: Digest, stderr: Digest);
}

/// An execution with its result.
#[derive(Clone, Copy, Debug)]
pub struct FinishedExecution<'a> {
    /// The executed task.
    pub task: &'a Task,
    /// The conditions of the execution.
    pub facts: &'a ExecutionFacts,
    /// The result.
    pub result: &'a ActionResult,
}

/// The upload state of a result's outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UploadState {
    /// The outputs are durable.
    Stored,
    /// The outputs are being written; see [`Coordinator::records_with_outputs`].
    InFlight,
}

/// The conditions of an execution that decide whether and where its result is cached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecutionFacts {
    /// Whether the command passed undisturbed, and its action allows caching.
    pub is_cacheable: bool,
    /// Whether the command could reach the host's network.
    pub had_network: bool,
    /// Whether it would have had the network, if its client had the permission.
    pub was_denied_network: bool,
    /// Whether the action's digest covers every influence that a client has on the execution.
    pub is_hermetic: bool,
    /// Set if a persistent worker ran the action.
    pub warm: Option<PersistentExecution>,
    /// The command's read set, if it was recorded. External workers record none.
    pub recording: Option<Arc<Recording>>,
    /// The tools and the image that the command ran with, if they are known.
    pub made_with: Option<MadeWith>,
}

impl ExecutionFacts {
    /// The fingerprint by which other actions may reuse the result; empty if they may not.
    pub(crate) fn reuse_fingerprint(&self) -> &[u8] {
        let recording = self.recording.as_ref().filter(|_| self.is_cacheable && self.is_hermetic);
        recording.map_or(&[], |recording| &recording.fingerprint)
    }
}

/// How a persistent worker ran an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersistentExecution {
    /// Names the tool on all nodes: a hash of its instance, files, start arguments and image.
    pub tool: String,
    /// Whether the process had answered a request before.
    pub is_reused: bool,
    /// Whether an input was edited in place since the process's previous request.
    pub follows_edit: bool,
}
