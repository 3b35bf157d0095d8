//! Runs the storage conformance suites through one node of three.

use std::sync::Arc;

use bbb_store::conformance;

use crate::rig::Rig;

#[tokio::test(flavor = "multi_thread")]
async fn cluster_passes_the_storage_conformance_suites() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let [one, other] = ["", "a/b"].map(|name| {
        let name = name.parse().unwrap();
        let tiers = &rig.node("b").tiers;
        (tiers.cas(&name), tiers.action_cache(&name))
    });
    conformance::cas(Arc::clone(&one.0)).await;
    conformance::action_cache(Arc::clone(&one.1)).await;
    conformance::isolation(one, other).await;
}
