//! The worker's health findings about its own machine, which its stream reports to the cluster.

use std::{sync::Arc, time::Duration};

use bbb_disk::{Disk, DiskProblem};
use bbb_scheduler::findings::{DISK_HANGS, RunningCommands, Unfitness, WorkerFindings};
use bbb_sync::Probation;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

const CHECK_DISK_EVERY: Duration = Duration::from_secs(1);
pub(crate) const REMEDY: &str = "See this state in docs/runbook.md.";

/// The current findings. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Findings(watch::Sender<WorkerFindings>);

impl Findings {
    /// Sets the finding of this kind, or clears it if `cause` is `None`.
    pub(crate) fn report(&self, finding: &str, cause: Option<&String>) {
        self.0.send_if_modified(|all| {
            let before = match cause {
                Some(cause) => all.insert(finding.to_owned(), cause.clone()),
                None => all.remove(finding),
            };
            match (&before, cause) {
                (None, Some(cause)) => {
                    tracing::warn!(finding, cause, remedy = REMEDY, "New health finding");
                }
                (Some(_), None) => tracing::info!(finding, "Health finding cleared"),
                _ => {}
            }
            before.as_ref() != cause
        });
    }

    /// Subscribes to changes. The receiver sees the current findings as its first change, because
    /// the node of a new stream knows none of them.
    pub(crate) fn changes(&self) -> watch::Receiver<WorkerFindings> {
        let mut changes = self.0.subscribe();
        changes.mark_changed();
        changes
    }

    /// Gives `unfit` a cause from when `disk` hangs until it has worked for a while. Runs until the
    /// future is dropped.
    pub(crate) async fn watch_for_hangs(
        self,
        disk: Arc<Disk>,
        unfit: watch::Sender<Option<Unfitness>>,
    ) {
        let (hang, mut hangs) = watch::channel(None);
        let publish = |cause: Option<String>| {
            self.report(DISK_HANGS, cause.as_ref());
            let commands = RunningCommands::AreStuck;
            unfit.send_replace(cause.map(|cause| Unfitness {
                cause,
                commands,
                keeps_clients: false,
            }));
        };
        let stepping_aside = async {
            let mut probation = Probation::default();
            while let Ok(cause) = hangs.wait_for(Option::is_some).await.map(|it| it.clone()) {
                publish(cause);
                let length = probation.after_fault();
                while timeout(length, hangs.changed()).await.is_ok() || hangs.borrow().is_some() {}
                publish(None);
            }
        };
        tokio::join!(disk.watch_for_hangs(|cause| drop(hang.send_replace(cause))), stepping_aside);
    }

    /// Reports on `disk` until the future is dropped.
    pub(crate) async fn watch_disk(self, disk: Arc<Disk>) {
        loop {
            let disk = Arc::clone(&disk);
            if let Ok(found) = bbb_sync::spawn_blocking(move || disk.findings()).await {
                for problem in DiskProblem::ALL {
                    self.report(problem.id(), found.get(&problem));
                }
            }
            sleep(CHECK_DISK_EVERY).await;
        }
    }
}
