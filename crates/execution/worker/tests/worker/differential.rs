//! A search for wrong results: random scripts over random trees must give the same files, modes,
//! streams and exit code on a worker as under plain `sh`.
//!
//! `BBB_SEARCH_SEEDS=100..1100` selects other seeds than the few that always run.

mod case;
mod faults;
mod observe;

use bbb_sandbox::Mode;

use crate::rig::Rig;
use case::{Case, seeds};
use observe::{Observed, upload};

#[tokio::test]
async fn random_actions_give_the_results_of_plain_sh() {
    bbb_testing::needs!(Sandbox);
    let rigs = [
        ("overlays", Rig::with(Mode::Namespaces, |settings| settings.spare_folders = 2).await),
        ("copies", Rig::plain(|settings| settings.spare_folders = 2).await),
        ("pooled folders", Rig::pooling().await),
        ("no sandbox", Rig::new(Mode::None).await),
        ("plain processes", Rig::portable().await),
    ];
    for seed in seeds(0..bbb_testing::seed_count(8)) {
        for case in Case::variants(seed) {
            let expected = Observed::locally(&case);
            for (method, rig) in &rigs {
                let done = rig.execute(rig.task(upload(rig, &case).await)).await;
                let context = format!("seed {seed}, {method}\n{}", case.script());
                Observed::from_result(rig, done.result()).await.assert_equals(&expected, &context);
            }
        }
    }
}
