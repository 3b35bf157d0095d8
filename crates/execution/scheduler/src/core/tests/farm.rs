//! Plays whole builds on a [`World`], with workers whose commands take time.

use std::collections::{BTreeMap, BTreeSet};

use bbb_digest::{Digest, Function, InstanceName};
use bytes::Bytes;

use super::super::*;
use super::world::World;
use crate::{
    ActionKind, Demand, Description, End, FromWorker, Measurement, Outcome, ProbeResult, Progress,
    Submission, WorkerOffer,
};

const PASSED: Bytes = Bytes::from_static(b"passed");
const FAILED: Bytes = Bytes::from_static(b"failed");
const HEARTBEAT: Duration = Duration::from_secs(1);
const MAX_BUILD_TIME: Duration = Duration::from_hours(1);

/// One action of a build.
#[derive(Clone, Debug)]
pub(super) struct Job {
    /// Without one, its index is its target.
    pub(super) description: Option<Description>,
    pub(super) run: Measurement,
    /// Changes what its first run does, on any worker.
    pub(super) first_run: Option<Symptom>,
    /// The earlier jobs whose outputs it reads.
    pub(super) needs: Vec<usize>,
    pub(super) demand: Demand,
    pub(super) may_repeat: bool,
}

impl Job {
    /// A job that passes after this many milliseconds.
    pub(super) fn of(millis: u64) -> Self {
        let run = Duration::from_millis(millis);
        Self {
            run: Measurement { has_passed: true, run_time: run, cpu: run, memory_bytes: 0 },
            description: None,
            first_run: None,
            needs: Vec::new(),
            demand: Demand::default(),
            may_repeat: true,
        }
    }
}

/// What the client and the workers saw of a build.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) took: Duration,
    /// The jobs that the client saw fail.
    pub(super) failed: Vec<usize>,
    /// Every start of a command.
    pub(super) starts: Vec<(usize, WorkerId)>,
    /// The job and the worker of each run that a client was told had been discarded.
    pub(super) discarded: Vec<(usize, String)>,
    pub(super) probes: usize,
    /// The most commands that one worker has run at once.
    pub(super) most_at_once: usize,
}

/// Changes what a command does on one worker.
pub(super) type Symptom = fn(Measurement) -> Measurement;

pub(super) struct Farm {
    pub(super) world: World,
    pub(super) symptoms: BTreeMap<WorkerId, Symptom>,
    /// When each command ends, and how.
    running: BTreeMap<(WorkerId, Lease), (Duration, Measurement)>,
    /// What each action does on a healthy worker.
    actions: BTreeMap<Digest, Measurement>,
    /// The answers to probes, by when they are due.
    answers: BTreeMap<(Duration, Lease), (WorkerId, ProbeResult)>,
    builds: u32,
}

impl Farm {
    /// Starts this many workers, which are `WorkerId(1)` and so on.
    pub(super) fn new(workers: u32, slots: u32, capacity: Demand) -> Self {
        let mut world = World::new(Limits { finished: 8, ..Limits::default() });
        for _ in 0..workers {
            let offer = world.worker(slots);
            world.join_as(WorkerOffer {
                prefetch: slots / 2,
                is_isolated: true,
                capacity,
                ..offer
            });
        }
        Self {
            world,
            symptoms: BTreeMap::new(),
            running: BTreeMap::new(),
            actions: BTreeMap::new(),
            answers: BTreeMap::new(),
            builds: 0,
        }
    }

    /// Submits each job when those that it needs have ended, at most `at_once` at a time. No action
    /// is that of an earlier build.
    pub(super) fn build(&mut self, jobs: &[Job], at_once: usize) -> Report {
        self.builds += 1;
        let began = self.world.at;
        let mut report = Report::default();
        let mut unsent: Vec<_> = (0..jobs.len()).collect();
        let mut open = BTreeMap::new();
        let mut ended = BTreeSet::new();
        while ended.len() < jobs.len() {
            let is_ready = |index: &usize| jobs[*index].needs.iter().all(|it| ended.contains(it));
            while open.len() < at_once
                && let Some(place) = unsent.iter().position(is_ready)
            {
                let index = unsent.remove(place);
                let submission = self.submission(index, jobs);
                self.actions.insert(submission.key.action, jobs[index].run);
                open.insert(self.world.submit(submission).unwrap(), index);
            }
            while self.obey(|id| (open[&id], &jobs[open[&id]]), &mut report) {}
            self.start_probes(&mut report);
            self.pass_time();
            open.retain(|id, index| {
                let Some(end) = self.world.end(*id) else { return true };
                report.failed.extend((*end != End::Decided(PASSED)).then_some(*index));
                let discarded =
                    &self.world.accepted[id].state.as_ref().unwrap().discarded_executions;
                report
                    .discarded
                    .extend(discarded.iter().map(|it| (*index, it.execution.worker.to_string())));
                !ended.insert(*index)
            });
            report.took = self.world.at - began;
            assert!(report.took < MAX_BUILD_TIME, "the build hangs at {open:?}");
        }
        while self.obey(|id| unreachable!("{id} has ended"), &mut report) {}
        self.world.accepted.clear();
        report
    }

    /// Why the scheduler holds each worker back that it does.
    pub(super) fn troubles(&self) -> Vec<(String, String)> {
        let workers = self.world.core.snapshot(self.world.now()).workers;
        workers.into_iter().filter_map(|it| Some((it.offer.name, it.quarantine_reason?))).collect()
    }

