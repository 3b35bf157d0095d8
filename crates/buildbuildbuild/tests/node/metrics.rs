//! Checks the table in `docs/metrics.md` against the `/metrics` page of a running node.

use std::{collections::BTreeSet, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::rig::Node;

const REFERENCE: &str = include_str!("../../../../docs/metrics.md");
const DEADLINE: Duration = Duration::from_secs(90);

#[tokio::test]
async fn documented_metrics_equal_the_exported_ones() {
    // The scheduling node of a cluster with a bucket exports every metric.
    let dir = tempfile::tempdir().unwrap();
    let bucket = format!("--bucket=file://{}", dir.path().display());
    let flags = [&bucket, "--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
    let node = Node::start(&flags).await;
    let page = timeout(DEADLINE, scrape_once_scheduling(&node)).await;
    let page = page.unwrap_or_else(|_| panic!("the node does not schedule: {}", node.log()));

    let exported: BTreeSet<_> =
        page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
    let documented: BTreeSet<_> = REFERENCE.lines().filter_map(name_and_type).collect();
    let undocumented = &exported - &documented;
    assert!(undocumented.is_empty(), "missing from docs/metrics.md: {undocumented:?}");
    let absent = &documented - &exported;
    assert!(absent.is_empty(), "missing from /metrics: {absent:?}");
}

/// Parses a row of the table of metrics. The name is returned without its labels.
fn name_and_type(row: &str) -> Option<(&str, &str)> {
    let mut cells = row.strip_prefix("| `")?.split('|');
    let name = cells.next()?.split(['`', '{']).next()?;
    Some((name, cells.next()?.trim()))
}

/// Polls `/metrics` until it includes the scheduler's metrics.
async fn scrape_once_scheduling(node: &Node) -> String {
    loop {
        let mut stream = TcpStream::connect(node.address()).await.unwrap();
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).await.unwrap();
        if page.contains("buildbuildbuild_queued_operations") {
            return page;
        }
        sleep(Duration::from_millis(20)).await;
    }
}
