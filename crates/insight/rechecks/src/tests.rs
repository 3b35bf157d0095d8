//! The verdicts. Tests with real workers are in the binary's crate.

use bbb_action_diff::TreeEntry;
use bbb_action_diff::TreeNode;
use bbb_digest::{Digest, Function, InstanceName};
use bbb_reapi::RequestMetadata;
use bbb_rows::Verdict;
use bbb_scheduler::{ActionKey, Submission};
use bbb_store::{ActionResult, Provenance};
use bbb_tracker::ResultSummary;
use tokio::time::Instant;

use crate::{
    candidate::Candidate,
    reuse,
    warm::{PersistentResultCounts, WarmResult},
};

/// A run on `worker` whose only output has this content; without one it has failed.
fn run(worker: &str, content: Option<&str>) -> ResultSummary {
    let output = |content: &str| TreeEntry {
        name: "out".into(),
        node: TreeNode::File {
            digest: Digest::of(Function::Sha256, content.as_bytes()),
            executable: false,
        },
    };
    ResultSummary {
        had_sandbox_cache: false,
        had_distinct_times: true,
        worker: worker.into(),
        has_passed: content.is_some(),
        outputs: content.map(output).into_iter().collect(),
    }
}

#[test]
fn each_tool_and_situation_is_checked_early_and_then_seldom() {
    let key = ActionKey::new(InstanceName::default(), Digest::empty(Function::Sha256));
    let submission = &Submission::of(key);
    let result = &ActionResult::default();
    let failure = &ActionResult { exit_code: 1, ..ActionResult::default() };
    let first = WarmResult { submission, result, tool: "a", is_reused: false, follows_edit: false };
    let mut counts = PersistentResultCounts::new();
    for warm in [
        first,
        WarmResult { is_reused: true, ..first },
        WarmResult { is_reused: true, follows_edit: true, ..first },
        WarmResult { result: failure, ..first },
        WarmResult { tool: "b", ..first },
    ] {
        let checked = (1..=300).filter(|_| counts.count(warm, 100));
        assert_eq!(checked.collect::<Vec<_>>(), [1, 2, 4, 8, 16, 32, 64, 100, 200, 300]);
    }
}

#[test]
fn the_odd_one_of_three_results_is_suspected() {
    use Verdict::{Nondeterministic, SuspectWorker, SuspectWriter};
    for (mnemonic, first, second, expected) in [
        ("Cc", run("a", Some("new")), run("b", Some("new")), SuspectWriter),
        ("Cc", run("a", None), run("b", None), SuspectWriter),
        ("Cc", run("a", Some("new")), run("b", Some("cached")), SuspectWorker),
        ("Cc", run("a", None), run("b", Some("cached")), SuspectWorker),
        ("Cc", run("a", Some("new")), run("a", Some("cached")), Nondeterministic),
        ("Cc", run("a", Some("new")), run("b", Some("newer")), Nondeterministic),
        ("TestRunner", run("a", None), run("b", Some("cached")), Nondeterministic),
    ] {
        let hit = Candidate {
            is_private: false,
            routing: Default::default(),
            queued_at: Instant::now(),
            key: ActionKey::new(InstanceName::default(), Digest::empty(Function::Sha256)),
            metadata: RequestMetadata { mnemonic: mnemonic.into(), ..RequestMetadata::default() },
            writer: Provenance::default(),
            cached: run("writer", Some("cached")),
            client_execution: None,
            registry_credentials: None,
        };
        assert_eq!(hit.verdict(&first, &second), expected, "{mnemonic} {:?}", second.outputs);
    }
}

#[tokio::test]
async fn reuse_is_wrong_only_if_the_difference_repeats_every_time() {
    use Verdict::{Inconclusive, Nondeterministic, WrongReuse};
    // The outputs of the original below the layer and of the plain run, in turn. Plain runs gave
    // `p`.
    for (outputs, expected) in [
        ("cp".repeat(8), WrongReuse),
        ("1p2p3p4p5p6p7p8p".into(), WrongReuse),
        ("p".into(), Nondeterministic),
        ("cp".repeat(7) + "p", Nondeterministic),
        ("cp".repeat(7) + "cc", Nondeterministic),
        ("cp".repeat(7), Inconclusive),
        (String::new(), Inconclusive),
    ] {
        let mut runs = outputs.chars().map(|output| run("a", Some(&output.to_string())));
        let plain = run("a", Some("p"));
        let verdict = reuse::verdict(&plain, |_| std::future::ready(runs.next())).await;
        assert_eq!(verdict, expected, "{outputs}");
    }
}
