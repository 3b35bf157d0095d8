//! The graceful shutdown of a node.
//!
//! Clients retry a refused connection for only a few seconds. So everything that can take long
//! happens first, while the port still serves every call (the drain), and the port closes moments
//! before the process exits.
//!
//! Calls of `run` cannot be repeated, so the node waits for them before the drain, and for the
//! next steps of the CI jobs that hold its runners. Until they have ended it remains a full member,
//! because their commands need its port, and may need its scheduler and its slots.

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bbb_flags::{Settings, test_timers::JOB_WAIT};
use bbb_html::format::plural;
use bbb_lifecycle::Signals;
use bbb_node_rpc::work::SchedulerHandle;
use bbb_port::{Drain, Health, HealthState, OpenCalls};
use bbb_scheduler::core::TurnAway;
use bbb_tiers::Tiers;
use bbb_worker::{Awaited, CallDrain, MAX_CALL_WAIT};
use futures::{FutureExt as _, future::OptionFuture};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{
    node::{membership::Membership, task_groups::TaskGroups},
    process::systemd,
};

/// How long a group of tasks has to stop once nothing needs it any more.
pub(crate) const STOP_GRACE: Duration = Duration::from_secs(10);

/// The time that a group gets to stop when the drain has used up `--drain_timeout`.
const MIN_GRACE: Duration = Duration::from_secs(1);

/// How long open calls may delay the exit while actions are queued that no worker is left to run.
/// The scheduler fails such actions after 30 s, so this node must exit and restart before then.
const MAX_QUEUE_STALL: Duration = Duration::from_secs(20);

/// How often conditions without a notification are checked.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Longer than [`POLL_EVERY`], because each answer lists all workers.
const POLL_SCHEDULER_EVERY: Duration = Duration::from_secs(1);

/// How long the port stays open after the last call of `run`, so that its client can begin to
/// download the outputs.
const DOWNLOAD_GRACE: Duration = Duration::from_secs(2);

/// The calls of `run` that a stopping node waits for.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunningCalls {
    /// Those of the node's worker; `None` if it has none.
    pub(crate) on_worker: Option<CallDrain>,
    /// Those whose clients are connected to this node.
    pub(crate) of_clients: OpenCalls,
    /// Those of the external workers that are connected to this node.
    pub(crate) on_external_workers: OpenCalls,
}

/// The parts of a running node that take part in its stop.
pub(crate) struct Shutdown<'a> {
    pub(crate) groups: &'a TaskGroups,
    pub(crate) membership: Option<&'a Membership>,
    pub(crate) tiers: Option<&'a Arc<Tiers>>,
    pub(crate) scheduler: &'a SchedulerHandle,
    pub(crate) health: Health,
    pub(crate) port: Drain,
    pub(crate) calls: RunningCalls,
    pub(crate) drain_timeout: Duration,
    /// Whether the cluster had external workers when the drain began. They can reconnect to any
    /// other node, so a member without slots then counts as having workers.
    pub(crate) has_external_workers: OnceLock<bool>,
}

