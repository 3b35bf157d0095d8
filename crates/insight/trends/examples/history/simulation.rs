//! A seeded simulation of builds on a cluster, which yields the rows that nodes would record.
//!
//! A few targets and users account for most builds, durations have long tails, and load follows
//! working hours. Queue times and build times are not drawn: they result from actions sharing
//! slots.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bbb_rows::{
    ActionRow, AnyRow, BuildStatus, ConflictRow, EntryKind, EvictionReason, EvictionRow,
    InvocationRow, MissReason, Outcome, Peer, PoolRow, TestRow, TestStatus, Tier, Timestamp,
    TransferRow,
};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

const HOUR_US: u64 = 3_600_000_000;
const WORKERS: u64 = 8;
/// The percentage of a day's builds in each hour.
const DAILY_LOAD: [u8; 24] =
    [1, 1, 1, 1, 1, 1, 2, 3, 5, 8, 9, 9, 6, 7, 9, 9, 8, 6, 4, 3, 2, 2, 1, 1];
/// Mnemonic, end of the label, and typical seconds.
const KINDS: [(&str, &str, f64); 8] = [
    ("CppCompile", "lib", 4.0),
    ("Javac", "java", 3.0),
    ("GoCompilePkg", "go", 1.5),
    ("TestRunner", "test", 8.0),
    ("CppCompile", "core", 5.0),
    ("GenProto", "proto", 0.4),
    ("CppLink", "bin", 3.0),
    ("Genrule", "gen", 1.0),
];
const PACKAGES: [&str; 7] = [
    "base/strings",
    "server/auth",
    "storage/index",
    "client/sync",
    "net/http",
    "billing/ledger",
    "search/ranking",
];
const USUAL_FLAGS: &str = "--config=remote\n--remote_executor=grpc://build.example:1234\n\
    --bes_backend=grpc://build.example:1234\n--bes_results_url=http://build.example:1234/i/\n\
    --remote_timeout=600\n--incompatible_strict_action_env\n--keep_going\n--test_output=errors\n\
    --remote_download_toplevel\n--compilation_mode=fastbuild";

/// What can change in the course of a history. Unless stated otherwise, numbers are factors on
/// times.
#[derive(Clone)]
pub(crate) struct Conditions {
    pub(crate) analysis: f64,
    pub(crate) fetch: f64,
    pub(crate) run: f64,
    pub(crate) upload: f64,
    pub(crate) download: f64,
    /// Applies to the actions of the larger repository, as a commit does.
    pub(crate) product_run: f64,
    /// Applies to the analysis of `dev1`.
    pub(crate) first_user: f64,
    /// Applies to `worker-1`.
    pub(crate) first_worker: f64,
    /// Applies to the most popular target.
    pub(crate) first_target: f64,
    pub(crate) slots: u64,
    pub(crate) builds_per_day: u64,
    /// The share of builds that test everything.
    pub(crate) full_builds: f64,
    /// A reason, and the share of hits that become misses for it.
    pub(crate) more_misses: (MissReason, f64),
    pub(crate) flags: String,
    /// A flag that every second build has, and its factor on run times.
    pub(crate) trial_flag: Option<(&'static str, f64)>,
    pub(crate) version: &'static str,
}

pub(crate) struct Simulation {
    pub(crate) conditions: Conditions,
    random: SmallRng,
    actions_per_build: u64,
    /// The actions that a build runs at once.
    jobs: u64,
    targets: Vec<Target>,
    /// When each slot becomes free, and its number.
    slots: BinaryHeap<Reverse<(u64, u64)>>,
    rows: Vec<AnyRow>,
}

struct Target {
    label: String,
    run_us: f64,
    output_bytes: u64,
    /// Names the latest inputs.
    revision: u64,
}

struct Build {
    row: InvocationRow,
    actions_left: u64,
    miss_rate: f64,
    /// The factor on the run times of its actions.
    run: f64,
    output_bytes: u64,
}

/// The head of the main branch during an hour since 1970.
pub(crate) fn commit_at(hour: i64) -> String {
    hash(hour.unsigned_abs() / 12)[..40].to_owned()
}

impl Simulation {
    pub(crate) fn new(seed: u64, builds_per_day: u64, actions_per_build: u64) -> Self {
        let actions = builds_per_day * actions_per_build;
        let jobs = (actions_per_build / 40).max(4);
        let mut random = SmallRng::seed_from_u64(seed);
        let target = |number: usize| {
            let (_, suffix, seconds) = KINDS[number % KINDS.len()];
            Target {
                label: format!("//{}:part{number}_{suffix}", PACKAGES[number % PACKAGES.len()]),
                run_us: seconds * 1e6 * spread(&mut random, 0.6),
                output_bytes: (2e5 * spread(&mut random, 1.5)) as u64,
                revision: random.random(),
            }
        };
        let targets = (0..(actions / 50).max(200) as usize).map(target).collect();
        let conditions = Conditions {
            analysis: 1.0,
            fetch: 1.0,
            run: 1.0,
            upload: 1.0,
            download: 1.0,
            product_run: 1.0,
            first_user: 1.0,
            first_worker: 1.0,
            first_target: 1.0,
            slots: (jobs + actions / 25_000).next_multiple_of(WORKERS),
            builds_per_day,
            full_builds: 0.2,
            more_misses: (MissReason::Unknown, 0.0),
            flags: USUAL_FLAGS.to_owned(),
            trial_flag: None,
            version: "7.4.1",
        };
        Self {
            conditions,
            random,
            actions_per_build,
            jobs,
            targets,
            slots: BinaryHeap::new(),
            rows: Vec::new(),
        }
    }

