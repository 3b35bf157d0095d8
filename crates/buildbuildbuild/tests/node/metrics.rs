//! Checks `/metrics` of a running node, and the table in `docs/reference/metrics.md` against it.

use std::collections::{BTreeMap, BTreeSet};

use bbb_reapi::proto::reapi::{self, action_cache_client::ActionCacheClient};

use crate::rig::{Files, Node};

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
const TABLE_HEAD: &str = "| metric | labels | type | meaning |\n|---|---|---|---|\n";

/// The scheduling node of a cluster with a bucket exports every metric. It has looked an action up,
/// run it, served it from the cache, and run a failing one.
async fn scrape_after_use() -> String {
    let bucket = tempfile::tempdir().unwrap();
    let node = Node::start_member(bucket.path(), &[]).await;
    let request = node.upload(&Files::new(), "echo out", reapi::Action::default()).await;
    let lookup = reapi::GetActionResultRequest {
        action_digest: request.action_digest.clone(),
        ..Default::default()
    };
    ActionCacheClient::new(node.channel()).get_action_result(lookup).await.unwrap_err();
    node.execute(request.clone()).await;
    node.execute(request).await;
    node.run(&Files::new(), "exit 3").await;
    node.await_text(
        "/metrics",
        r#"bbb_rpc_seconds_count{code="OK",method="Execute",rpc_service="Execution",service="Execution"} 3"#,
    )
    .await
}

#[tokio::test]
async fn counts_results_apart_from_blobs_and_actions_by_outcome() {
    let page = scrape_after_use().await;
    for line in [
        r#"bbb_cache_requests_total{kind="result",op="get",result="hit",tier="all"} 1"#,
        r#"bbb_cache_requests_total{kind="result",op="get",result="miss",tier="all"} 2"#,
        r#"bbb_cache_requests_total{kind="blob",op="put",result="stored",tier="all"} 6"#,
        r#"bbb_actions_total{outcome="succeeded",pool=""} 1"#,
        r#"bbb_actions_total{outcome="failed",pool=""} 1"#,
        r#"bbb_actions_total{outcome="hit",pool=""} 1"#,
        r#"bbb_action_phase_seconds_count{phase="run",pool=""} 2"#,
        r#"bbb_rpc_seconds_count{code="NOT_FOUND",method="GetActionResult",rpc_service="ActionCache",service="ActionCache"} 1"#,
        r#"bbb_health{state="ok"} 1"#,
        r#"bbb_health{state="disk full"} 0"#,
        r#"bbb_finding{kind="no_worker",severity="critical"} 0"#,
    ] {
        assert!(page.lines().any(|found| found == line), "{line} in {page}");
    }
    // Prometheus and its operator set these labels for each target, and rename those of a metric.
    for line in page.lines().filter(|line| !line.contains("rpc_service=")) {
        for label in ["job", "instance", "namespace", "service", "pod", "container", "endpoint"] {
            assert!(
                !line.contains(&format!("{{{label}=")) && !line.contains(&format!(",{label}=")),
                "{line}"
            );
        }
    }
}

#[tokio::test]
async fn the_manual_lists_the_exported_metrics() {
    let table = table(&scrape_after_use().await);
    let manual = std::fs::read_to_string(MANUAL).unwrap();
    let (before, rest) = manual.split_once(TABLE_HEAD).unwrap();
    let (documented, after) = rest.split_at(rest.find("\n\n").unwrap() + 1);
    if std::env::var_os("BBB_UPDATE_DOCS").is_some() {
        return std::fs::write(MANUAL, [before, TABLE_HEAD, &table, after].concat()).unwrap();
    }
    assert!(
        documented == table,
        "docs/reference/metrics.md is outdated; run this test with BBB_UPDATE_DOCS=1:\n{table}"
    );
}

/// One row for each family of metrics.
fn table(page: &str) -> String {
    let mut rows = BTreeMap::new();
    for family in page.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        // The families of queues have no series while nothing is queued.
        let labels = lines.next().unwrap_or("{pool=\"\"}").split(['{', ',']).skip(1);
        let labels: BTreeSet<_> =
            labels.filter_map(|label| Some(label.split_once("=\"")?.0)).collect();
        let labels: Vec<_> = labels.into_iter().filter(|label| *label != "le").collect();
        let row = format!("| `{name}` | {} | {kind} | {help} |\n", labels.join(", "));
        assert!(rows.insert(name, row).is_none(), "{name} is exported twice");
    }
    rows.into_values().collect()
}
