//! For the tests of `time_spent`: simulates a build on a cluster with a fixed number of slots, and
//! produces the action rows and the Bazel profile that such a build would leave. All times are
//! microseconds.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bbb_build_events::Profile;
use bbb_rows::{ActionRow, QueueCause};

use super::{ACTION_CATEGORY, MERGED_PHASE, REPOSITORY_CATEGORY};
use crate::fixtures::{action_set, ran, span};

use crate::{BuildSummary, Timeline};

/// One action.
#[derive(Clone, Default)]
pub(super) struct Job {
    /// The indices of the earlier jobs that it depends on.
    pub(super) needs: Vec<usize>,
    /// A local job takes no slot and leaves no row.
    pub(super) is_local: bool,
    /// How long other builds keep it from a slot.
    pub(super) wait: i64,
    pub(super) fetch: i64,
    pub(super) run: i64,
    pub(super) upload: i64,
}

/// The lengths of Bazel's phases, the actions that follow them, and the limits on parallelism.
#[derive(Clone, Default)]
pub(super) struct SimulatedBuild {
    pub(super) startup: i64,
    pub(super) repositories: i64,
    pub(super) analysis: i64,
    pub(super) jobs: Vec<Job>,
    /// Bazel's `--jobs`.
    pub(super) threads: usize,
    pub(super) slots: usize,
}

/// When Bazel began a job, when it got a slot, and when Bazel had its result.
#[derive(Clone, Copy, Default)]
pub(super) struct JobTimes {
    pub(super) start: i64,
    slot: i64,
    pub(super) end: i64,
}

/// The client's time before and after each request.
const CLIENT_OVERHEAD_US: i64 = 10_000;

impl SimulatedBuild {
    pub(super) fn preparation_end(&self) -> i64 {
        self.startup + self.repositories + self.analysis
    }

    pub(super) fn duration(&self) -> i64 {
        self.run().iter().map(|times| times.end).fold(self.preparation_end(), i64::max)
    }

    /// Schedules each job as soon as its dependencies, a thread and a slot allow.
    pub(super) fn run(&self) -> Vec<JobTimes> {
        let free = |count: usize| BinaryHeap::from(vec![Reverse(0); count.min(self.jobs.len())]);
        let mut threads = free(self.threads);
        let mut slots = free(self.slots);
        let mut dependents = vec![Vec::new(); self.jobs.len()];
        let mut ready = BinaryHeap::new();
        for (index, job) in self.jobs.iter().enumerate() {
            job.needs.iter().for_each(|need| dependents[*need].push(index));
            ready.extend(job.needs.is_empty().then_some(Reverse((self.preparation_end(), index))));
        }
        let mut unfinished_needs: Vec<_> = self.jobs.iter().map(|job| job.needs.len()).collect();
        let mut all = vec![JobTimes::default(); self.jobs.len()];
        while let Some(Reverse((since, index))) = ready.pop() {
            let job = &self.jobs[index];
            let start = since.max(threads.pop().unwrap().0);
            let mut slot = start + CLIENT_OVERHEAD_US + job.wait;
            if !job.is_local {
                slot = slot.max(slots.pop().unwrap().0);
                slots.push(Reverse(slot + job.fetch + job.run));
            }
            let end = slot + job.fetch + job.run + job.upload + CLIENT_OVERHEAD_US;
            threads.push(Reverse(end));
            all[index] = JobTimes { start, slot, end };
            for &dependent in &dependents[index] {
                unfinished_needs[dependent] -= 1;
                if unfinished_needs[dependent] == 0 {
                    let needs = self.jobs[dependent].needs.iter();
                    ready.push(Reverse((
                        needs.map(|need| all[*need].end).max().unwrap(),
                        dependent,
                    )));
                }
            }
        }
        all
    }

    /// What the pages make of the build. The client's clock is `skew` behind the cluster's.
    pub(super) fn timeline(&self, has_profile: bool, skew: i64) -> Timeline {
        let all = self.run();
        let remote = self.jobs.iter().zip(&all).enumerate().filter(|(_, (job, _))| !job.is_local);
        let actions = action_set(remote.map(|(index, (job, times))| {
            let queue = times.slot - times.start - CLIENT_OVERHEAD_US;
            let is_own = job.wait < queue / 2;
            ActionRow {
                queue_us: queue as u64,
                queue_cause: if is_own { QueueCause::OwnActions } else { QueueCause::OtherActions },
                fetch_us: job.fetch as u64,
                exec_us: job.run as u64,
                upload_us: job.upload as u64,
                ..ran(
                    &format!("j{index}"),
                    skew + times.start + CLIENT_OVERHEAD_US,
                    skew + times.end - CLIENT_OVERHEAD_US,
                )
            }
        }));
        let build =
            BuildSummary { duration_ms: self.duration() as u64 / 1000, ..BuildSummary::default() };
        let profile = if has_profile { self.profile(&all) } else { Profile::default() };
        Timeline::new(&build, &actions, &profile, self.analysis as u64 / 1000).unwrap()
    }

    fn profile(&self, all: &[JobTimes]) -> Profile {
        let of_job = |index: usize| {
            span(ACTION_CATEGORY, &format!("Making //:j{index}"), all[index].start, all[index].end)
        };
        // Bazel's critical path is the longest sum of steps. It leaves out their waits for a
        // thread.
        let mut sums: Vec<i64> = Vec::new();
        for (job, times) in self.jobs.iter().zip(all) {
            let before = job.needs.iter().map(|need| sums[*need]).max().unwrap_or(0);
            sums.push(before + times.end - times.start);
        }
        let previous =
            |index: &usize| self.jobs[*index].needs.iter().copied().max_by_key(|it| sums[*it]);
        let last = (0..all.len()).max_by_key(|index| sums[*index]);
        let mut critical_path: Vec<_> = std::iter::successors(last, previous).map(of_job).collect();
        critical_path.reverse();
        let loaded = self.startup + self.repositories;
        let fetch = span(REPOSITORY_CATEGORY, "@@tools", self.startup, loaded);
        Profile {
            start_ms: Some(0),
            phases: vec![
                span("", "Launch Blaze", 0, self.startup),
                span("", "Evaluate target patterns", self.startup, loaded),
                span("", MERGED_PHASE, loaded, self.duration()),
            ],
            spans: (0..all.len()).map(of_job).chain([fetch]).collect(),
            critical_path,
            ..Profile::default()
        }
    }
}
