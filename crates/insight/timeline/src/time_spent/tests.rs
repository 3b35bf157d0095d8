//! Tests the causes that `time_spent` names against simulated builds, each of which has one
//! *planted* (injected) cause.
//!
//! A conclusion is a *hit* if it names the planted cause. It is *false* if the same build,
//! simulated again without the named cause, is not a tenth shorter. `BBB_SEED` selects the builds,
//! and `BBB_LONG=yes` makes more of them.

use bbb_build_events::Profile;
use bbb_rows::{ActionRow, BuildStatus, CANCELLED, QueueCause};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::simulation::{Job, SimulatedBuild};
use super::{Delay, TimeCause, TimeSpent};
use crate::fixtures::{SECOND, action_set, ran, span};
use crate::{BuildSummary, Timeline, TimelineStep};

/// What is added to an ordinary build to make it slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlantedCause {
    Nothing,
    LongAction,
    LongLocalAction,
    OneWaits,
    OneFetches,
    Shards,
    FewSlots,
    OtherBuilds,
    Fetching,
    Uploading,
    Chain,
    Analysis,
    Repositories,
    Startup,
    /// A long action that ends while as much other work goes on.
    Decoy,
    /// Analysis and a long action of about the same length.
    TwoCauses,
}

const ALL_PLANTED: [PlantedCause; 16] = {
    use PlantedCause::*;
    [
        Nothing,
        LongAction,
        LongLocalAction,
        OneWaits,
        OneFetches,
        Shards,
        FewSlots,
        OtherBuilds,
        Fetching,
        Uploading,
        Chain,
        Analysis,
        Repositories,
        Startup,
        Decoy,
        TwoCauses,
    ]
};

/// A wide build whose actions differ in length by a factor of up to 20, on enough slots.
fn ordinary_build(random: &mut StdRng) -> SimulatedBuild {
    let threads = random.random_range(3..=8);
    let count = threads * random.random_range(12..30);
    let unit = random.random_range(SECOND / 5..5 * SECOND);
    let job = |index: usize| Job {
        needs: (0..random.random_range(0..3))
            .filter(|_| index >= count / 2)
            .map(|_| random.random_range(0..count / 2))
            .collect(),
        run: (unit as f64 * random.random_range(-1.5..1.5_f64).exp()) as i64,
        fetch: random.random_range(0..unit / 10),
        upload: random.random_range(0..unit / 20),
        ..Job::default()
    };
    let jobs = (0..count).map(job).collect();
    let [startup, repositories, analysis] = [(); 3].map(|()| random.random_range(0..2 * unit));
    SimulatedBuild { startup, repositories, analysis, jobs, threads, slots: threads }
}

/// Adds the cause, at 1.3 to 6 times the length of the rest. Returns the job that a single cause is
/// in.
fn plant(plan: &mut SimulatedBuild, planted: PlantedCause, random: &mut StdRng) -> usize {
    let base = plan.duration();
    let extra = (base as f64 * random.random_range(1.3..6.0)) as i64;
    let count = plan.jobs.len();
    let each = extra * plan.threads as i64 / count as i64;
    let chosen = random.random_range(0..count);
    let mut varied = |time: i64| random.random_range(time / 2..=time * 3 / 2);
    match planted {
        PlantedCause::Nothing => {}
        PlantedCause::LongAction => plan.jobs[chosen].run += extra,
        PlantedCause::LongLocalAction => {
            plan.jobs[chosen].run += extra;
            plan.jobs[chosen].is_local = true;
        }
        PlantedCause::OneWaits => plan.jobs[chosen].wait += extra,
        PlantedCause::OneFetches => plan.jobs[chosen].fetch += extra,
        PlantedCause::Shards => {
            let shard = |_| Job { run: extra + varied(extra / 40), ..Job::default() };
            plan.jobs.extend((0..plan.threads).map(shard));
            plan.jobs[count..].iter_mut().for_each(|job| job.needs = vec![count - 1]);
        }
        PlantedCause::FewSlots => {
            plan.slots = (plan.threads / 3).max(1);
            plan.threads *= 1 + chosen % 20;
        }
        PlantedCause::OtherBuilds => plan.jobs.iter_mut().for_each(|job| job.wait += varied(each)),
        PlantedCause::Fetching => plan.jobs.iter_mut().for_each(|job| job.fetch += varied(each)),
        PlantedCause::Uploading => plan.jobs.iter_mut().for_each(|job| job.upload += varied(each)),
        PlantedCause::Chain => {
            let links = 5 + chosen % 30;
            for link in 0..links {
                let needs = vec![if link == 0 { chosen } else { count + link - 1 }];
                plan.jobs.push(Job { needs, run: varied(extra / links as i64), ..Job::default() });
            }
        }
        PlantedCause::Analysis => plan.analysis += extra,
        PlantedCause::Repositories => plan.repositories += extra,
        PlantedCause::Startup => plan.startup += extra,
        PlantedCause::Decoy => {
            plan.jobs[0].run = base * 6 / 10;
            plan.jobs.iter_mut().for_each(|job| job.needs.retain(|need| *need != 0));
        }
        PlantedCause::TwoCauses => {
            plan.analysis += varied(extra);
            plan.jobs[chosen].run += varied(extra);
        }
    }
    chosen
}

