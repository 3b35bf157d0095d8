//! The health check of a suspect worker, which `health.rs` starts. It finds out whether the worker
//! is at fault without repeating the action that raised the suspicion.
//!
//! A *probe* executes an action that has passed before (`known_good.rs`). If it passes on the
//! suspect, the worker is cleared. Otherwise the same probe goes to another worker, the *control*.
//! The round counts against the suspect only if it passes there, and quickly if the suspect was
//! late. Anything else, such as a missing answer, clears the worker too.
//!
//! A probe may itself be flaky. At worst, one round in four then counts against a healthy worker,
//! so it takes several in a row.

use std::time::Duration;

use bbb_digest::Digest;
use bbb_sync::OrBug as _;

use super::{
    Core, Effect, Now, WorkerId, action_queue::can_run, health_record::Trigger,
    known_good::with_own_ids,
};
use crate::{Lease, ProbeResult, Task, ToWorker};

/// How many rounds of failed probes, and of late probes, quarantine a worker. Late rounds are fewer
/// because each takes much longer.
pub(super) const FAILED_ROUNDS: usize = 8;
pub(super) const LATE_ROUNDS: usize = 4;
/// How long a health check waits for a first action to pass elsewhere, and how often it polls.
const KNOWN_GOOD_WAIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a worker may take to fetch the inputs of a probe.
const FETCH_WAIT: Duration = Duration::from_secs(10);

/// The health check of one worker.
#[derive(Debug)]
pub(super) struct HealthCheck {
    pub(super) trigger: Trigger,
    /// The action of each round that has counted against the worker.
    evidence: Vec<Digest>,
    phase: CheckPhase,
    /// The deadline of the current phase.
    pub(super) due_at: Duration,
}

#[derive(Debug)]
enum CheckPhase {
    /// No suitable action has passed yet.
    Waiting {
        until: Duration,
    },
    OnSuspect {
        lease: Lease,
        task: Box<Task>,
    },
    OnControl {
        lease: Lease,
        task: Box<Task>,
        on_suspect: ProbeResult,
    },
}

impl HealthCheck {
    /// A health check that sends its first probe when the worker's timer fires.
    pub(super) fn new(now: Now, trigger: Trigger) -> Self {
        let phase = CheckPhase::Waiting { until: now.since_start + KNOWN_GOOD_WAIT };
        Self { trigger, evidence: Vec::new(), phase, due_at: now.since_start }
    }

    fn awaits(&self, answered: Lease) -> bool {
        match self.phase {
            CheckPhase::Waiting { .. } => false,
            CheckPhase::OnSuspect { lease, .. } | CheckPhase::OnControl { lease, .. } => {
                lease == answered
            }
        }
    }
}

impl Core {
    /// Sends the first probe of a waiting health check, or clears the worker if the check has timed
    /// out.
    pub(super) fn on_health_check_timer(&mut self, now: Now, id: WorkerId) {
        let Some(check) = self.health_checks.get(&id).or_bug() else { return };
        let CheckPhase::Waiting { until } = check.phase else {
            return self.clear_suspicion(now, id);
        };
        if self.probe_suspect(now, id) {
            return;
        }
        let others_are_busy =
            self.workers.iter().any(|(other, worker)| *other != id && worker.busy() > 0);
        match self.health_checks.get_mut(&id) {
            Some(check) if others_are_busy && now.since_start < until => {
                check.due_at = now.since_start + POLL_INTERVAL;
            }
            _ => self.clear_suspicion(now, id),
        }
    }

    /// Handles the answer to a probe. Its health check may have ended.
    pub(super) fn handle_probe_result(&mut self, now: Now, lease: Lease, result: ProbeResult) {
        let Some((&id, check)) = self.health_checks.iter_mut().find(|(_, it)| it.awaits(lease))
        else {
            return;
        };
        let continues = match (&check.phase, result) {
            (CheckPhase::OnSuspect { task, .. }, ProbeResult::Failed | ProbeResult::Late) => {
                let task = task.clone();
                self.probe_control(now, id, task, result) && self.pause(now, id)
            }
            (CheckPhase::OnControl { task, on_suspect, .. }, ProbeResult::Passed(took))
                if *on_suspect == ProbeResult::Failed || took <= task.submission.timeout / 2 =>
            {
                check.evidence.push(task.submission.key.action);
                let (rounds, trouble) = match on_suspect {
                    ProbeResult::Late => {
                        (LATE_ROUNDS, "it took far longer for actions than other workers did")
                    }
                    _ => (FAILED_ROUNDS, "actions that failed on it passed on other workers"),
                };
                if check.evidence.len() >= rounds {
                    let evidence = std::mem::take(&mut check.evidence);
                    return self.quarantine(now, id, trouble, &evidence);
                }
                self.probe_suspect(now, id)
            }
            _ => false,
        };
        if !continues {
            self.clear_suspicion(now, id);
        }
    }

    /// Begins a round. Returns false if there is no known-good action to probe with.
    fn probe_suspect(&mut self, now: Now, id: WorkerId) -> bool {
        let Some(check) = self.health_checks.get(&id).or_bug() else { return false };
        let Some(task) = self.known_good.choose(&check.trigger, &check.evidence) else {
            return false;
        };
        self.send_probe(now, id, id, task.into(), |lease, task| CheckPhase::OnSuspect {
            lease,
            task,
        });
        true
    }

    /// Repeats a probe on the least busy other worker. Returns false if there is none.
    fn probe_control(
        &mut self,
        now: Now,
        id: WorkerId,
        task: Box<Task>,
        on_suspect: ProbeResult,
    ) -> bool {
        let controls = self.workers.iter().filter(|(other, worker)| {
            **other != id
                && worker.takes_probes()
                && !worker.health.is_suspended()
                && can_run(&worker.offer, &task.submission.requirement, task.submission.demand)
        });
        let Some(control) = controls.map(|(other, worker)| worker.load(*other)).min() else {
            return false;
        };
        self.send_probe(now, id, control.worker, task, |lease, task| CheckPhase::OnControl {
            lease,
            task,
            on_suspect,
        });
        true
    }

    fn send_probe(
        &mut self,
        now: Now,
        suspect: WorkerId,
        to: WorkerId,
        task: Box<Task>,
        phase: impl FnOnce(Lease, Box<Task>) -> CheckPhase,
    ) {
        let lease = self.next_lease();
        self.effects
            .push(Effect::Send(to, ToWorker::Probe(lease, with_own_ids(&task, lease, now))));
        let Some(check) = self.health_checks.get_mut(&suspect).or_bug() else { return };
        check.due_at = now.since_start + FETCH_WAIT + task.submission.timeout;
        check.phase = phase(lease, task);
        self.update_worker_timer(suspect);
    }
}
