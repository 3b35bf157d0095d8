//! What pages say about the inputs that changed but were not read.

use serde_json::{Value, json};

use super::client::BuildStep;
use crate::rig::Node;

/// More than the page shows of a target's actions.
const LATER_HITS: usize = 110;

#[tokio::test]
async fn a_target_lists_its_unread_inputs_by_reruns_however_many_hits_follow() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&["--reuse=compare"]).await;
    let mut step = BuildStep::new("app");
    step.script("cat main.c >app");
    for (path, content) in [("a.h", "1"), ("a.h", "2"), ("b.h", "1"), ("b.h", "2"), ("b.h", "3")] {
        step.file(path, content);
        step.build(&node).await;
    }
    for _ in 0..LATER_HITS {
        assert!(step.is_cached(&node).await);
    }
    step.file("main.c", "is read");
    step.build(&node).await;

    let page = node.await_text("/t.json?label=//:app", &step.id()).await;
    let page: Value = serde_json::from_str(&page).unwrap();
    let inputs = page["unread_inputs"].as_array().unwrap().iter();
    let reruns: Vec<_> = inputs.map(|input| json!([input["path"], input["reruns"]])).collect();
    assert_eq!(reruns, [json!(["b.h", 3]), json!(["a.h", 1])]);
    node.await_text("/t?label=//:app&view=unread", "<code>b.h</code>").await;
}

#[tokio::test]
async fn pages_tell_read_changes_from_unread_ones() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&crate::reuse::ON).await;
    let mut steps = [("one", "main.c"), ("two", "z.h")].map(|(name, read)| {
        let mut step = BuildStep::new(name);
        step.metadata.target_id = "//:lib".into();
        step.script(&format!("cat {read} >{name}"));
        step
    });
    let mut edited = String::new();
    for commit in 0..4 {
        for step in &mut steps {
            step.file("often.h", &commit.to_string());
            ["once.h", "z.h"].iter().for_each(|it| step.file(it, &commit.min(1).to_string()));
            step.in_build(&format!("commit-{commit}")).build(&node).await;
            edited = if commit == 1 { step.id() } else { edited };
        }
    }
    let page = node.await_text("/t.json?label=//:lib", r#""reuses":5"#).await;
    let page: Value = serde_json::from_str(&page).unwrap();
    let inputs = page["unread_inputs"].as_array().unwrap().iter();
    let reuses: Vec<_> = inputs.map(|input| json!([input["path"], input["reuses"]])).collect();
    assert_eq!(reuses, [json!(["often.h", 5]), json!(["once.h", 1])]);

    let why = node.await_text(&format!("/why?q={edited}"), "The input z.h changed.").await;
    assert!(
        why.contains("has looked at an input that differs") && !why.contains("often.h"),
        "{why}"
    );
    node.await_text("/why?q=commit-1", "1 action ran because z.h changed.").await;
    let build = node.await_text("/i/commit-1/cache", "Reused results").await;
    assert!(build.contains("<code>often.h</code>"), "{build}");
    // The page links to the misses, unless there are none.
    assert!(build.contains(r#"outcome=miss">50"#), "{build}");
    let cached = node.await_text("/i/commit-2/cache", r#"outcome=hit">100"#).await;
    assert!(cached.contains("by kind") && !cached.contains("outcome=miss"), "{cached}");
    let listed = node.await_text("/t?label=//:lib&view=actions", "commit-3").await;
    assert!(!listed.contains(">Not cached<"), "{listed}");
}
