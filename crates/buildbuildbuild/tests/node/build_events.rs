//! The Build Event Service of real nodes, with a client that behaves like Bazel.
//!
//! `script::build(tests)` makes a start event, six events per test and a finish event.
//! `script::requests` adds one request that ends the stream. Each request gets one acknowledgement.
//!
//! `BBB_ROUNDS` sets the number of kills, and `BBB_EVENTS` the length of the long stream.

use std::{path::Path, sync::Arc, time::Duration};

use bbb_build_events::{
    Build, Builds, Omitted, Outcome,
    proto::{
        CommandLine, Event, Request, Response,
        command_line::{Flag, Flags, Section},
        event::Payload,
    },
    script,
};
use futures::{Stream, StreamExt as _, stream};
use object_store::local::LocalFileSystem;
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tonic::{Code, Streaming, client::Grpc};
use tonic_prost::ProstCodec;

use crate::rig::Node;

const ID: &str = "7f3b1c52-0000-4000-8000-000000000001";
const METHOD: &str = "/google.devtools.build.v1.PublishBuildEvent/PublishBuildToolEventStream";

fn count(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |count| count.parse().unwrap())
}

/// Starts a node on `bucket`. With `restarted`, kills that node first and reuses its store.
async fn node(bucket: &Path, restarted: Option<Node>) -> Node {
    let bucket = format!("--bucket=file://{}", bucket.display());
    let loopback = ["--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
    let flags = [&[&bucket, "--sandbox=none", "--memory=256MiB"][..], &loopback].concat();
    match restarted {
        Some(node) => node.restart(&flags).await,
        None => Node::start(&flags).await,
    }
}

async fn publish(
    node: &Node,
    requests: impl Stream<Item = Request> + Send + 'static,
) -> tonic::Result<Streaming<Response>> {
    let mut client = Grpc::new(node.channel());
    client.ready().await.unwrap();
    let mut request = tonic::Request::new(requests);
    request.metadata_mut().insert("x-key", "right".parse().unwrap());
    let answer = client.streaming(request, METHOD.parse().unwrap(), ProstCodec::default()).await;
    answer.map(tonic::Response::into_inner)
}

/// Reads acknowledgements until the stream ends, checks their sequence numbers, and counts them in
/// `acked`.
async fn count_acks(acks: &mut Streaming<Response>, acked: &mut u64) -> tonic::Result<()> {
    while let Some(ack) = acks.message().await? {
        *acked += 1;
        assert_eq!((ack.sequence, &*ack.stream.unwrap().invocation_id), (*acked, ID));
    }
    Ok(())
}

async fn page(node: &Node, path: &str) -> String {
    let mut connection = TcpStream::connect(node.address()).await.unwrap();
    let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", node.address());
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

/// Waits until the bucket alone has the whole build. On a slow disk, some events wait in a local
/// spool first.
async fn stored(bucket: &Path) -> Arc<Build> {
    let store = LocalFileSystem::new_with_prefix(bucket).unwrap();
    let store = object_store::prefix::PrefixStore::new(store, "insight/v1");
    let builds = Builds::new(Arc::new(store), 64 << 20);
    for _ in 0..600 {
        let build = builds.get(ID).await.ok().flatten();
        match build.filter(|build| build.complete && build.omitted.missing_events == 0) {
            Some(build) => return build,
            None => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
    panic!("acknowledged events are not in the bucket");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn killed_nodes_neither_lose_nor_double_events() {
    let kills = count("BBB_ROUNDS", 10);
    let tests = 40 * kills;
    let from =
        |acked: u64| stream::iter(script::requests(ID, script::build(tests)).skip(acked as _));
    let bucket = tempfile::tempdir().unwrap();
    let mut receiver = node(bucket.path(), None).await;
    let mut other = node(bucket.path(), None).await;
    let mut acked = 0;
    for round in 0..kills {
        let paced = from(acked).take(200).then(|request| async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            request
        });
        let mut acks = publish(&receiver, paced.chain(stream::pending())).await.unwrap();
        acked += 1;
        assert_eq!(acks.message().await.unwrap().unwrap().sequence, acked);
        (receiver, other) = (other, node(bucket.path(), Some(receiver)).await);
        // Every third round leaves the remaining acknowledgements unread, so stored events are sent
        // again.
        if round % 3 > 0 {
            assert!(count_acks(&mut acks, &mut acked).await.is_err());
        }
    }
    count_acks(&mut publish(&receiver, from(acked)).await.unwrap(), &mut acked).await.unwrap();

    let build = stored(bucket.path()).await;
    assert_eq!((build.last_event, build.omitted), (acked, Omitted::default()));
    assert_eq!(build.log.head, (0..tests).map(|test| format!("{test}\n")).collect::<String>());
    assert_eq!(build.tests.iter().filter(|test| test.attempts.len() == 1).count(), tests);
    let third = node(bucket.path(), None).await;
    let page = page(&third, &format!("/i/{ID}/tests.json")).await;
    assert_eq!(serde_json::from_str::<Value>(&page).unwrap()["tests"]["total"], tests);
}

#[tokio::test]
async fn a_long_stream_with_an_event_of_100_mb_fits_in_memory() {
    let tests = count("BBB_EVENTS", 6000) / 6;
    let bucket = tempfile::tempdir().unwrap();
    let node = node(bucket.path(), None).await;
    let before = node.peak_memory_bytes();
    let huge = script::progress(&"123456789\n".repeat(10_000_000));
    let requests = script::requests(ID, [huge].into_iter().chain(script::build(tests)));
    let mut acks = publish(&node, stream::iter(requests)).await.unwrap();
    let mut acked = 0;
    count_acks(&mut acks, &mut acked).await.unwrap();

    let build = stored(bucket.path()).await;
    // The other four are the huge event, the start, the finish and the end of the stream.
    assert_eq!((acked, build.outcome), (6 * tests as u64 + 4, Outcome::Passed));
    assert!(build.omitted.oversize_events > 0 && build.log.head.starts_with("123456789\n"));
    let grown = node.peak_memory_bytes() - before;
    println!("the node's peak memory grew by {} MiB", grown >> 20);
    let metrics = page(&node, "/metrics").await;
    assert!(metrics.contains(&format!("bbb_bes_events_total {acked}\n")));
    metrics.lines().filter(|line| line.contains("ack_lag")).for_each(|line| println!("{line}"));
    assert!(grown < 100_000_000);
}

#[tokio::test]
async fn the_required_header_applies() {
    let requests = || stream::iter(script::requests(ID, script::build(0)));
    let node = Node::start(&["--required_header=x-key=other"]).await;
    let refusal = publish(&node, requests()).await.unwrap_err();
    assert_eq!(refusal.code(), Code::Unauthenticated);
    assert!(refusal.message().contains("--bes_header=x-key=VALUE"), "{refusal}");
    let node = node.restart(&["--required_header=x-key=right"]).await;
    let mut acked = 0;
    count_acks(&mut publish(&node, requests()).await.unwrap(), &mut acked).await.unwrap();
    assert_eq!(acked, 3);
}

#[tokio::test]
async fn why_answers_for_a_build_in_which_nothing_ran() {
    let node = Node::start(&[]).await;
    let requests = stream::iter(script::requests(ID, script::build(0)));
    count_acks(&mut publish(&node, requests).await.unwrap(), &mut 0).await.unwrap();
    node.await_text(&format!("/why?q={ID}"), "0 cached, 0 not cached\nNo actions").await;
}

/// Records a build whose client has a variable, and returns what the node shows as its value.
async fn fingerprint(node: &Node) -> String {
    let flag = Flag { name: "client_env".into(), value: "COLOR=red".into(), ..Flag::default() };
    let section = Section { flags: Some(Flags { flags: vec![flag] }), ..Section::default() };
    let line = CommandLine { label: "canonical".into(), sections: vec![section] };
    let mut events = Vec::from_iter(script::build(0));
    events.insert(1, Event { payload: Some(Payload::CommandLine(line)), ..Event::default() });
    let id = format!("build-{}", rand::random::<u64>());
    let requests = Vec::from_iter(script::requests(&id, events));
    let mut acks = publish(node, stream::iter(requests)).await.unwrap();
    while acks.message().await.unwrap().is_some() {}
    let details = node.await_text(&format!("/i/{id}/details.json"), "<redacted:").await;
    details.split("<redacted:").nth(1).unwrap().split('>').next().unwrap().to_owned()
}

#[tokio::test]
async fn fingerprints_are_equal_within_a_cache_and_differ_between_caches() {
    let bucket = tempfile::tempdir().unwrap();
    let first = node(bucket.path(), None).await;
    let of_bucket = fingerprint(&first).await;
    assert_eq!(fingerprint(&node(bucket.path(), None).await).await, of_bucket);

    let single = Node::start(&["--sandbox=none"]).await;
    let of_disk = fingerprint(&single).await;
    assert_ne!(of_disk, of_bucket);
    assert_eq!(fingerprint(&single.restart(&["--sandbox=none"]).await).await, of_disk);

    // As if a node that started at the same time had written last. Every later version must give
    // this fingerprint for this sample.
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released/fingerprint-key-1");
    std::fs::copy(sample, bucket.path().join("v1/meta/fingerprint-key")).unwrap();
    let expected = "e45036e0";
    assert_eq!(fingerprint(&node(bucket.path(), None).await).await, expected);
    let adopted = async { while fingerprint(&first).await != expected {} };
    tokio::time::timeout(Duration::from_mins(2), adopted).await.unwrap();
}