    fn submission(&self, index: usize, jobs: &[Job]) -> Submission {
        let job = &jobs[index];
        let instance = InstanceName::default();
        let description = |index: usize| {
            jobs[index].description.clone().unwrap_or_else(|| Description {
                target: format!("//:{index}"),
                mnemonic: "Genrule".into(),
                ..Description::default()
            })
        };
        let kind = |index: &usize| ActionKind::of_action(&instance, &description(*index));
        let digest = Digest::of(Function::Sha256, format!("{} {index}", self.builds).as_bytes());
        Submission {
            invocation: self.builds.to_string().into(),
            description: description(index).into(),
            demand: job.demand,
            may_repeat: job.may_repeat,
            runs_once: !job.may_repeat,
            predecessors: job.needs.iter().filter_map(kind).collect(),
            ..Submission::of(ActionKey::new(instance.clone(), digest))
        }
    }

    /// Lets a worker stop, return or start one task. Returns false if none has anything to do.
    fn obey<'a>(
        &mut self,
        job_of: impl Fn(OperationId) -> (usize, &'a Job),
        report: &mut Report,
    ) -> bool {
        for (worker, lease) in self.world.leases() {
            let held = self.world.held_task(worker, lease);
            let (id, is_fetching) = (held.task.operation, held.progress == Progress::Fetching);
            if held.revoked || held.recalled && is_fetching {
                self.running.remove(&(worker, lease));
                self.world.return_task(worker, lease);
                return true;
            }
            if is_fetching && self.world.has_slot(worker, lease) {
                let (index, job) = job_of(id);
                let is_first = |_: &Symptom| report.starts.iter().all(|(other, _)| *other != index);
                let run =
                    job.first_run.filter(is_first).map_or(job.run, |symptom| symptom(job.run));
                let run = self.symptoms.get(&worker).map_or(run, |symptom| symptom(run));
                self.running.insert((worker, lease), (self.world.at + run.run_time, run));
                let at_once = self.running.keys().filter(|(other, _)| *other == worker).count();
                report.most_at_once = report.most_at_once.max(at_once);
                report.starts.push((index, worker));
                self.world.begin(worker, lease);
                return true;
            }
        }
        false
    }

    fn start_probes(&mut self, report: &mut Report) {
        for (worker, lease, task) in std::mem::take(&mut self.world.probes) {
            let Submission { key, timeout, .. } = task.submission;
            let run = self.actions[&key.action];
            let run = self.symptoms.get(&worker).map_or(run, |symptom| symptom(run));
            let result = match run {
                Measurement { run_time: run, .. } if run > timeout => ProbeResult::Late,
                Measurement { has_passed: true, run_time: run, .. } => ProbeResult::Passed(run),
                Measurement { .. } => ProbeResult::Failed,
            };
            self.answers
                .insert((self.world.at + run.run_time.min(timeout), lease), (worker, result));
            report.probes += 1;
        }
    }

    /// Lets time pass without a build.
    pub(super) fn idle(&mut self, span: Duration) {
        let end = self.world.at + span;
        while self.world.at < end {
            self.start_probes(&mut Report::default());
            self.pass_time();
        }
    }

    /// Waits until the next command ends, or the scheduler may have something to say.
    fn pass_time(&mut self) {
        let first = self.running.iter().min_by_key(|(_, (at, _))| *at).map(|(key, it)| (*key, *it));
        let left = |at: Duration| at.saturating_sub(self.world.at);
        let deadline = self.world.core.next_deadline().map(left).filter(|it| !it.is_zero());
        let spans = deadline.into_iter().chain(first.map(|(_, (at, _))| left(at)));
        let spans = spans.chain(self.answers.keys().next().map(|(at, _)| left(*at)));
        self.world.wait_alive(spans.fold(HEARTBEAT, Duration::min));
        if let Some(answer) = self.answers.first_entry().filter(|it| it.key().0 <= self.world.at) {
            let ((_, lease), (worker, result)) = answer.remove_entry();
            return self.world.on_report(worker, FromWorker::Probed(lease, result));
        }
        if let Some(((worker, lease), (_, run))) = first.filter(|(_, (at, _))| *at <= self.world.at)
        {
            self.running.remove(&(worker, lease));
            self.world.on_report(worker, FromWorker::Ran(lease, run));
            let result = if run.has_passed { PASSED } else { FAILED };
            self.world.done(worker, lease, Outcome::Decided(result));
        }
    }
}

/// The time of a build on workers with four slots each, over its lower bound, after the `earlier`
/// builds.
pub(super) fn over_lower_bound(jobs: &[Job], earlier: &[&[Job]], workers: u32) -> f64 {
    let mut farm = Farm::new(workers, 4, Demand::default());
    for jobs in earlier {
        farm.build(jobs, usize::MAX);
    }
    farm.build(jobs, usize::MAX).took.div_duration_f64(lower_bound(jobs, workers * 4))
}

/// No order on this many slots ends sooner.
fn lower_bound(jobs: &[Job], slots: u32) -> Duration {
    let mut ends: Vec<Duration> = Vec::new();
    for job in jobs {
        let start = job.needs.iter().map(|index| ends[*index]).max().unwrap_or_default();
        ends.push(start + job.run.run_time);
    }
    let work: Duration = jobs.iter().map(|job| job.run.run_time).sum();
    ends.into_iter().fold(work / slots, Duration::max)
}
