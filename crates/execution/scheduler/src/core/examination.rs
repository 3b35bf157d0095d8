//! Finds out whether a worker is at fault, without asking the action that raised the doubt.
//!
//! A *probe* is a run of an action that has passed before (`known_good.rs`). If it passes on the suspect, the worker is
//! cleared. Otherwise the same probe goes to another worker, the *control*. The round counts against the suspect
//! only if it passes there, and quickly if the suspect was late. Anything else, such as a missing answer, clears the worker too.
//!
//! A probe may itself be flaky. At worst, one round in four then counts against a healthy worker, so it takes several in a row.

use std::time::Duration;

use bbb_digest::Digest;
use bbb_sync::OrBug as _;

use super::{
    Core, Effect, Now, WorkerId, health_record::Occasion, known_good::named, pool::can_run,
};
use crate::{Lease, ProbeResult, Task, ToWorker};

/// The rounds that take a worker out if its probes fail, and if they are late, which takes much longer to see.
pub(super) const FAILED_ROUNDS: usize = 8;
pub(super) const LATE_ROUNDS: usize = 4;
/// How long an examination waits for a first action to pass elsewhere, and how often it looks.
const KNOWN_GOOD_WAIT: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long a worker may take to fetch the inputs of a probe.
const FETCH_WAIT: Duration = Duration::from_secs(10);

/// The examination of one worker.
#[derive(Debug)]
pub(super) struct Examination {
    pub(super) occasion: Occasion,
    /// The action of each round that has counted against the worker.
    evidence: Vec<Digest>,
    step: Step,
    /// When the step is over.
    pub(super) due_at: Duration,
}

#[derive(Debug)]
enum Step {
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

impl Examination {
    /// An examination that sends its first probe when the worker's timer fires.
    pub(super) fn new(now: Now, occasion: Occasion) -> Self {
        let step = Step::Waiting { until: now.since_start + KNOWN_GOOD_WAIT };
        Self { occasion, evidence: Vec::new(), step, due_at: now.since_start }
    }

    fn awaits(&self, answered: Lease) -> bool {
        match self.step {
            Step::Waiting { .. } => false,
            Step::OnSuspect { lease, .. } | Step::OnControl { lease, .. } => lease == answered,
        }
    }
}

impl Core {
    /// Goes on with the examination of a worker whose step is over.
    pub(super) fn on_examination_timer(&mut self, now: Now, id: WorkerId) {
        let Some(examination) = self.examinations.get(&id).or_bug() else { return };
        let Step::Waiting { until } = examination.step else { return self.clear(now, id) };
        if self.probe_suspect(now, id) {
            return;
        }
        let others_work =
            self.workers.iter().any(|(other, worker)| *other != id && worker.busy() > 0);
        match self.examinations.get_mut(&id) {
            Some(examination) if others_work && now.since_start < until => {
                examination.due_at = now.since_start + LOOK_EVERY;
            }
            _ => self.clear(now, id),
        }
    }

    /// Handles the answer to a probe. Its examination may have ended.
    pub(super) fn probed(&mut self, now: Now, lease: Lease, result: ProbeResult) {
        let Some((&id, examination)) =
            self.examinations.iter_mut().find(|(_, it)| it.awaits(lease))
        else {
            return;
        };
        let goes_on = match (&examination.step, result) {
            (Step::OnSuspect { task, .. }, ProbeResult::Failed | ProbeResult::Late) => {
                let task = task.clone();
                self.probe_control(now, id, task, result) && self.pause(now, id)
            }
            (Step::OnControl { task, on_suspect, .. }, ProbeResult::Passed(took))
                if *on_suspect == ProbeResult::Failed || took <= task.submission.timeout / 2 =>
            {
                examination.evidence.push(task.submission.key.action);
                let (rounds, trouble) = match on_suspect {
                    ProbeResult::Late => {
                        (LATE_ROUNDS, "it took far longer for actions than other workers did")
                    }
                    _ => (FAILED_ROUNDS, "actions that failed on it passed on other workers"),
                };
                if examination.evidence.len() >= rounds {
                    let evidence = std::mem::take(&mut examination.evidence);
                    return self.take_out(now, id, trouble, &evidence);
                }
                self.probe_suspect(now, id)
            }
            _ => false,
        };
        if !goes_on {
            self.clear(now, id);
        }
    }

    /// Begins a round. Returns false if there is no action for it.
    fn probe_suspect(&mut self, now: Now, id: WorkerId) -> bool {
        let Some(examination) = self.examinations.get(&id).or_bug() else { return false };
        let Some(task) = self.known_good.choose(&examination.occasion, &examination.evidence)
        else {
            return false;
        };
        self.send_probe(now, id, id, task.into(), |lease, task| Step::OnSuspect { lease, task });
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
                && !worker.health.is_held_back()
                && can_run(&worker.offer, &task.submission.requirement, task.submission.demand)
        });
        let Some(control) = controls.map(|(other, worker)| worker.load(*other)).min() else {
            return false;
        };
        self.send_probe(now, id, control.worker, task, |lease, task| Step::OnControl {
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
        step: impl FnOnce(Lease, Box<Task>) -> Step,
    ) {
        let lease = self.next_lease();
        self.effects.push(Effect::Send(to, ToWorker::Probe(lease, named(&task, lease, now))));
        let Some(examination) = self.examinations.get_mut(&suspect).or_bug() else { return };
        examination.due_at = now.since_start + FETCH_WAIT + task.submission.timeout;
        examination.step = step(lease, task);
        self.update_worker_timer(suspect);
    }
}