    /// The rows of the builds that start in an hour since 1970.
    pub(crate) fn hour(&mut self, hour: i64) -> Vec<AnyRow> {
        // Day 0 is a Thursday. The factors of five working days and two others have the mean 1.
        let weekday = if (hour / 24 + 3) % 7 < 5 { 1.28 } else { 0.3 };
        let share = weekday * f64::from(DAILY_LOAD[hour as usize % 24]) / 100.0;
        let count =
            (self.conditions.builds_per_day as f64 * share + self.random.random::<f64>()) as u64;
        self.slots = (0..self.conditions.slots)
            .map(|slot| Reverse((self.random.random_range(0..1000), slot)))
            .collect();
        let mut builds: Vec<_> = (0..count).map(|_| self.start_build(hour)).collect();
        let mut idle_jobs = BinaryHeap::new();
        for (index, build) in builds.iter().enumerate() {
            idle_jobs.extend((0..self.jobs).map(|_| Reverse((build.row.ts, index))));
        }
        while let Some(Reverse((now, index))) = idle_jobs.pop() {
            let build = &mut builds[index];
            build.row.ts = now;
            if build.actions_left > 0 {
                build.actions_left -= 1;
                idle_jobs.push(Reverse((self.action(build), index)));
            }
        }
        builds.into_iter().for_each(|build| self.finish_build(build));
        self.sample_cluster(Timestamp((hour + 1) * HOUR_US as i64 - 1));
        std::mem::take(&mut self.rows)
    }

    fn start_build(&mut self, hour: i64) -> Build {
        let Self { random, conditions, .. } = self;
        let full = random.random_bool(conditions.full_builds);
        let person = (!full && random.random_bool(0.5)).then(|| 1 + skewed(random, 40));
        let trial = conditions.trial_flag.filter(|_| random.random());
        let started = Timestamp(hour * HOUR_US as i64 + random.random_range(0..HOUR_US as i64));
        let machine = if person == Some(1) { conditions.first_user } else { 1.0 };
        let in_product = random.random_bool(0.8);
        let analysis_us = (3e6 * machine * conditions.analysis * spread(random, 0.3)) as u64;
        let id = hash(random.random());
        let size = if full { 2.6 } else { 0.6 };
        let actions = (self.actions_per_build as f64 * size * spread(random, 0.2)).ceil() as u64;
        let row = InvocationRow {
            ts: later(started, analysis_us),
            invocation: [&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..32]].join("-"),
            user_name: person.map_or("ci".into(), |number| format!("dev{number}")),
            role: if person.is_none() { "CI" } else { "" }.into(),
            repo: format!("git.example/{}", if in_product { "product" } else { "tools" }),
            branch: person.map_or("main".into(), |number| {
                format!("change-{}", hour / 72 % 100 * 40 + number as i64)
            }),
            commit_sha: person.map_or_else(|| commit_at(hour), |_| id[24..].to_owned()),
            tool: "bazel".into(),
            tool_version: conditions.version.into(),
            command: if full || random.random() { "test" } else { "build" }.into(),
            pattern: if full { "//..." } else { "//server/..." }.into(),
            flags: format!("{}\n{}", conditions.flags, trial.map_or("", |trial| trial.0)),
            status: BuildStatus::Passed,
            started,
            analysis_us,
            actions,
            ..InvocationRow::default()
        };
        // Small builds have no large cached part.
        let usual_misses = 0.15 + 8.0 / self.actions_per_build as f64;
        let miss_rate = (usual_misses * spread(random, 0.3)).min(1.0);
        let sources = if in_product { conditions.product_run } else { 1.0 };
        let run = conditions.run * sources * trial.map_or(1.0, |trial| trial.1);
        Build { row, actions_left: actions, miss_rate, run, output_bytes: 0 }
    }

