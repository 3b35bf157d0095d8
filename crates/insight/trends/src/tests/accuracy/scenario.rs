//! For the accuracy test: chooses at random which faults slow a simulated history, and on which
//! days.

use std::ops::Range;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::slowdown::{CauseKind, ChangeShape};
use crate::tests::simulation::Conditions;
use crate::{Day, Period};

const DAYS: u32 = 28;

/// Something that slows builds, and what a page may blame for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    apply: fn(&mut Conditions, f64),
    /// The factor for `apply`.
    strength: f64,
    /// `None` if everything slows alike. A commit's name follows from the day.
    pub(super) cause: Option<(CauseKind, &'static str)>,
}

const fn fault(
    apply: fn(&mut Conditions, f64),
    strength: f64,
    kind: CauseKind,
    name: &'static str,
) -> Fault {
    Fault { apply, strength, cause: Some((kind, name)) }
}

const EVERYTHING: Fault = Fault { apply: slow_everything, strength: 1.7, cause: None };
const TARGET: Fault =
    fault(|it, by| it.first_target *= by, 14.0, CauseKind::Target, "//base/strings:part0_lib");
const MIX: Fault = fault(|it, _| it.full_builds = 0.9, 1.0, CauseKind::Workload, "test //...");
/// A loss of cache hits is not among them: builds this small have few hits to lose, so it would be
/// no slowdown. The tests in `slowdowns` have it, with larger builds.
const STEPS: [Fault; 9] = [
    EVERYTHING,
    TARGET,
    fault(|it, by| it.first_worker *= by, 8.0, CauseKind::Node, "worker-1"),
    fault(|it, by| it.product_run *= by, 2.4, CauseKind::Commit, ""),
    fault(|it, by| it.fetch *= by, 15.0, CauseKind::Fetching, ""),
    fault(|it, _| it.slots = 1, 1.0, CauseKind::Slots, ""),
    fault(
        |it, by| it.trial_flag = Some(("--config=asan", by)),
        4.0,
        CauseKind::FlagAdded,
        "--config=asan",
    ),
    fault(|it, by| it.first_user *= by, 500.0, CauseKind::User, "dev1"),
    fault(upgrade, 6.0, CauseKind::ToolVersion, "8.0.0"),
];

/// A fault during some days.
#[derive(Clone, Debug)]
pub(super) struct Episode {
    pub(super) fault: Fault,
    pub(super) shape: ChangeShape,
    pub(super) days: Range<i64>,
}

/// The truth about one history.
#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) period: Period,
    pub(super) builds_per_day: u64,
    pub(super) episodes: Vec<Episode>,
    /// A factor on all times for each weekday.
    weekday_factors: [f64; 7],
    /// Likewise for each day.
    noise: Vec<f64>,
    /// The day from which builds have a harmless flag.
    harmless_flag_day: i64,
}

impl Scenario {
    /// The seed modulo 8 selects the kind of history.
    pub(super) fn new(seed: u64) -> Self {
        let random = &mut SmallRng::seed_from_u64(seed);
        let period = Period::new(Day(20_000 + random.random_range(0..7)), DAYS);
        let day = |number: i64| period.from.0 + number;
        let end = period.range().end;
        let first = random.random_range(0..STEPS.len());
        let second = STEPS[(first + random.random_range(1..STEPS.len())) % STEPS.len()];
        let step = |fault, days| Episode { fault, shape: ChangeShape::Step, days };
        let gradual = |fault, days| Episode { fault, shape: ChangeShape::Gradual, days };
        let early = day(random.random_range(5..10));
        let late = day(random.random_range(18..25));
        let episodes = match seed % 8 {
            0 => vec![],
            1 | 2 => vec![step(STEPS[first], day(random.random_range(5..25))..end)],
            3 => vec![step(STEPS[first], early..early + 5), step(second, late..end)],
            4 => vec![
                step(STEPS[first], early..end),
                step(STEPS[random.random_range(0..4)], late..end),
            ],
            5 | 6 => vec![gradual(
                if seed % 16 == 6 { TARGET } else { EVERYTHING },
                day(random.random_range(0..12))..end,
            )],
            _ => vec![step(MIX, late..end)],
        };
        let mut weekday_factors = [1.0; 7];
        // Day 0 is a Thursday, so this gives slow Mondays, fast weekends, or neither.
        match random.random_range(0..3) {
            0 => weekday_factors[4] = 1.5,
            1 => weekday_factors[2..4].fill(0.65),
            _ => {}
        }
        let noise_amplitude = random.random_range(0.0..0.1);
        let noise =
            (0..DAYS).map(|_| 1.0 + random.random_range(-1.0..1.0) * noise_amplitude).collect();
        // A harmless flag that comes on the very day of a slowdown cannot be told from its cause.
        let is_free = |day: &i64| episodes.iter().all(|episode| episode.days.start != *day);
        let harmless_flag_day =
            std::iter::repeat_with(|| random.random_range(period.range())).find(is_free).unwrap();
        Self {
            period,
            builds_per_day: random.random_range(25..60),
            episodes,
            weekday_factors,
            noise,
            harmless_flag_day,
        }
    }

    pub(super) fn apply(&self, day: i64, conditions: &mut Conditions) {
        slow_everything(
            conditions,
            self.weekday_factors[day as usize % 7]
                * self.noise[(day - self.period.from.0) as usize],
        );
        if day >= self.harmless_flag_day {
            conditions.flags += "\n--verbose_failures";
        }
        for Episode { fault, shape, days } in
            self.episodes.iter().filter(|it| it.days.contains(&day))
        {
            let progress = (day + 1 - days.start) as f64 / (days.end - days.start) as f64;
            let by = if *shape == ChangeShape::Gradual {
                1.0 + (fault.strength - 1.0) * progress
            } else {
                fault.strength
            };
            (fault.apply)(conditions, by);
        }
    }
}

fn slow_everything(it: &mut Conditions, by: f64) {
    for factor in [&mut it.analysis, &mut it.fetch, &mut it.run, &mut it.upload, &mut it.download] {
        *factor *= by;
    }
}

fn upgrade(it: &mut Conditions, by: f64) {
    it.version = "8.0.0";
    it.analysis *= by;
}
