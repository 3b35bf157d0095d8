//! Tests of the reasons, root causes and sentences that simulated builds of a small C project get.

mod project;
mod rig;
mod search;

use bbb_row_index::rollup;
use bbb_rows::{Baseline, MissReason};

use self::project::{Checkout, Edit};
use self::rig::{Cluster, MAX_WAIT};
use crate::ComparedWith;
use crate::recording::MissRecorder;

const HEADER: &str = "lib/h0.h";

/// A cluster on which CI has built `main`, and a checkout of that for each user, built once.
async fn with_users<const N: usize>(users: [(&str, &str); N]) -> (Cluster, [Checkout; N]) {
    let mut cluster = Cluster::new();
    cluster.build(&mut Checkout::new("ci", "main")).await;
    let mut checkouts = users.map(|(user, branch)| Checkout::new(user, branch));
    for checkout in &mut checkouts {
        cluster.build(checkout).await;
    }
    (cluster, checkouts)
}

#[tokio::test]
async fn follows_generated_inputs_back_to_the_source() {
    let (mut cluster, [mut checkout]) = with_users([("dev1", "main")]).await;
    checkout.edit("lib/version.txt", Edit::Code);
    let id = cluster.build(&mut checkout).await;
    // The generated header, the two objects that include it, both programs and the archive.
    assert_eq!(cluster.sentences(&id).await, ["6 actions ran because lib/version.txt changed."]);
}

#[tokio::test]
async fn follows_generated_inputs_back_to_a_changed_tool() {
    let (mut cluster, [mut checkout]) = with_users([("dev1", "main")]).await;
    checkout.compiler = "new";
    let id = cluster.build(&mut checkout).await;
    // The six objects, both programs and the archive.
    assert_eq!(
        cluster.sentences(&id).await,
        ["9 actions ran because /usr/bin/cc changed on the workers."]
    );
}

#[tokio::test]
async fn does_not_blame_the_edit_on_another_branch() {
    let (mut cluster, [mut own, mut other]) = with_users([("dev1", "main"), ("dev2", "try")]).await;
    other.edit("src/c0.c", Edit::Code);
    cluster.build(&mut other).await;
    own.edit(HEADER, Edit::Comment);
    let id = cluster.build(&mut own).await;
    // Two objects include the header. A comment changes neither, so nothing is linked again.
    assert_eq!(cluster.sentences(&id).await, ["2 actions ran because lib/h0.h changed."]);
    let run = cluster.first_run(&id).await;
    let explanation = cluster.node().await.explain(&run).await.unwrap();
    assert_eq!(explanation.sentence, "The input lib/h0.h changed.");
    assert_eq!(explanation.earlier_build.unwrap().origin(), " by dev1 on main");
}

#[tokio::test]
async fn says_when_it_compares_with_the_build_of_someone_else() {
    let (mut cluster, []) = with_users([]).await;
    let mut checkout = Checkout::new("dev1", "fix");
    checkout.set_variable("TZ", "CET");
    let id = cluster.build(&mut checkout).await;
    assert_eq!(
        cluster.sentences(&id).await,
        ["10 actions ran because the variable TZ was added, compared with the main branch."]
    );
    let misses = cluster.node().await.of_build(&id, MAX_WAIT).await.unwrap();
    assert!(misses.rows().iter().all(|row| row.baseline == Baseline::Main));
}

#[tokio::test]
async fn says_that_a_first_build_has_no_earlier_run_and_that_a_lost_result_was_lost() {
    let mut cluster = Cluster::new();
    let first = cluster.build(&mut Checkout::new("ci", "main")).await;
    cluster.evict_results();
    let second = cluster.build(&mut Checkout::new("ci", "main")).await;
    let because = |why| [format!("10 actions ran because {why}.")];
    assert_eq!(cluster.sentences(&first).await, because("no earlier run of them is recorded"));
    assert_eq!(
        cluster.sentences(&second).await,
        because("their results were no longer in the cache")
    );
}

