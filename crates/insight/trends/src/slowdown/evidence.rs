//! Reads the builds before and after a slowdown, and groups them by flag, version, branch, user and
//! commit. The other modules of `slowdown` look for causes in these groups.
//!
//! Pairs are `[before, after]`. [`Moments`] hold logarithms of build durations.

use std::collections::{BTreeSet, HashMap};

use bbb_row_index::rollup::{Histogram, Merge, Usage};
use bbb_rows::fingerprint;
use rusqlite::{Connection, Result};

use super::detect::ComparedDays;
use super::statistics::{KindOffsets, Moments, log_time};
use super::{AFTER, BEFORE};
use crate::builds::{self, BuildSelection, ScanPurpose, ScannedBuild, WallTimeSplit};
use crate::ranking::BoundedGroups;

/// The most pairs of a flag and a build that uses it. Each takes 4 bytes.
const MAX_FLAG_USES: usize = 4_000_000;

/// The builds that share a property, as indices into the samples.
pub(super) type BuildIndices = Vec<u32>;

/// One build: its side (0 before, 1 after), its kind, and the logarithm of its duration.
struct BuildSample {
    side: usize,
    kind: u64,
    time: f64,
}

/// The selected builds on both sides of a slowdown.
#[derive(Default)]
pub(super) struct ComparedBuilds {
    samples: Vec<BuildSample>,
    by_kind: [HashMap<u64, Moments>; 2],
    flag_uses: usize,
    pub(super) overall: [Moments; 2],
    /// The times of `overall`, less the usual offset of each kind of build (such as its command and
    /// pattern), so that different kinds can be compared.
    pub(super) adjusted: [Moments; 2],
    pub(super) wall_us: [Histogram; 2],
    pub(super) waits: [WallTimeSplit; 2],
    pub(super) usage: [Usage; 2],
    /// The logarithm of each build's miss rate.
    pub(super) miss_rates: [Moments; 2],
    /// The run time of each build's longest action, by its target.
    pub(super) longest_us: BoundedGroups<[u64; 2]>,
    /// By command and pattern.
    pub(super) workloads: BoundedGroups<[Moments; 2]>,
    pub(super) flags: BoundedGroups<BuildIndices>,
    pub(super) versions: BoundedGroups<BuildIndices>,
    pub(super) branches: BoundedGroups<BuildIndices>,
    pub(super) users: BoundedGroups<BuildIndices>,
    /// By repository, branch and commit.
    pub(super) commits: BoundedGroups<BoundedGroups<BoundedGroups<BuildIndices>>>,
}

impl ComparedBuilds {
    pub(super) fn gather(
        db: &Connection,
        selection: &BuildSelection,
        window: &ComparedDays,
    ) -> Result<Self> {
        let mut evidence = Self::default();
        for (side, days) in window.iter().enumerate() {
            builds::scan(db, days.clone(), ScanPurpose::Causes, |build| {
                if selection.includes(build) {
                    evidence.add(side, build);
                }
            })?;
        }
        if evidence.flag_uses > MAX_FLAG_USES {
            // Incomplete lists would make every flag look removed.
            evidence.flags = BoundedGroups::default();
        }
        let baseline = KindOffsets::of(
            std::mem::take(&mut evidence.by_kind).into_iter().map(HashMap::into_iter),
        );
        for sample in &mut evidence.samples {
            sample.time -= baseline.offset(sample.kind);
            evidence.adjusted[sample.side].add(sample.time);
        }
        Ok(evidence)
    }

    /// Leaves out the flags with a fingerprint if those have several keys, because a new key would
    /// look like a new value.
    pub(super) fn comparable_flags(&self) -> impl Iterator<Item = (&str, &BuildIndices)> {
        let keys_of = |flag| fingerprint::split(flag).1;
        let keys = BTreeSet::from_iter(self.flags.iter().flat_map(|(flag, _)| keys_of(flag)));
        self.flags.iter().filter(move |(flag, _)| keys.len() < 2 || keys_of(flag).is_empty())
    }

    /// The adjusted times of some builds.
    pub(super) fn times_of(&self, members: &BuildIndices) -> [Moments; 2] {
        let mut times = [Moments::default(); 2];
        for sample in members.iter().map(|&index| &self.samples[index as usize]) {
            times[sample.side].add(sample.time);
        }
        times
    }

    /// Divides each side's sum by its number of builds.
    pub(super) fn per_build(&self, sums: [u64; 2]) -> [u64; 2] {
        [BEFORE, AFTER].map(|side| sums[side] / (self.overall[side].count as u64).max(1))
    }

    fn add(&mut self, side: usize, build: &ScannedBuild<'_>) {
        let index = self.samples.len() as u32;
        let join = |members: &mut BuildIndices| {
            if members.last() != Some(&index) {
                members.push(index);
            }
        };
        let time = log_time(build.wall_us);
        let kind = build.kind();
        self.samples.push(BuildSample { side, kind, time });
        self.by_kind[side].entry(kind).or_default().add(time);
        self.overall[side].add(time);
        self.wall_us[side].add(build.wall_us);
        self.waits[side].add(build.waits());
        let usage = &build.cluster.usage;
        self.usage[side].merge(usage);
        // The added ones keep the logarithm finite for a build without misses.
        self.miss_rates[side]
            .add(((usage.misses() + 1) as f64 / (usage.actions() + 1) as f64).ln());
        let (longest_us, target) = &build.cluster.longest.0;
        self.longest_us.update(target, |sums| sums[side].merge(longest_us));
        self.workloads
            .update([build.command, build.pattern].join(" ").trim(), |it| it[side].add(time));
        self.versions.update(build.tool_version, join);
        self.branches.update(build.branch, join);
        self.users.update(build.user, join);
        self.commits.update(build.repo, |repo| {
            repo.update(build.branch, |it| it.update(build.commit, join));
        });
        if self.flag_uses <= MAX_FLAG_USES {
            for flag in build.flags.lines().filter(|flag| !is_cosmetic(flag)) {
                self.flag_uses += 1;
                self.flags.update(flag, join);
            }
        }
    }
}

/// Whether a flag only labels the build or changes the console.
fn is_cosmetic(flag: &str) -> bool {
    const PREFIXES: [&str; 12] = [
        "--announce_rc",
        "--bes_keywords",
        "--bes_results_url",
        "--build_metadata",
        "--build_request_id",
        "--color",
        "--curses",
        "--invocation_id",
        "--isatty",
        "--show_",
        "--terminal_columns",
        "--ui_",
    ];
    PREFIXES.iter().any(|prefix| flag.starts_with(prefix))
}