fn job_of(step: &TimelineStep) -> usize {
    let digits = step.name.split("//:j").nth(1).unwrap().split(' ').next().unwrap();
    digits.parse().unwrap()
}

fn is_hit(planted: PlantedCause, chosen: usize, found: &TimeSpent) -> bool {
    match (planted, &found.cause) {
        (PlantedCause::Nothing | PlantedCause::Decoy, TimeCause::Spread(_))
        | (PlantedCause::Shards, TimeCause::Parallel(..))
        | (PlantedCause::FewSlots | PlantedCause::OtherBuilds, TimeCause::Delay(Delay::Queue(_)))
        | (PlantedCause::Fetching, TimeCause::Delay(Delay::Fetch))
        | (PlantedCause::Uploading, TimeCause::Delay(Delay::Upload))
        | (PlantedCause::Chain, TimeCause::Chain(..) | TimeCause::Serial(_))
        | (PlantedCause::Analysis | PlantedCause::TwoCauses, TimeCause::Analysis)
        | (PlantedCause::Repositories, TimeCause::Repositories(_))
        | (PlantedCause::Startup, TimeCause::Startup) => true,
        (
            PlantedCause::LongAction | PlantedCause::LongLocalAction | PlantedCause::TwoCauses,
            TimeCause::Step(step, None),
        )
        | (PlantedCause::OneWaits, TimeCause::Step(step, Some((Delay::Queue(_), _))))
        | (PlantedCause::OneFetches, TimeCause::Step(step, Some((Delay::Fetch, _))))
        | (PlantedCause::TwoCauses, TimeCause::Spread(step)) => job_of(step) == chosen,
        // Without a profile, the most that can be known is that the time passed outside of the
        // cluster.
        (
            PlantedCause::LongLocalAction | PlantedCause::Repositories | PlantedCause::Startup,
            TimeCause::Idle,
        ) => !found.has_profile,
        _ => false,
    }
}

fn without_delay(job: &mut Job, delay: Delay) {
    match delay {
        Delay::Queue(_) => job.wait = 0,
        Delay::Fetch => job.fetch = 0,
        Delay::Upload => job.upload = 0,
        Delay::Client => {}
    }
}

/// The plan without what the conclusion blames.
fn without_cause(mut plan: SimulatedBuild, cause: &TimeCause) -> SimulatedBuild {
    let half = plan.duration() / 2;
    match cause {
        TimeCause::Startup => plan.startup = 0,
        TimeCause::Repositories(_) => plan.repositories = 0,
        TimeCause::Analysis => plan.analysis = 0,
        TimeCause::Preparation => [plan.startup, plan.repositories, plan.analysis] = [0; 3],
        TimeCause::Idle => {
            [plan.startup, plan.repositories, plan.analysis] = [0; 3];
            plan.jobs.iter_mut().filter(|job| job.is_local).for_each(|job| job.run = 0);
        }
        TimeCause::Step(step, Some((delay, _))) => {
            without_delay(&mut plan.jobs[job_of(step)], *delay);
        }
        TimeCause::Step(step, None) => plan.jobs[job_of(step)].run = 0,
        TimeCause::Parallel(..) => {
            plan.jobs.iter_mut().filter(|job| job.run > half).for_each(|job| job.run = 0);
        }
        TimeCause::Chain(..) | TimeCause::Serial(_) => {
            plan.jobs.iter_mut().for_each(|job| job.needs.clear());
        }
        TimeCause::Delay(delay) => {
            plan.jobs.iter_mut().for_each(|job| without_delay(job, *delay));
            if matches!(delay, Delay::Queue(_)) {
                plan.slots = usize::MAX;
            }
        }
        TimeCause::Spread(_) => {}
    }
    plan
}

