//! A running action outlasts a broken link and the loss of the node that its worker has dialled. A
//! slow link carries little.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bbb_digest::{Digest, Function};
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};

use super::{POLICY, PolicyFile, Running, WAITING, Worker, worker_of};
use crate::rig::{Files, until};

/// Forwards connections. A change of the target leaves the open ones silent for ever, as a lost
/// network does.
struct Forwarder {
    address: String,
    target: Arc<watch::Sender<Option<String>>>,
    downloaded_bytes: Arc<AtomicUsize>,
    _task: JoinSet<()>,
}

impl Forwarder {
    async fn to(target: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let target = Arc::new(watch::Sender::new(Some(target.to_owned())));
        let targets = Arc::clone(&target);
        let downloaded_bytes = Arc::default();
        let count = Arc::clone(&downloaded_bytes);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                connections.spawn(forward(socket, targets.subscribe(), Arc::clone(&count)));
            }
        });
        Self { address, target, downloaded_bytes, _task: task }
    }
}

async fn forward(
    mut socket: TcpStream,
    mut target: watch::Receiver<Option<String>>,
    count: Arc<AtomicUsize>,
) {
    let Some(address) = target.borrow_and_update().clone() else { return };
    let Ok(mut node) = TcpStream::connect(address).await else { return };
    let ((mut from_worker, mut to_worker), (mut from_node, mut to_node)) =
        (socket.split(), node.split());
    let download = async {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from_node.read(&mut buffer).await {
            count.fetch_add(len, Ordering::Relaxed);
            to_worker.write_all(&buffer[..len]).await?;
        }
        io::Result::Ok(())
    };
    tokio::select! {
        _ = io::copy(&mut from_worker, &mut to_node) => {}
        _ = download => {}
        _ = target.changed() => std::future::pending().await,
    }
}

#[tokio::test]
async fn an_action_that_ends_during_a_break_is_not_run_again() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node_without_slots().await;
    let link = Forwarder::to(node.address()).await;
    let worker = Worker::start(&link.address, &node.new_token("worker/one"), &[]).await;
    let ci = node.new_token("ci");
    let mut running = Running::start(node.acting_as(&ci), WAITING, Default::default()).await;
    assert_eq!(running.stdout(&node).await.line().await, "begun\n");
    // A second run, here or there, would wait for ever.
    let _idle = Worker::start(node.address(), &node.new_token("worker/two"), &[]).await;

    link.target.send_replace(None);
    worker.signal_action("go");
    assert!(until(|| worker.log().contains("Failed to attach")).await, "{}", worker.log());
    link.target.send_replace(Some(node.address().to_owned()));
    assert_eq!(worker_of(&running.response().await), "w@worker/one");
    // A result is served only with its stdout.
    assert!(
        Running::start(&node, WAITING, Default::default()).await.response().await.cached_result
    );
}

#[tokio::test]
async fn a_worker_downloads_only_the_changed_chunks_of_a_large_input() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let [mut node, _second, _third] = policy.cluster("--worker_slots=0").await;
    let link = Forwarder::to(node.address()).await;
    let _worker = Worker::start(&link.address, &node.new_token("worker/one"), &[]).await;
    let ci = node.new_token("ci");
    let mut large: Vec<u8> = (0..3_u32 << 17)
        .flat_map(|it| Digest::of(Function::Sha256, &it.to_le_bytes()).hash().to_vec())
        .collect();
    let mut downloads = Vec::new();
    for edit in [1 << 20, 9 << 20] {
        large.insert(edit, 0);
        let inputs = Files::from([("large".into(), (large.clone(), false))]);
        let ran = node.acting_as(&ci).run(&inputs, "sha256sum <large").await;
        assert!(
            ran.stdout.starts_with(&*Digest::of(Function::Sha256, &large).hex().to_string()),
            "{}",
            ran.stdout
        );
        downloads.push(link.downloaded_bytes.swap(0, Ordering::Relaxed));
    }
    assert!(downloads[0] > 12 << 20 && downloads[1] < 5 << 20, "{downloads:?}");
}

#[tokio::test]
async fn an_action_outlasts_the_node_that_its_worker_has_dialled() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    // The oldest member schedules, so its loss also changes the scheduler.
    let [first, mut second, third] = policy.cluster("--worker_slots=0").await;
    let link = Forwarder::to(first.address()).await;
    let worker = Worker::start(&link.address, &first.new_token("worker/one"), &[]).await;
    let ci = first.new_token("ci");
    second.acting_as(&ci).await_text("/status.json", "\"members\": 3").await;
    let mut running = Running::start(&second, WAITING, Default::default()).await;
    assert_eq!(running.stdout(&second).await.line().await, "begun\n");

    drop(first);
    worker.signal_action("go");
    link.target.send_replace(Some(third.address().to_owned()));
    let response = running.response().await;
    assert_eq!(worker_of(&response), "w@worker/one");
    assert!(
        Running::start(&second, WAITING, Default::default()).await.response().await.cached_result
    );
}

#[tokio::test]
async fn a_stopping_worker_finishes_its_action() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node_without_slots().await;
    let mut worker = Worker::start(node.address(), &node.new_token("worker/one"), &[]).await;
    let ci = node.new_token("ci");
    let mut running = Running::start(node.acting_as(&ci), WAITING, Default::default()).await;
    assert_eq!(running.stdout(&node).await.line().await, "begun\n");
    let pid = rustix::process::Pid::from_child(&worker.child);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    node.await_text("/nodes", "Leaving").await;
    worker.signal_action("go");
    assert_eq!(worker_of(&running.response().await), "w@worker/one");
    assert_eq!(worker.exit().await.0, Some(0), "{}", worker.log());
}