#[tokio::test]
async fn does_not_compare_two_workspaces_that_name_no_repository() {
    let (mut cluster, [mut app]) = with_users([("dev1", "")]).await;
    let mut tool = Checkout::new("dev1", "");
    tool.folder = "tool";
    tool.set_variable("TZ", "CET");
    let first = cluster.build(&mut tool).await;
    let sentences = cluster.sentences(&first).await.concat();
    let start = "10 actions ran because no earlier run of them is recorded for this workspace.";
    assert!(sentences.starts_with(start) && sentences.contains("REPO_URL"), "{sentences}");
    let run = cluster.first_run(&first).await;
    let explanation = cluster.node().await.explain(&run).await.unwrap();
    assert!(explanation.earlier.is_none() && explanation.sentence.contains("REPO_URL"));

    // The other workspace has the latest versions now.
    app.edit(HEADER, Edit::Comment);
    let second = cluster.build(&mut app).await;
    assert_eq!(cluster.sentences(&second).await, ["2 actions ran because lib/h0.h changed."]);
}

#[tokio::test]
async fn compares_other_workspaces_by_their_repository_or_if_a_folder_is_not_known() {
    for (earlier_repo, repo, folder, end) in [
        ("https://git.example/app", "https://git.example/app", "clone", "."),
        ("https://git.example/app", "", "clone", ", compared with an unrelated build."),
        ("", "", "", "."),
    ] {
        let mut cluster = Cluster::new();
        let mut checkout = Checkout::new("dev1", "main");
        checkout.repo = earlier_repo;
        cluster.build(&mut checkout).await;
        (checkout.repo, checkout.folder) = (repo, folder);
        checkout.edit(HEADER, Edit::Comment);
        let id = cluster.build(&mut checkout).await;
        let expected = format!("2 actions ran because lib/h0.h changed{end}");
        assert_eq!(cluster.sentences(&id).await, [expected]);
    }
}

#[tokio::test]
async fn a_comparison_names_all_that_differs_from_the_chosen_build() {
    let (mut cluster, [mut checkout]) = with_users([("dev1", "main")]).await;
    checkout.clean();
    let chosen = cluster.build(&mut checkout).await;
    let mut last = String::new();
    for path in ["src/c0.c", "src/c1.c"] {
        checkout.edit(path, Edit::Code);
        last = cluster.build(&mut checkout).await;
    }
    let misses = cluster.node().await.between(&chosen, &last, MAX_WAIT).await.unwrap();
    let link = misses.rows().iter().find(|row| row.mnemonic == "Link").unwrap();
    assert!(link.causes.contains("file changed src/c1.c"), "{link:?}");
    let first = misses.sentences(ComparedWith::ChosenBuild)[0].to_string();
    assert!(
        first.starts_with(
            "3 actions could not reuse the first build's results because src/c1.c changed."
        ),
        "{first}"
    );
}

#[tokio::test]
async fn stores_each_reason_once_and_corrects_the_totals() {
    let (mut cluster, [mut checkout]) = with_users([("dev1", "main")]).await;
    checkout.set_variable("TZ", "CET");
    let id = cluster.build(&mut checkout).await;
    let explainer = cluster.node().await;
    let sources = explainer.sources();
    // `Cluster` spreads the rows over the nodes `n0` and `n1`. The second turn of `n0` must add
    // nothing.
    for node in ["n0", "n1", "n0"] {
        let recording = MissRecorder {
            sources: sources.clone(),
            node: node.into(),
            row_writer: cluster.row_writer.clone(),
        };
        assert!(recording.record(&id).await.unwrap());
        cluster.row_writer.flush().await.unwrap();
        sources.index.sync().await.unwrap();
    }
    assert_eq!(sources.index.misses_of(&id).await.unwrap().len(), 10);
    let days = 0..100_000;
    let read = sources.index.read(move |db| {
        let cause = rollup::CAUSES.get(db, days.clone(), "variable changed TZ")?;
        Ok((cause.alone.count, rollup::MNEMONICS.total(db, days)?))
    });
    let (lost_hits, usage) = read.await.unwrap();
    let reasons: Vec<_> = usage.reasons().map(|(reason, ran)| (reason, ran.count)).collect();
    // The 10 steps were new in CI's build. In the last build they were recorded as new too, and
    // corrected.
    assert_eq!((lost_hits, reasons), (10, vec![(MissReason::New, 10), (MissReason::Env, 10)]));
}
