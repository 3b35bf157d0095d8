//! Stores the read set of an execution in the history of its command. Later actions use it to reuse
//! the result (`--reuse`) and to prefetch lazy inputs.

use std::sync::Arc;

use bbb_lifecycle::TaskGroup;
use bbb_reads::{ReadSetHistory, Recording};
use bbb_sync::with_causes;
use tokio::sync::Semaphore;

use super::{NodeCoordinator, ResultWriter};
use crate::coordinator::FinishedExecution;

/// The most read sets that are being written in the background. Further ones are left out.
const MAX_BACKGROUND_WRITES: usize = 256;

/// Writes the history in the background, for a node whose results do not wait for the bucket.
#[derive(Debug)]
pub struct BackgroundHistory {
    tasks: TaskGroup,
    permits: Arc<Semaphore>,
}

impl BackgroundHistory {
    /// The writes run in `tasks`, and are given up when it stops.
    pub fn new(tasks: &TaskGroup) -> Self {
        Self { tasks: tasks.clone(), permits: Arc::new(Semaphore::new(MAX_BACKGROUND_WRITES)) }
    }
}

impl NodeCoordinator {
    /// Stores the execution's read set, if it has one. A failure is only logged: at worst a later
    /// action misses a reuse, or fetches more inputs.
    pub(super) async fn add_to_history(
        &self,
        writer: ResultWriter<'_>,
        execution: FinishedExecution<'_>,
    ) {
        let Some(recording) = &execution.facts.recording else { return };
        let fingerprint = execution.facts.reuse_fingerprint().to_vec();
        let recording = Recording { fingerprint, ..Recording::clone(recording) };
        let action = execution.task.submission.key.action;
        let stores = self.instances.get(&execution.task.submission.key.instance);
        let scope = writer.scope(execution).map(str::to_owned);
        let write = async move {
            let history = ReadSetHistory {
                stores: &stores,
                command: recording.command,
                function: action.function(),
                scope: scope.as_deref(),
            };
            if let Err(error) = history.add(action, &recording).await {
                tracing::debug!(%action, error = with_causes(&error), "Failed to store what an action has read");
            }
        };
        let Some(BackgroundHistory { tasks, permits }) = &self.background_history else {
            return write.await;
        };
        if let Ok(permit) = Arc::clone(permits).try_acquire_owned() {
            tasks.spawn_until_stop("history of reads", async move {
                write.await;
                drop(permit);
            });
        }
    }
}
