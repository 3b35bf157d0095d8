//! In a large cluster, only the leader and the nodes with clients hear of each pending entry. The
//! others are *quiet*, and still serve it.

use bbb_node_rpc::PeerTimeouts;
use tokio::time::timeout;

use super::*;

/// "a" leads. The replica of an entry of "c" goes to "d".
const LARGE: [&str; 9] = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];

/// A call to a hung node outlasts the test, so a test that ends has made none.
const NEVER: Duration = Duration::from_hours(1);

/// Nine writers whose entries stay pending.
async fn large_cluster(with_clients: &[&str]) -> Rig {
    let patient = PeerTimeouts {
        ping_after: NEVER,
        pending: NEVER,
        hint_batch: NEVER,
        ..scaled_timeouts(20)
    };
    let mut rig = Rig::with(&[], patient).await;
    for name in LARGE {
        rig.add_node(name, true).await;
    }
    rig.meet();
    introduce_all(&rig).await;
    for name in LARGE {
        rig.node(name).peers.choose_listening(with_clients.contains(&name));
    }
    introduce_all(&rig).await;
    for name in LARGE {
        rig.node(name).faulty.set(Faults { full: true, ..Faults::default() });
    }
    rig
}

async fn introduce_all(rig: &Rig) {
    join_all(LARGE.map(|name| rig.introduce(name))).await;
}

async fn write_both(node: &Node, blob: &(Digest, Bytes), exit_code: i32) {
    write(node, blob).await;
    node.results().put(blob.0, result(exit_code)).await.unwrap();
}

async fn assert_finds_both(node: &Node, blob: &(Digest, Bytes), expected_code: i32) {
    let absent = super::blob(10).0;
    assert_eq!(node.cas().find_missing(&[blob.0, absent]).await.unwrap(), [absent]);
    assert_eq!(node.peers.pending_by_hash(&instance(), blob.0).await, Some(blob.0));
    assert_eq!(exit_code(node, blob.0).await, Some(expected_code), "on {}", node.name());
    assert_eq!(exit_code(node, absent).await, None);
    node.read(blob).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_write_nor_its_lookup_calls_the_quiet_nodes() {
    let rig = large_cluster(&[]).await;
    let written = rig.blob_of(&["e", "f"], 100);
    for name in ["b", "e", "f", "g", "h", "i"] {
        rig.node(name).link.set(State::Hung);
    }
    let calls = async {
        write_both(rig.node("c"), &written, 1).await;
        assert_finds_both(rig.node("b"), &written, 1).await;
    };
    timeout(Duration::from_secs(60), calls).await.expect("no hung node is called");
}

#[tokio::test(flavor = "multi_thread")]
async fn quiet_nodes_serve_the_newest_entries_of_listeners_and_of_each_other() {
    let rig = large_cluster(&["b"]).await;
    let large = rig.blob_of(&["h", "i"], 300_000);
    for (code, writer) in (1..).zip(["a", "b", "c", "g"]) {
        let small = blob(100);
        write_both(rig.node(writer), &small, code).await;
        write_both(rig.node(writer), &large, code).await;
        for name in LARGE.into_iter().filter(|name| *name != writer) {
            assert_finds_both(rig.node(name), &small, code).await;
            assert_finds_both(rig.node(name), &large, code).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_listener_a_quiet_node_asks_the_writers() {
    let rig = large_cluster(&[]).await;
    rig.kill("a");
    let written = blob(100);
    write_both(rig.node("c"), &written, 1).await;
    assert_finds_both(rig.node("g"), &written, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_gets_clients_misses_nothing_and_then_needs_no_other_listener() {
    let rig = large_cluster(&[]).await;
    let g = rig.node("g");
    let [before, meanwhile, after] = [blob(100), blob(100), blob(100)];
    write_both(rig.node("c"), &before, 1).await;
    g.peers.choose_listening(true);
    write_both(rig.node("c"), &meanwhile, 2).await;
    assert_finds_both(g, &meanwhile, 2).await;
    rig.introduce("g").await;
    write_both(rig.node("c"), &after, 3).await;
    for name in ["a", "b", "e", "f", "h", "i"] {
        rig.node(name).link.set(State::Hung);
    }
    for (blob, code) in [(before, 1), (after, 3)] {
        let lookups = assert_finds_both(g, &blob, code);
        timeout(Duration::from_secs(60), lookups).await.expect("no hung node is called");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_node_finds_a_needed_blob_that_its_listener_has_missed() {
    let rig = large_cluster(&[]).await;
    let (g, written) = (rig.node("g"), blob(100));
    rig.node("a").link.set(State::Cut);
    write(rig.node("c"), &written).await;
    rig.node("a").link.set(State::Whole);
    let index = g.peers.with_pending_index(Arc::clone(&g.bucket).index().unwrap());
    index.catch_up(&instance(), &[written.0]).await.unwrap();
    assert_eq!(g.cas().find_missing(&[written.0]).await.unwrap(), []);
}
