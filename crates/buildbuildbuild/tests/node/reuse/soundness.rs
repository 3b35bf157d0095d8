//! Random commands over random trees and edits, in the real sandbox. A worker without a layer is
//! the oracle: a layer must not change a result, and every reuse must equal a plain run. A rule
//! that leaves out any kind of fact must be caught.
//!
//! `BBB_SEED` chooses the cases, and `BBB_REUSES` how many reuses are compared.

mod cases;
mod workers;

use std::{collections::BTreeMap, env};

use bbb_reads::Fact;
use rand::{SeedableRng as _, rngs::StdRng};

use self::{cases::Case, workers::Workers};

const KINDS: [&str; 6] = ["absent", "file", "symlink", "directory", "listing", "subtree"];
const EDITS_PER_CASE: usize = 12;

/// A few hundred cases usually catch a rule without any one kind.
const CASES_TO_CATCH_ALL: usize = 2000;

fn kind(fact: &Fact<'_>) -> &'static str {
    match fact {
        Fact::Absent => KINDS[0],
        Fact::File(..) => KINDS[1],
        Fact::Symlink(..) => KINDS[2],
        Fact::Directory(_) => KINDS[3],
        Fact::Listing(_) | Fact::Modes(_) => KINDS[4],
        Fact::Subtree(_) => KINDS[5],
    }
}

fn number(variable: &str, default: u64) -> u64 {
    env::var(variable).map_or(default, |text| text.parse().unwrap())
}

#[tokio::test]
async fn every_reuse_equals_a_plain_run_and_needs_every_kind_of_fact() {
    bbb_testing::needs!(Sandbox, Fuse);
    let seed = number("BBB_SEED", 1);
    let wanted = number("BBB_REUSES", bbb_testing::short_or_long(100, 2000));
    let dice = &mut StdRng::seed_from_u64(seed);
    let workers = Workers::start().await;
    let mut reuses = 0;
    let mut caught = BTreeMap::new();
    let mut cases = 0;
    while reuses < wanted || caught.len() < KINDS.len() {
        cases += 1;
        assert!(reuses < wanted || cases < CASES_TO_CATCH_ALL, "seed {seed}: only {caught:?}");
        let case = Case::random(dice);
        let Some(recorded) = workers.record(&case, /* is_lazy */ cases % 2 == 0).await else {
            continue;
        };
        assert_eq!(recorded.result, workers.run_plainly(&case).await, "seed {seed}: {case:#?}");
        let facts = recorded.reads.facts(&recorded.tree);
        for _ in 0..EDITS_PER_CASE * usize::from(recorded.is_reusable()) {
            let edited = case.edited(dice);
            let tree = workers.tree(&edited).await;
            let now = recorded.reads.facts(&tree);
            let mut broken =
                facts.iter().filter(|fact| !now.contains(fact)).map(|(_, it)| kind(it));
            let first = broken.next();
            assert_eq!(
                recorded.suits(&tree),
                first.is_none(),
                "seed {seed}: {case:#?} {edited:#?}"
            );
            match first {
                None if reuses < wanted && tree.digest() != recorded.tree.digest() => {
                    let plain = workers.run_plainly(&edited).await;
                    assert_eq!(recorded.result, plain, "seed {seed}: {case:#?} {edited:#?}");
                    reuses += 1;
                }
                // A rule without this kind would reuse the result.
                Some(kind)
                    if !caught.contains_key(kind)
                        && broken.all(|other| other == kind)
                        && recorded.result != workers.run_plainly(&edited).await =>
                {
                    caught.insert(kind, cases);
                }
                _ => {}
            }
        }
    }
    println!("{reuses} reuses in {cases} cases; the first wrong one without a kind: {caught:?}");
}
