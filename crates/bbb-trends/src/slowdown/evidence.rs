//! What the builds around a change have in common. Pairs are `[before, after]`.

use bbb_index::rollup::{Histogram, Merge, Usage};
use rusqlite::{Connection, Result};

use super::detect::Window;
use super::statistics::{Baseline, Moments, log_time, separation};
use crate::builds::{self, Build, Purpose, Selection, Waits};
use crate::top::Groups;

/// Bounds the memory for the builds that have each flag: 4 bytes for each of these.
const MAX_FLAG_USES: usize = 4_000_000;

/// The builds that share a property, as indices into the samples.
pub(super) type Members = Vec<u32>;

struct Sample {
    side: usize,
    kind: u64,
    time: f64,
}

#[derive(Default)]
pub(super) struct Evidence {
    samples: Vec<Sample>,
    overall: [Moments; 2],
    flag_uses: usize,
    /// Times adjusted for the kind of build.
    pub(super) adjusted: [Moments; 2],
    pub(super) wall_us: [Histogram; 2],
    pub(super) waits: [Waits; 2],
    pub(super) usage: [Usage; 2],
    /// The run time of each build's longest action, by its target.
    pub(super) longest_us: Groups<[u64; 2]>,
    /// By command and pattern.
    pub(super) workloads: Groups<[Moments; 2]>,
    pub(super) flags: Groups<Members>,
    pub(super) versions: Groups<Members>,
    /// By repository and branch, then by commit.
    pub(super) commits: Groups<Groups<Members>>,
}

impl Evidence {
    pub(super) fn gather(db: &Connection, selection: &Selection, window: &Window) -> Result<Self> {
        let mut evidence = Self::default();
        builds::scan(db, window[0].start..window[1].end, Purpose::Causes, |build| {
            if selection.admits(build) {
                evidence.add(usize::from(window[1].contains(&build.day)), build);
            }
        })?;
        if evidence.flag_uses > MAX_FLAG_USES {
            // Incomplete lists would make every flag look removed.
            evidence.flags = Groups::default();
        }
        let baseline = Baseline::of(evidence.samples.iter().map(|it| (it.kind, it.time)));
        for sample in &mut evidence.samples {
            sample.time = baseline.adjust(sample.kind, sample.time);
            evidence.adjusted[sample.side].add(sample.time);
        }
        Ok(evidence)
    }

    /// Whether builds became slower after adjusting their times for the kind of build.
    pub(super) fn slower_like_for_like(&self) -> bool {
        separation(self.adjusted).is_some()
    }

    pub(super) fn slower_overall(&self) -> bool {
        separation(self.overall).is_some()
    }

    /// The adjusted times of some builds.
    pub(super) fn times_of(&self, members: &Members) -> [Moments; 2] {
        let mut times = [Moments::default(); 2];
        for sample in members.iter().map(|&index| &self.samples[index as usize]) {
            times[sample.side].add(sample.time);
        }
        times
    }

    pub(super) fn per_build(&self, sums: [u64; 2]) -> [u64; 2] {
        [0, 1].map(|side| sums[side] / (self.overall[side].count as u64).max(1))
    }

    fn add(&mut self, side: usize, build: &Build<'_>) {
        let index = self.samples.len() as u32;
        let join = |members: &mut Members| {
            if members.last() != Some(&index) {
                members.push(index);
            }
        };
        let time = log_time(build.wall_us);
        self.samples.push(Sample { side, kind: build.kind(), time });
        self.overall[side].add(time);
        self.wall_us[side].add(build.wall_us);
        self.waits[side].add(build.waits());
        self.usage[side].merge(&build.cluster.usage);
        let (longest_us, target) = &build.cluster.longest.0;
        self.longest_us.update(target, |sums| sums[side].merge(longest_us));
        self.workloads
            .update([build.command, build.pattern].join(" ").trim(), |it| it[side].add(time));
        self.versions.update(build.tool_version, join);
        self.commits
            .update(&[build.repo, build.branch].join("\n"), |it| it.update(build.commit, join));
        if self.flag_uses <= MAX_FLAG_USES {
            for flag in build.flags.lines().filter(|flag| !only_labels_the_build(flag)) {
                self.flag_uses += 1;
                self.flags.update(flag, join);
            }
        }
    }
}

fn only_labels_the_build(flag: &str) -> bool {
    ["--build_metadata", "--invocation_id", "--build_request_id", "--bes_keywords"]
        .iter()
        .any(|name| flag.starts_with(name))
}
