//! Searches for wrong causes in histories of several users and branches.
//!
//! The truth about a run is what changed in the user's checkout since the user's last build. A run
//! is a *hit* (not a cache hit) if it gets exactly those causes; after the user has taken over
//! `main`, those since the last build of `main` are right too. Naming any other file or variable is
//! a false accusation. `BBB_SEED` selects the histories, and `BBB_LONG=yes` makes more of them.

use std::collections::{BTreeSet, HashMap};

use bbb_rows::{CauseKind, MissRow};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::project::{Checkout, Edit, SOURCES, Spawn, true_causes};
use super::rig::{Cluster, MAX_WAIT};

const BUILDS_PER_HISTORY: usize = 30;

/// A build, and the states that it may rightly be compared with.
struct Truth {
    id: String,
    baselines: Vec<HashMap<String, Spawn>>,
    spawns: HashMap<String, Spawn>,
}

#[derive(Default)]
struct Score {
    runs: u32,
    hits: u32,
    false_accusations: u32,
}

async fn history(cluster: &mut Cluster, random: &mut StdRng) -> Vec<Truth> {
    let users =
        [("ci", "main"), ("dev1", "main"), ("dev2", "fix"), ("dev3", "fix"), ("dev4", "try")];
    let mut checkouts = users.map(|(user, branch)| Checkout::new(user, branch));
    for checkout in &mut checkouts {
        cluster.build(checkout).await;
    }
    let mut truths = Vec::new();
    for number in 0..BUILDS_PER_HISTORY {
        let main = checkouts[0].clone();
        let checkout = &mut checkouts[random.random_range(0..users.len())];
        let mut baselines = vec![checkout.spawns()];
        if random.random_bool(0.2) {
            checkout.reset_to(&main);
            baselines.push(main.spawns());
        }
        for _ in 0..*[0, 1, 1, 1, 2, 3].choose(random).unwrap() {
            let edit = if random.random_bool(0.8) { Edit::Code } else { Edit::Comment };
            checkout.edit(SOURCES.choose(random).unwrap(), edit);
        }
        if random.random_bool(0.1) {
            checkout.set_variable(["PATH", "TZ"].choose(random).unwrap(), &number.to_string());
        }
        if checkout.user == "ci" || random.random_bool(0.2) {
            checkout.clean();
        }
        truths.push(Truth {
            id: cluster.build(checkout).await,
            baselines,
            spawns: checkout.spawns(),
        });
    }
    truths
}

impl Score {
    fn add(&mut self, row: &MissRow, truth: &Truth) {
        let right = |before| true_causes(before, &truth.spawns, &row.output);
        let right: Vec<_> = truth.baselines.iter().map(right).collect();
        let named: BTreeSet<_> = row.causes().map(|cause| cause.name).collect();
        // A generated input that has changed is no root cause, but no false one either.
        let mut accused = row.causes().filter(|cause| cause.kind != CauseKind::Generated);
        let is_false =
            accused.any(|cause| !right.iter().any(|causes| causes.contains(&cause.name)));
        let is_hit = right.contains(&named);
        if !is_hit {
            println!(
                "{} ({}), false: {is_false}: {named:?} instead of {right:?}",
                row.output, row.baseline
            );
        }
        self.runs += 1;
        self.hits += u32::from(is_hit);
        self.false_accusations += u32::from(is_false);
    }
}

#[tokio::test]
async fn names_the_true_root_causes_and_no_others() {
    let seed = std::env::var("BBB_SEED").map_or(1, |seed| seed.parse().unwrap());
    let histories = bbb_testing::short_or_long(2, 30);
    let mut random = StdRng::seed_from_u64(seed);
    let mut score = Score::default();
    for _ in 0..histories {
        let mut cluster = Cluster::new();
        let truths = history(&mut cluster, &mut random).await;
        let node = cluster.node().await;
        for truth in truths {
            let misses = node.of_build(&truth.id, MAX_WAIT).await.unwrap();
            misses.rows().iter().for_each(|row| score.add(row, &truth));
        }
    }
    let Score { runs, hits, false_accusations } = score;
    println!("seed {seed}: {runs} runs, {hits} hits, {false_accusations} false");
    assert!(runs > 100 && hits * 10 >= runs * 9 && false_accusations * 100 <= runs);
}
