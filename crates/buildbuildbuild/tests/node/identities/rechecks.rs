//! The cluster runs the actions of cache hits again, and says what it finds.

use serde_json::Value;
use tonic::Code;

use super::{ADMIN, POLICY, PolicyFile};
use crate::rig::Files;

#[tokio::test]
async fn finds_a_forged_result_and_a_random_one_and_confirms_a_true_one() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let [mut node, _b, _c] = policy.cluster("--recheck_every=1").await;
    node.acting_as(ADMIN).await_text("/", "0 of 3 slots are busy").await;
    let ci = node.new_token("ci");
    for (script, verdict) in [
        ("echo same >rig.out", "confirmed"),
        ("head -c 16 /dev/urandom >rig.out", "nondeterministic"),
        ("echo true >rig.out", "suspect_writer"),
    ] {
        let request = node.acting_as(&ci).upload(&Files::new(), script, Default::default()).await;
        if verdict == "suspect_writer" {
            assert_eq!(node.write_result(request.action_digest.clone().unwrap()).await, Code::Ok);
        } else {
            node.execute(request.clone()).await;
        }
        let hit = node.response(request.clone()).await.unwrap();
        let counted = format!("bbb_rechecks_total{{verdict=\"{verdict}\"}} 1");
        node.acting_as(ADMIN).await_text("/metrics", &counted).await;
        // A check replaces no result.
        assert!(hit.cached_result && node.response(request).await.unwrap().result == hit.result);
    }
    let page = node
        .await_text("/", "A cached result that token:ci uploaded could not be reproduced")
        .await;
    assert!(page.contains("distrust --identity=token:ci"));

    let query = "/data.json?q=SELECT+writer_node,first_worker,second_worker,paths+FROM+rechecks+ORDER+BY+ts";
    let answer: Value = serde_json::from_str(&node.await_text(query, "rig.out").await).unwrap();
    let mut random: Vec<_> = answer["answer"]["rows"][0]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it.as_str().unwrap())
        .collect();
    random.sort_unstable();
    assert_eq!(random, ["a", "b", "c", "rig.out"]);
    node.await_text("/cache/determinism.json", "rig.out").await;
}