impl Shutdown<'_> {
    /// Waits for a signal or a failed task, then stops the node.
    ///
    /// # Errors
    /// If a failed task caused the stop.
    pub(crate) async fn run(self, mut signals: Signals) -> anyhow::Result<()> {
        let outcome = tokio::select! {
            signal = signals.next() => {
                tracing::info!(signal, timeout = ?self.drain_timeout, "Draining; a second signal stops the node at once");
                Ok(())
            }
            failure = self.groups.failed() => {
                Err(anyhow::anyhow!("a background task of the node failed: {failure}"))
            }
        };
        let stopping = async {
            if outcome.is_ok() {
                self.finish_calls().await;
            }
            let deadline = Instant::now() + self.drain_timeout;
            self.drain(deadline).await;
            self.close(deadline).await;
        };
        tokio::select! {
            () = stopping => {}
            signal = signals.next() => tracing::warn!(
                id = "stopping_at_once", signal,
                "Stopping at once; running actions are killed. To let them finish, send no signal during the drain"
            ),
        }
        outcome
    }

    /// Waits for the worker's jobs of `run`, and for the other calls that are running now.
    async fn finish_calls(&self) {
        let RunningCalls { on_worker, of_clients, on_external_workers } = &self.calls;
        let has_clients = of_clients.count() > 0;
        let finishing = async {
            let on_worker = OptionFuture::from(on_worker.as_ref().map(CallDrain::finish));
            let (had_calls, (), ()) =
                tokio::join!(on_worker, of_clients.finish(), on_external_workers.finish());
            // The client of a job's later step may be connected to this node too.
            if has_clients || had_calls == Some(true) {
                sleep(DOWNLOAD_GRACE).await;
            }
        };
        let awaited = || self.calls.describe();
        // The machine may go before the calls have ended.
        let copying = async {
            if let Some(pending) = self.tiers.and_then(|tiers| tiers.pending_entries()) {
                pending.hand_over().await;
            }
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
            biased;
            _ = timeout(MAX_CALL_WAIT, finishing) => {}
            _ = self.groups.failed() => {}
            never = systemd::announce_wait_for_calls(self.drain_timeout, awaited) => match never {},
            never = copying => match never {},
        }
    }

    /// Announces the stop and finishes the work in progress. New actions go to other nodes or stay
    /// queued.
    async fn drain(&self, deadline: Instant) {
        self.health.set(HealthState::Stopping);
        systemd::notify_stopping();
        if let Some(membership) = self.membership {
            // Check this before the failover, because a new leader starts without workers.
            let has_external = timeout(MIN_GRACE, self.scheduler.has_external_workers()).await;
            self.has_external_workers.get_or_init(|| has_external.unwrap_or(false));
            let _ = timeout(MIN_GRACE, self.scheduler.stop_calls(TurnAway::Orphaned)).await;
            membership.set_leaving();
        }
        // The worker enforces the timeout itself, and needs a moment more to kill what still runs.
        let worker_stopped =
            self.groups.worker.shut_down(self.drain_timeout + STOP_GRACE).map(drop).shared();
        tokio::join!(
            self.groups.discovery.shut_down(STOP_GRACE),
            worker_stopped.clone(),
            self.finish_operations(deadline, worker_stopped),
        );
        self.groups.log_readers.shut_down(STOP_GRACE).await;
        tokio::select! {
            () = self.finish_transfers(deadline) => {}
            () = self.queue_stalled() => {}
        }
        if let Some(pending) = self.tiers.and_then(|tiers| tiers.pending_entries()) {
            let _ = timeout(time_left(deadline).max(STOP_GRACE), pending.hand_over()).await;
        }
    }

    /// Waits for the operations that clients are watching here, as long as another node can run
    /// them.
    async fn finish_operations(&self, deadline: Instant, worker_stopped: impl Future) {
        if !self.has_other_workers() {
            return;
        }
        self.port.redirect_clients();
        tokio::select! {
            _ = timeout_at(deadline, self.port.finish_operations()) => {}
            () = poll_until(|| !self.has_other_workers()) => {}
            // Some operations may suit only this node's worker, and fail unless the node restarts
            // soon, so stop waiting for them.
            () = worker_stopped.then(|_| self.actions_stranded()) => {}
        }
    }

    /// Resolves after `MAX_QUEUE_STALL` at the earliest, when no worker can run some queued action.
    async fn actions_stranded(&self) {
        sleep(MAX_QUEUE_STALL).await;
        while !self.scheduler.has_stranded_actions().await {
            sleep(POLL_SCHEDULER_EVERY).await;
        }
    }

    /// Waits for open uploads and downloads, then for pending write-backs.
    async fn finish_transfers(&self, deadline: Instant) {
        let _ = timeout_at(deadline, self.port.finish_transfers()).await;
        let Some(tiers) = self.tiers else { return };
        if let Some(pending) = tiers.pending_entries() {
            pending.prepare_stop();
        }
        // Clients may keep adding entries, so half of the time is left for after the port has
        // closed.
        let _ = timeout(time_left(deadline) / 2, poll_until(|| !tiers.is_writing_back())).await;
    }

    /// Resolves when the drain should be cut short, because queued actions need this node to
    /// restart: `MAX_QUEUE_STALL` has passed, this node has unfinished operations, and no other
    /// node has a worker.
    async fn queue_stalled(&self) {
        sleep(MAX_QUEUE_STALL).await;
        while self.has_other_workers() || self.scheduler.local_work().await.accepted == 0 {
            sleep(POLL_EVERY).await;
        }
    }

    /// Closes the port, leaves the cluster and stops all remaining tasks.
    async fn close(&self, deadline: Instant) {
        let groups = self.groups;
        if !self.has_successor().await {
            let _ = timeout(MIN_GRACE, self.scheduler.stop_calls(TurnAway::All)).await;
        }
        tracing::info!("Closing the port");
        groups.services.shut_down(STOP_GRACE).await;
        groups.recording.shut_down(STOP_GRACE).await;
        for group in [
            &groups.assets,
            &groups.scheduler,
            &groups.cleaning,
            &groups.event_maintenance,
            &groups.tiers,
        ] {
            group.shut_down(time_left(deadline).max(MIN_GRACE)).await;
        }
        if let Some(membership) = self.membership {
            membership.leave().await;
        }
        for group in [&groups.insight, &groups.peers, &groups.gossip, &groups.bucket, &groups.disk]
        {
            group.shut_down(STOP_GRACE).await;
        }
    }

    /// Whether another node is the leader, now that this one is leaving.
    async fn has_successor(&self) -> bool {
        let Some(membership) = self.membership else { return false };
        let mut views = membership.view();
        // A short drain ends before the node's own view shows that it is leaving.
        let _ = timeout(MIN_GRACE, views.wait_for(|view| view.own().properties.is_leaving)).await;
        let view = views.borrow();
        view.leader().id != *view.me()
    }

    fn has_other_workers(&self) -> bool {
        let Some(membership) = self.membership else { return false };
        let view = Arc::clone(&membership.view().borrow());
        let has_external = self.has_external_workers.get() == Some(&true);
        view.others().any(|other| {
            (other.properties.slots > 0 || has_external) && !other.properties.is_leaving
        })
    }
}

