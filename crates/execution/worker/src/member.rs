//! [`NodeCoordinator`]: a cluster member in its role as coordinator. It caches the results of its
//! own worker and of external workers, and gives them its stores and live logs.

mod destination;
mod earlier_result;
mod history;

use std::{fmt, path::PathBuf, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_logs::{ActionLogs, LocalLogs};
use bbb_scheduler::{Outcome, Submission, Task};
use bbb_store::{ActionResult, Instances, LocalFiles, Stores};
use bbb_sync::with_causes;

pub use self::{destination::ResultWriter, history::BackgroundHistory};
use crate::{
    coordinator::{Coordinator, FinishedExecution, LiveLogs, PersistentExecution, UploadState},
    error::Error,
};

/// A node with its stores. It is the [`Coordinator`] of its own worker.
pub struct NodeCoordinator {
    /// The node's name.
    pub name: String,
    /// The node's stores.
    pub instances: Arc<Instances>,
    /// Stores whose action cache writes straight to the bucket, without checking that the outputs
    /// are there. They take the results whose outputs are still being written. If `None`, each
    /// result waits for its outputs.
    pub direct_results: Option<Arc<Instances>>,
    /// The files of an instance's blobs; see [`Coordinator::local_files`].
    pub files: Option<Box<FilesOf>>,
    /// Serves the stdout and stderr of running commands.
    pub logs: Option<Arc<LocalLogs>>,
    /// Checks the results of persistent workers.
    pub tool_checks: Option<Arc<dyn ToolChecks>>,
    /// Writes read sets in the background. If `None`, a result waits until its read set is stored
    /// too.
    pub background_history: Option<BackgroundHistory>,
}

type FilesOf = dyn Fn(&InstanceName) -> Arc<dyn LocalFiles> + Send + Sync;

/// Compares the results of persistent workers with those of plain executions, and knows the tools
/// that have given wrong ones.
#[dyn_async]
pub trait ToolChecks: Send + Sync + fmt::Debug {
    /// See [`Coordinator::is_tool_banned`].
    async fn is_tool_banned(&self, tool: &str, scope: &str) -> bool;

    /// Receives each result of a persistent worker, also a failure. Must not block.
    fn record_result(
        &self,
        submission: &Submission,
        execution: &PersistentExecution,
        result: &ActionResult,
    );
}

impl NodeCoordinator {
    /// A node with nothing but its stores.
    pub fn new(name: impl Into<String>, instances: Arc<Instances>) -> Self {
        let name = name.into();
        Self {
            name,
            instances,
            direct_results: None,
            files: None,
            logs: None,
            tool_checks: None,
            background_history: None,
        }
    }

    /// Caches the result of this node's worker or of an external one, in the scope that the
    /// execution and its writer allow.
    ///
    /// # Errors
    /// If the outputs are not stored.
    pub async fn record_of(
        &self,
        writer: ResultWriter<'_>,
        execution: FinishedExecution<'_>,
        outputs: UploadState,
    ) -> Result<(), Error> {
        let (cached, ()) = tokio::join!(
            self.cache(writer, execution, outputs),
            self.add_to_history(writer, execution)
        );
        cached?;
        if let Some((checks, warm)) = self.tool_checks.as_ref().zip(execution.facts.warm.as_ref()) {
            checks.record_result(&execution.task.submission, warm, execution.result);
        }
        Ok(())
    }

    async fn cache(
        &self,
        writer: ResultWriter<'_>,
        execution: FinishedExecution<'_>,
        outputs: UploadState,
    ) -> Result<(), Error> {
        let submission = &execution.task.submission;
        if execution.facts.is_cacheable {
            let direct = self.direct_results.as_ref().filter(|_| outputs == UploadState::InFlight);
            let stores = direct.unwrap_or(&self.instances).get(&submission.key.instance);
            match stores.action_cache.put(writer.key(execution), writer.stored(execution)).await {
                Ok(()) => {}
                // An output is missing, so the client could not use the result either.
                Err(error @ bbb_store::Error::Incomplete(_)) => {
                    return Err(Error::fault("cache the result", error));
                }
                Err(error) => {
                    tracing::warn!(
                        id = "result_not_cached", action = %submission.key.action, error = with_causes(&error),
                        "Failed to cache the result; the client gets it, but the next build runs the action again. If this lasts, run `buildbuildbuild status`"
                    );
                }
            }
        }
        Ok(())
    }
}

#[dyn_async]
impl Coordinator for NodeCoordinator {
    fn stores(&self, task: &Task) -> Stores {
        self.instances.get(&task.submission.key.instance)
    }

    fn local_files(&self, task: &Task) -> Option<Arc<dyn LocalFiles>> {
        Some(self.files.as_ref()?(&task.submission.key.instance))
    }

    async fn earlier_outcome(&self, task: &Task) -> Option<Outcome> {
        earlier_result::look_up(&self.instances, task).await
    }

    fn records_with_outputs(&self) -> bool {
        self.direct_results.is_some()
    }

    async fn record(
        &self,
        execution: FinishedExecution<'_>,
        outputs: UploadState,
    ) -> Result<(), Error> {
        let writer = ResultWriter { name: &self.name, identity: "", may_share: true };
        self.record_of(writer, execution, outputs).await
    }

    async fn is_tool_banned(&self, tool: &str, scope: &str) -> bool {
        match &self.tool_checks {
            Some(checks) => checks.is_tool_banned(tool, scope).await,
            None => false,
        }
    }

    fn begin_logs(&self, task: &Task, [stdout, stderr]: [PathBuf; 2]) -> Option<Box<dyn LiveLogs>> {
        let instance = &task.submission.key.instance;
        Some(Box::new(self.logs.as_ref()?.begin(instance, task.attempt_id.0, stdout, stderr)))
    }
}

impl LiveLogs for ActionLogs {
    fn end(self: Box<Self>, stdout: Digest, stderr: Digest) {
        Self::end(*self, stdout, stderr);
    }
}