    /// Looks up an action, runs it on a miss, and returns when it is done.
    fn action(&mut self, build: &mut Build) -> Timestamp {
        let number = skewed(&mut self.random, self.targets.len());
        let reason = self.miss_reason(build, number);
        let total_us = self.random.random_range(300..3000);
        let target = &mut self.targets[number];
        let previous = target.revision;
        if reason.is_some() {
            target.revision = self.random.random();
        }
        build.output_bytes += target.output_bytes;
        let lookup = ActionRow {
            ts: later(build.row.ts, total_us),
            node: format!("worker-{}", 1 + build.row.analysis_us % WORKERS),
            invocation: build.row.invocation.clone(),
            build_id: build.row.invocation.clone(),
            tool: build.row.tool.clone(),
            tool_version: build.row.tool_version.clone(),
            target: target.label.clone(),
            mnemonic: KINDS[number % KINDS.len()].0.into(),
            config: "k8-fastbuild".into(),
            digest_function: "sha256".into(),
            action: digest(target.revision),
            outcome: Outcome::Miss,
            total_us,
            ..ActionRow::default()
        };
        self.rows.extend(reason.map(|_| lookup.clone().into()));
        let mut row = ActionRow {
            output: ["bazel-out/k8-fastbuild/bin", &target.label[1..].replace(':', "/"), ".out"]
                .concat(),
            shape: target.run_us.to_bits() & (u64::MAX >> 11),
            outputs_hash: target.revision >> 11,
            outcome: Outcome::Hit,
            exit_code: Some(0),
            saved_us: target.run_us as u64 + target.revision % 100_000,
            timeout_us: if target.run_us < 6e6 { 60_000_000 } else { 300_000_000 },
            output_files: 2,
            output_bytes: target.output_bytes + target.revision % 1000,
            ..lookup
        };
        if let Some(miss_reason) = reason {
            let factor = if number == 0 { self.conditions.first_target } else { 1.0 };
            let run_us = target.run_us * build.run * factor;
            row =
                self.execute(ActionRow { miss_reason, previous: digest(previous), ..row }, run_us);
        }
        if row.mnemonic == "TestRunner" {
            row = self.test(build, row, number);
        } else if reason.is_some() && number % 1000 == 7 && self.random.random_bool(0.1) {
            self.rows.push(conflict(&row).into());
        }
        let end = row.ts;
        self.rows.push(row.into());
        end
    }

    fn miss_reason(&mut self, build: &Build, target: usize) -> Option<MissReason> {
        if !self.random.random_bool(build.miss_rate) {
            let (reason, share) = self.conditions.more_misses;
            return self.random.random_bool(share).then_some(reason);
        }
        Some(match (target % 50, self.random.random_range(0..100)) {
            (4, 0..70) => MissReason::Env,
            (6, _) => MissReason::NotCacheable,
            (_, 0..4) => MissReason::Evicted,
            (_, 4..12) => MissReason::Command,
            (_, 12..18) => MissReason::New,
            _ => MissReason::Input,
        })
    }

    fn execute(&mut self, row: ActionRow, run_us: f64) -> ActionRow {
        let Self { random, conditions, slots, .. } = self;
        let Reverse((free_at, slot)) = slots.pop().unwrap_or_default();
        let speed = if slot % WORKERS == 0 { conditions.first_worker } else { 1.0 };
        let [dispatch_us, fetch_us, exec_us, upload_us] =
            [2e3, 3e5 * conditions.fetch, run_us * speed, 1.5e5 * conditions.upload]
                .map(|typical| (typical * spread(random, 0.25)) as u64);
        let arrival = row.ts.0.unsigned_abs();
        let queue_us = free_at.saturating_sub(arrival) + dispatch_us;
        slots.push(Reverse((arrival + queue_us + exec_us, slot)));
        let total_us = queue_us + fetch_us + exec_us + upload_us;
        ActionRow {
            ts: later(row.ts, total_us),
            outcome: Outcome::Executed,
            worker: format!("worker-{}", 1 + slot % WORKERS),
            attempts: 1,
            queue_us,
            fetch_us,
            exec_us,
            upload_us,
            total_us,
            saved_us: 0,
            cpu_us: exec_us * 9 / 10,
            max_rss_bytes: exec_us / 100 * 4096,
            input_files: row.shape % 3000,
            input_bytes: row.output_bytes * 170,
            ..row
        }
    }