impl RunningCalls {
    /// `None` if there are none. One call can count twice.
    pub(super) fn describe(&self) -> Option<String> {
        let Awaited { calls, saves, jobs } =
            self.on_worker.as_ref().map(CallDrain::awaited).unwrap_or_default();
        let (of_clients, on_external) = (self.of_clients.count(), self.on_external_workers.count());
        let parts = [
            (calls, format!("{calls} on this machine")),
            (on_external, format!("{on_external} on its external workers")),
            (of_clients, format!("{of_clients} of its clients")),
            (jobs, format!("the next steps of {}", plural(jobs as u64, "CI job"))),
            (saves, format!("the upload of {}", plural(saves as u64, "save"))),
        ];
        let parts = parts.into_iter().filter(|(count, _)| *count > 0).map(|(_, text)| text);
        Some(Vec::from_iter(parts).join(", ")).filter(|text| !text.is_empty())
    }
}

/// How the worker of this process waits for calls when it stops.
pub(super) fn call_drain(settings: &Settings) -> CallDrain {
    // The machine is gone before a hold is over, and needs its short notice for the drain.
    if settings.placement.is_preemptible {
        return CallDrain::new(Duration::ZERO);
    }
    CallDrain::new(JOB_WAIT.shorten(MAX_CALL_WAIT))
}

fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

async fn poll_until(is_met: impl Fn() -> bool) {
    while !is_met() {
        sleep(POLL_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The default of `--drain_timeout`.
    const DRAIN_S: u64 = 25;
    const CLOSE_S: u64 = 5;

    #[test]
    fn the_shipped_grace_periods_leave_time_to_copy_pending_writes() {
        let number = |file: &str, after: &str| -> u64 {
            let path = format!("{}/../../{file}", env!("CARGO_MANIFEST_DIR"));
            let text = std::fs::read_to_string(path).unwrap();
            let rest = text.split_once(after).unwrap().1;
            rest.split(|it: char| !it.is_ascii_digit()).next().unwrap().parse().unwrap()
        };
        let calls_s = MAX_CALL_WAIT.as_secs();
        let pod = "packaging/helm/buildbuildbuild/templates/_pod.tpl";
        for (file, after, before_copying_s) in [
            ("compose.yaml", "stop_grace_period: ", calls_s + DRAIN_S),
            (pod, "add .group.drainSeconds ", calls_s + number(pod, "sleep: { seconds: ")),
            ("packaging/systemd/buildbuildbuild.service", "\nTimeoutStopSec=", DRAIN_S),
            ("docs/how-to/containers.md", "--stop-timeout=", DRAIN_S),
            ("docs/how-to/restart.md", "wait at least ", 0),
        ] {
            let needed_s = before_copying_s + STOP_GRACE.as_secs() + CLOSE_S;
            assert!(number(file, after) >= needed_s, "{file} needs {needed_s}");
        }
    }
}
