//! Runs a made-up build on a made-up cluster, and writes the rows and the profile that it would leave.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bbb_build_events::Profile;
use bbb_rows::{ActionRow, QueueCause};

use super::{MERGED_PHASE, REPOSITORY_CATEGORY};
use crate::rig::{ran, set, span};
use crate::timeline::ACTION_CATEGORY;
use crate::{Summary, Timeline};

/// Times are microseconds.
#[derive(Clone, Default)]
pub(super) struct Job {
    /// Earlier jobs.
    pub(super) needs: Vec<usize>,
    /// A local job takes no slot and leaves no row.
    pub(super) is_local: bool,
    /// How long other builds keep it from a slot.
    pub(super) wait: i64,
    pub(super) fetch: i64,
    pub(super) run: i64,
    pub(super) upload: i64,
}

#[derive(Clone, Default)]
pub(super) struct Plan {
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
pub(super) struct Times {
    pub(super) start: i64,
    slot: i64,
    pub(super) end: i64,
}

/// The client's time before and after each request.
const CLIENT: i64 = 10_000;

impl Plan {
    pub(super) fn prepared(&self) -> i64 {
        self.startup + self.repositories + self.analysis
    }

    pub(super) fn duration(&self) -> i64 {
        self.run().iter().map(|times| times.end).fold(self.prepared(), i64::max)
    }

    pub(super) fn run(&self) -> Vec<Times> {
        let free = |count: usize| BinaryHeap::from(vec![Reverse(0); count.min(self.jobs.len())]);
        let mut threads = free(self.threads);
        let mut slots = free(self.slots);
        let mut users = vec![Vec::new(); self.jobs.len()];
        let mut ready = BinaryHeap::new();
        for (index, job) in self.jobs.iter().enumerate() {
            job.needs.iter().for_each(|need| users[*need].push(index));
            ready.extend(job.needs.is_empty().then_some(Reverse((self.prepared(), index))));
        }
        let mut lacking: Vec<_> = self.jobs.iter().map(|job| job.needs.len()).collect();
        let mut all = vec![Times::default(); self.jobs.len()];
        while let Some(Reverse((since, index))) = ready.pop() {
            let job = &self.jobs[index];
            let start = since.max(threads.pop().unwrap().0);
            let mut slot = start + CLIENT + job.wait;
            if !job.is_local {
                slot = slot.max(slots.pop().unwrap().0);
                slots.push(Reverse(slot + job.fetch + job.run));
            }
            let end = slot + job.fetch + job.run + job.upload + CLIENT;
            threads.push(Reverse(end));
            all[index] = Times { start, slot, end };
            for &user in &users[index] {
                lacking[user] -= 1;
                if lacking[user] == 0 {
                    let needs = self.jobs[user].needs.iter();
                    ready.push(Reverse((needs.map(|need| all[*need].end).max().unwrap(), user)));
                }
            }
        }
        all
    }

    /// What the pages make of the build. The client's clock is `skew` behind the cluster's.
    pub(super) fn timeline(&self, has_profile: bool, skew: i64) -> Timeline {
        let all = self.run();
        let remote = self.jobs.iter().zip(&all).enumerate().filter(|(_, (job, _))| !job.is_local);
        let actions = set(remote.map(|(index, (job, times))| {
            let queue = times.slot - times.start - CLIENT;
            let is_own = job.wait < queue / 2;
            ActionRow {
                queue_us: queue as u64,
                queue_cause: if is_own { QueueCause::OwnActions } else { QueueCause::OtherActions },
                fetch_us: job.fetch as u64,
                exec_us: job.run as u64,
                upload_us: job.upload as u64,
                ..ran(&format!("j{index}"), skew + times.start + CLIENT, skew + times.end - CLIENT)
            }
        }));
        let build = Summary { duration_ms: self.duration() as u64 / 1000, ..Summary::default() };
        let profile = if has_profile { self.profile(&all) } else { Profile::default() };
        Timeline::new(&build, &actions, &profile, self.analysis as u64 / 1000).unwrap()
    }

    fn profile(&self, all: &[Times]) -> Profile {
        let of_job = |index: usize| {
            span(ACTION_CATEGORY, &format!("Making //:j{index}"), all[index].start, all[index].end)
        };
        // Bazel's critical path is the longest sum of steps. It leaves out their waits for a thread.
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