    /// Reports the result. Some tests are broken on some days. Others are flaky and pass the second
    /// time: as a retry, or on CI as a second run, which leaves the build failed.
    fn test(&mut self, build: &mut Build, mut row: ActionRow, number: usize) -> ActionRow {
        let ran = row.outcome == Outcome::Executed;
        let day = row.ts.0.unsigned_abs() / (24 * HOUR_US);
        let broken = ran && number > 20 && (row.shape + day).is_multiple_of(150);
        let mut attempt = 1;
        if ran && !broken && number % 7 == 4 && self.random.random_bool(0.05) {
            let failed = ActionRow { exit_code: Some(1), ..row.clone() };
            self.rows.extend([test_result(&build.row, &failed, attempt).into(), failed.into()]);
            let run_us = self.targets[number].run_us;
            row = self.execute(ActionRow { miss_reason: MissReason::FailedBefore, ..row }, run_us);
            attempt += 1;
            if build.row.role == "CI" && build.row.analysis_us.is_multiple_of(2) {
                build.row.status = BuildStatus::Failed;
                build.row.tests_failed += 1;
                self.rows.push(
                    TestRow { run: 2, attempt: 1, ..test_result(&build.row, &row, attempt) }.into(),
                );
                return row;
            }
        } else if broken {
            row.exit_code = Some(1);
            build.row.status = BuildStatus::Failed;
            build.row.tests_failed += 1;
        }
        self.rows.push(test_result(&build.row, &row, attempt).into());
        row
    }

    fn finish_build(&mut self, Build { row, output_bytes, .. }: Build) {
        let ts =
            later(row.ts, (1e6 * self.conditions.download * spread(&mut self.random, 0.3)) as u64);
        let download = TransferRow {
            ts,
            invocation: row.invocation.clone(),
            peer: Peer::Client,
            op: "read".into(),
            requests: row.actions,
            bytes: output_bytes / 10,
            ..TransferRow::default()
        };
        let build = InvocationRow { ts, wall_us: ts.micros_since(row.started), ..row };
        self.rows.extend([download.into(), build.into()]);
    }

    fn sample_cluster(&mut self, ts: Timestamp) {
        let activity = self.rows.len() as u64;
        let slots = self.conditions.slots;
        self.rows.push(
            PoolRow { ts, period_us: HOUR_US, workers: WORKERS, slots, ..PoolRow::default() }
                .into(),
        );
        for (op, requests) in [("get", activity / 2), ("put", activity / 3)] {
            self.rows.push(
                TransferRow {
                    ts,
                    peer: Peer::Bucket,
                    op: op.into(),
                    requests,
                    ..TransferRow::default()
                }
                .into(),
            );
        }
        let evicted = EvictionRow {
            ts,
            kind: EntryKind::Blob,
            tier: Tier::Disk,
            reason: EvictionReason::Space,
            entries: activity / 5,
            bytes: activity * 50_000,
            ..EvictionRow::default()
        };
        let bytes = (2e7 * spread(&mut self.random, 1.0)) as u64;
        let unread = EvictionRow {
            digest: hash(bytes),
            entries: 1,
            bytes,
            never_read: true,
            ..evicted.clone()
        };
        self.rows.extend([evicted.into(), unread.into()]);
    }
}

fn test_result(build: &InvocationRow, action: &ActionRow, attempt: u64) -> TestRow {
    TestRow {
        ts: action.ts,
        invocation: build.invocation.clone(),
        target: action.target.clone(),
        config: action.config.clone(),
        run: 1,
        shard: 1,
        attempt,
        status: if action.failed() { TestStatus::Failed } else { TestStatus::Passed },
        started: action.started(),
        duration_us: action.exec_us + action.saved_us,
        timeout_us: action.timeout_us,
        cached: action.outcome == Outcome::Hit,
        repo: build.repo.clone(),
        branch: build.branch.clone(),
        commit_sha: build.commit_sha.clone(),
        digest_function: action.digest_function.clone(),
        log: digest(action.outputs_hash + attempt),
        xml: digest(!action.outputs_hash - attempt),
        ..TestRow::default()
    }
}

fn conflict(action: &ActionRow) -> ConflictRow {
    ConflictRow {
        ts: action.ts,
        invocation: action.invocation.clone(),
        target: action.target.clone(),
        mnemonic: action.mnemonic.clone(),
        digest_function: action.digest_function.clone(),
        action: action.action.clone(),
        differing: 1,
        paths: action.output.clone(),
        first_digests: digest(action.shape),
        second_digests: digest(action.outputs_hash),
        ..ConflictRow::default()
    }
}

/// A factor around 1 that is close to log-normal.
fn spread(random: &mut SmallRng, sigma: f64) -> f64 {
    let sum: f64 = (0..3).map(|_| random.random::<f64>()).sum();
    (sigma * 2.0 * (sum - 1.5)).exp()
}

/// A number below `count` by a power law: a tenth of the numbers take about 40% of the draws.
fn skewed(random: &mut SmallRng, count: usize) -> usize {
    (count as f64 * random.random::<f64>().powf(2.5)) as usize
}

fn later(time: Timestamp, by_us: u64) -> Timestamp {
    Timestamp(time.0.saturating_add_unsigned(by_us))
}

fn hash(seed: u64) -> String {
    blake3::hash(&seed.to_le_bytes()).to_hex().as_str().to_owned()
}

fn digest(seed: u64) -> String {
    hash(seed) + "/142"
}
