//! Tells the leader which tools a worker has used, and which versions it has of the tools that the
//! other workers of its pools have used. The regular reports also show that the worker runs.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use bbb_lifecycle::TaskGroup;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    messages::{Leader, MAX_BATCH, Report, Tool},
    recorder::ToolRecorder,
};

/// The usual time between two looks at all tools.
pub const CHECK_EVERY: Duration = Duration::from_mins(1);

const REPORT_EVERY: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The task that reports for one worker.
#[derive(Debug)]
pub struct Reporter {
    /// Has the worker's toolset.
    pub recorder: Arc<ToolRecorder>,
    /// Takes the reports.
    pub leader: Arc<dyn Leader>,
    /// See [`Report::worker`].
    pub worker: String,
    /// See [`Report::pools`].
    pub pools: Vec<String>,
    /// See [`CHECK_EVERY`].
    pub check_every: Duration,
}

/// What the leader knows of this worker.
#[derive(Default)]
struct Progress {
    toolset: u64,
    /// How many tools of that toolset it has.
    recorded: u32,
    /// The tools that it has asked for, with the versions that were last found.
    checked: BTreeMap<String, Vec<u8>>,
    /// Those of them that it has not received.
    unsent: BTreeSet<String>,
}

impl Reporter {
    /// Reports until `tasks` stops.
    pub fn spawn(self, tasks: &TaskGroup) {
        tasks.spawn_until_stop("tool reports", async move { self.run().await });
    }

    async fn run(&self) {
        let mut progress = Progress::default();
        let mut checked_at = Instant::now();
        let mut has_prepared_view = false;
        loop {
            if self.take_outdated_view().await || checked_at.elapsed() >= self.check_every {
                checked_at = Instant::now();
                self.recorder.verify(&mut *self.recorder.state.lock().await).await;
                let names = progress.checked.keys().cloned().collect();
                let _repeated_later = self.check(names, &mut progress).await;
            }
            match self.report(&mut progress).await {
                Some(Outcome::HasMore) => {}
                Some(Outcome::Complete) => {
                    // The pool's actions use the host's files, so the first one need not wait.
                    if !has_prepared_view
                        && progress.checked.keys().any(|name| name.starts_with('/'))
                    {
                        has_prepared_view = true;
                        let _repeated_by_actions = self.recorder.viewer.tool_view().await;
                    }
                    let wait = REPORT_EVERY.min(self.check_every);
                    let _is_due = timeout(wait, self.recorder.has_news.notified()).await;
                }
                None => sleep(RETRY_AFTER).await,
            }
        }
    }

    /// Whether the host has changed since the last command began. It says so once for each view.
    async fn take_outdated_view(&self) -> bool {
        self.recorder.state.lock().await.view.take_if(|view| view.is_outdated()).is_some()
    }

    async fn check(&self, names: Vec<String>, progress: &mut Progress) -> io::Result<()> {
        for Tool { name, version } in self.recorder.current(names).await? {
            if progress.checked.get(&name) != Some(&version) {
                progress.unsent.insert(name.clone());
                progress.checked.insert(name, version);
            }
        }
        Ok(())
    }

    /// Sends one report. Returns `None` if that has failed.
    async fn report(&self, progress: &mut Progress) -> Option<Outcome> {
        let report = self.next_report(progress).await;
        let sent: Vec<_> = report.checked.iter().map(|tool| tool.name.clone()).collect();
        let answer = self.leader.exchange(report).await?;
        for name in &sent {
            progress.unsent.remove(name);
        }
        let has_moved =
            std::mem::replace(&mut progress.recorded, answer.recorded) != answer.recorded;
        for name in &answer.to_check {
            progress.checked.remove(name);
        }
        if !answer.to_check.is_empty() {
            self.check(answer.to_check, progress).await.ok()?;
        }
        Some(if has_moved || !progress.unsent.is_empty() {
            Outcome::HasMore
        } else {
            Outcome::Complete
        })
    }

    async fn next_report(&self, progress: &mut Progress) -> Report {
        let state = self.recorder.state.lock().await;
        if progress.toolset != state.toolset {
            // The leader asks for all tools again.
            *progress = Progress { toolset: state.toolset, ..Progress::default() };
        }
        let used = state.used.iter().skip(progress.recorded as usize);
        let checked = progress.unsent.iter().filter_map(|name| {
            Some(Tool { name: name.clone(), version: progress.checked.get(name)?.clone() })
        });
        Report {
            worker: self.worker.clone(),
            pools: self.pools.clone(),
            toolset: state.toolset,
            used_from: progress.recorded,
            used: used.take(MAX_BATCH).cloned().collect(),
            checked: checked.take(MAX_BATCH).collect(),
        }
    }
}

/// Whether the leader knows everything after a report.
enum Outcome {
    Complete,
    HasMore,
}