fn is_false(plan: &SimulatedBuild, found: &TimeSpent) -> bool {
    let duration = plan.duration();
    if let TimeCause::Spread(_) = found.cause {
        // "No single step dominates" is false if the build takes half the time without its longest
        // step.
        let times = plan.run();
        let visible = (0..times.len()).filter(|it| found.has_profile || !plan.jobs[*it].is_local);
        let longest = visible.max_by_key(|index| times[*index].end - times[*index].start).unwrap();
        let mut shorter = plan.clone();
        shorter.jobs[longest] = Job { needs: plan.jobs[longest].needs.clone(), ..Job::default() };
        return shorter.duration() < duration / 2;
    }
    without_cause(plan.clone(), &found.cause).duration() > duration / 10 * 9
}

#[test]
fn names_the_planted_cause_and_no_other() {
    let seed = std::env::var("BBB_SEED").map_or(1, |seed| seed.parse().unwrap());
    let rounds = bbb_testing::short_or_long(10, 200);
    let mut random = StdRng::seed_from_u64(seed);
    let [mut builds, mut hits, mut false_conclusions] = [0_u32; 3];
    for planted in ALL_PLANTED.repeat(rounds) {
        let mut plan = ordinary_build(&mut random);
        let chosen = plant(&mut plan, planted, &mut random);
        let skew = if random.random_bool(0.2) { random.random_range(-60..60) * SECOND } else { 0 };
        for has_profile in [true, false] {
            let found = plan.timeline(has_profile, skew).time_spent.unwrap();
            let hit = is_hit(planted, chosen, &found);
            let is_wrong = is_false(&plan, &found);
            if !hit || is_wrong {
                let cause = format!("{:?}", found.cause);
                println!(
                    "{planted:?}, profile: {has_profile}, skew: {skew}, false: {is_wrong}: {cause:.60}"
                );
            }
            builds += 1;
            hits += u32::from(hit);
            false_conclusions += u32::from(is_wrong);
        }
    }
    println!("seed {seed}: {builds} builds, {hits} hits, {false_conclusions} false");
    assert!(hits * 10 >= builds * 9 && false_conclusions * 100 <= builds);
}

#[test]
fn names_the_queue_although_the_request_outlasts_its_cancelled_build() {
    let build = BuildSummary {
        status: BuildStatus::Cancelled,
        duration_ms: 20_500,
        ..BuildSummary::default()
    };
    let waited = ActionRow {
        queue_us: 18_000_000,
        queue_cause: QueueCause::OtherActions,
        ..ran("link", 2 * SECOND, 80 * SECOND)
    };
    let never_started = ActionRow { status: CANCELLED, exec_us: 0, ..waited.clone() };
    let just_started = ActionRow { exec_us: 60_000_000, ..waited };
    let with_spans = Profile {
        phases: vec![span("phase", "Build artifacts", 0, 20 * SECOND)],
        spans: vec![span("action processing", "Linking //:link", 2 * SECOND, 20 * SECOND)],
        ..Profile::default()
    };
    for row in [never_started, just_started] {
        for profile in [&with_spans, &Profile::default()] {
            let timeline = Timeline::new(&build, &action_set([row.clone()]), profile, 0).unwrap();
            let TimeCause::Step(step, delay) = timeline.time_spent.unwrap().cause else { panic!() };
            assert_eq!(delay, Some((Delay::Queue(QueueCause::OtherActions), 18_000_000)));
            assert!(step.duration_us < 20_000_000);
        }
    }
}
