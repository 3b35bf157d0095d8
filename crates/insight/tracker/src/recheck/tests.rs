//! The verdicts. Tests with real workers are in the binary's crate.

use bbb_action_diff::TreeNode;
use bbb_digest::Function;

use super::*;

/// A run on `worker` whose only output has this content; without one it has failed.
fn run(worker: &str, content: Option<&str>) -> Run {
    let output = |content: &str| TreeEntry {
        name: "out".into(),
        node: TreeNode::File {
            digest: Digest::of(Function::Sha256, content.as_bytes()),
            executable: false,
        },
    };
    Run {
        worker: worker.into(),
        has_passed: content.is_some(),
        outputs: content.map(output).into_iter().collect(),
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
        let hit = Hit {
            at: Instant::now(),
            key: ActionKey::new(InstanceName::default(), Digest::empty(Function::Sha256)),
            metadata: RequestMetadata { mnemonic: mnemonic.into(), ..RequestMetadata::default() },
            writer: Provenance::default(),
            cached: run("writer", Some("cached")),
        };
        assert_eq!(hit.verdict(&first, &second), expected, "{mnemonic} {:?}", second.outputs);
    }
}
