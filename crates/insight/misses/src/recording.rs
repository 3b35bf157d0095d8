//! The background task that analyses each build once it has ended, and stores the rows of `misses`
//! for the analytics pages.
//!
//! Each node stores the rows of the requests that it recorded, so a cluster needs no coordination
//! to store them once.

use std::collections::HashMap;
use std::time::Duration;

use bbb_lifecycle::TaskGroup;
use bbb_row_archive::RowWriter;
use bbb_rows::{AnyRow, BuildStatus};
use bbb_sync::with_causes;
use tokio::time::{Instant, sleep};

use crate::analysis::{ROWS_ARRIVE_WITHIN, stored_and_new};
use crate::explainer::Explainer;
use crate::{Result, Sources};

const TICK: Duration = Duration::from_secs(1);
/// The most builds that wait. For further ones, the totals keep the reasons that the recording
/// nodes gave.
const MAX_WAITING: usize = 10_000;
/// How long after its last miss a build is given up, if it still runs or its sources are
/// unavailable.
const GIVE_UP_AFTER: Duration = Duration::from_secs(6 * 3600);

impl Explainer {
    /// Stores the reasons of the misses that the node `node` recorded. `active` returns the
    /// invocations with new misses.
    pub fn spawn_recording(
        &self,
        node: String,
        row_writer: RowWriter,
        active: impl Fn() -> Vec<String> + Send + Sync + 'static,
        tasks: &TaskGroup,
    ) {
        let recording = MissRecorder { sources: self.sources().clone(), node, row_writer };
        tasks.spawn_until_stop("miss recording", async move { recording.run(active).await });
    }
}

pub(crate) struct MissRecorder {
    pub(crate) sources: Sources,
    pub(crate) node: String,
    pub(crate) row_writer: RowWriter,
}

struct PendingBuild {
    last_miss: Instant,
    due: Instant,
}

impl MissRecorder {
    async fn run(&self, active: impl Fn() -> Vec<String>) {
        let mut waiting = HashMap::<String, PendingBuild>::new();
        loop {
            let now = Instant::now();
            for id in active() {
                if waiting.len() < MAX_WAITING || waiting.contains_key(&id) {
                    waiting
                        .insert(id, PendingBuild { last_miss: now, due: now + ROWS_ARRIVE_WITHIN });
                }
            }
            let next = waiting
                .iter_mut()
                .filter(|(_, build)| build.due <= now)
                .min_by_key(|(_, build)| build.due);
            let Some((id, build)) = next else {
                sleep(TICK).await;
                continue;
            };
            let is_done = self.record(id).await.unwrap_or_else(|error| {
                tracing::debug!(
                    id,
                    error = with_causes(&error),
                    "Failed to explain a build's misses; retrying"
                );
                false
            });
            // The longer a build has been quiet, the less often it is checked.
            build.due = Instant::now() + ROWS_ARRIVE_WITHIN.max(build.last_miss.elapsed() / 4);
            if is_done || build.last_miss.elapsed() > GIVE_UP_AFTER {
                let id = id.clone();
                waiting.remove(&id);
            }
        }
    }

    /// Returns `false` if it is too early: execution logs arrive with the last event, and history
    /// takes time to load.
    pub(crate) async fn record(&self, id: &str) -> Result<bool> {
        let index = &self.sources.index;
        // Rows that are still queued would be missed, or stored twice.
        self.row_writer.flush().await.map_err(bbb_row_index::Error::from)?;
        let build = index.build(id).await?;
        if index.status().days_to_load > 0 {
            return Ok(false);
        }
        let Some(build) = build else { return Ok(true) };
        if build.row.status == BuildStatus::Running {
            return Ok(false);
        }
        let (_, new) = stored_and_new(&self.sources, &build).await?;
        let own = new.into_iter().filter(|row| row.node == self.node);
        self.row_writer.append(own.map(AnyRow::from).collect()).await;
        Ok(true)
    }
}
