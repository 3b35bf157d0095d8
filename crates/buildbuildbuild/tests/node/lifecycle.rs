//! A node from start to stop: readiness, draining, logs that cannot be written, and many
//! connections.

use std::{fs, process::Command, time::Duration};

use bbb_digest::{Digest, Function};
use bbb_reapi::{
    REQUEST_METADATA_HEADER, ToProto as _,
    proto::{
        bytestream::{WriteRequest, byte_stream_client::ByteStreamClient},
        longrunning::Operation,
        reapi::{self, execution_client::ExecutionClient},
    },
};
use futures::{channel::mpsc, stream};
use prost::Message as _;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream},
    time::{sleep, timeout},
};
use tonic::{
    Code, Streaming,
    metadata::MetadataValue,
    transport::{Channel, Endpoint},
};

use crate::rig::{Node, files};

const BINARY: &str = env!("CARGO_BIN_EXE_buildbuildbuild");
const DEADLINE: Duration = Duration::from_secs(60);

/// Starts a node through a shell, which reports the process id and runs `setup` first.
async fn start(setup: &str, flags: &[&str]) -> Node {
    let script = format!("echo pid $$\n{setup}\nexec \"$0\" \"$@\"");
    Node::start_by(&["bash", "-c", &script, BINARY], tempfile::tempdir().unwrap(), flags).await
}

fn address(node: &Node) -> &str {
    node.line("listens on ")["listens on ".len()..].split(';').next().unwrap()
}

fn terminate(node: &Node) {
    let pid = node.line("pid ")["pid ".len()..].parse().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), Signal::TERM).unwrap();
}

async fn connect(node: &Node) -> Channel {
    Endpoint::new(format!("http://{}", address(node))).unwrap().connect().await.unwrap()
}

/// The response to a GET on a new connection; empty if there is none.
async fn get(address: &str, path: &str) -> String {
    let mut response = String::new();
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        stream.read_to_string(&mut response).await
    };
    let _ = timeout(DEADLINE, exchange).await;
    response
}

async fn eventually(what: &str, is_met: impl AsyncFn() -> bool) {
    let polling = async {
        while !is_met().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(timeout(DEADLINE, polling).await.is_ok(), "timed out: {what}");
}

/// The message that uploads `content` whole.
fn write_request(content: &[u8]) -> WriteRequest {
    let digest: reapi::Digest = Digest::of(Function::Sha256, content).to_proto();
    WriteRequest {
        resource_name: format!(
            "uploads/{}/blobs/{}/{}",
            uuid::Uuid::nil(),
            digest.hash,
            digest.size_bytes
        ),
        write_offset: 0,
        finish_write: true,
        data: content.to_vec(),
    }
}

async fn upload(channel: &Channel, content: &[u8]) -> reapi::Digest {
    let mut client = ByteStreamClient::new(channel.clone());
    client.write(stream::iter([write_request(content)])).await.unwrap();
    Digest::of(Function::Sha256, content).to_proto()
}

/// Submits a script on a new connection. Returns the action's hash and its operation stream.
async fn submit(node: &Node, script: &str) -> (String, Streaming<Operation>) {
    let channel = connect(node).await;
    let arguments = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
    let command = reapi::Command { arguments, ..Default::default() };
    let action = reapi::Action {
        command_digest: Some(upload(&channel, &command.encode_to_vec()).await),
        input_root_digest: Some(Digest::of(Function::Sha256, b"").to_proto()),
        ..Default::default()
    };
    let digest = upload(&channel, &action.encode_to_vec()).await;
    let request =
        reapi::ExecuteRequest { action_digest: Some(digest.clone()), ..Default::default() };
    (digest.hash, ExecutionClient::new(channel).execute(request).await.unwrap().into_inner())
}

/// Follows an operation until it is done, or until its stream ends with an error.
async fn outcome(operations: &mut Streaming<Operation>) -> Result<(), Code> {
    loop {
        let next = timeout(DEADLINE, operations.message()).await.unwrap();
        if next.map_err(|status| status.code())?.unwrap().done {
            return Ok(());
        }
    }
}

/// An action that runs until `gate` is dropped. It needs `--sandbox=none`.
async fn running_action(node: &Node, gate: &tempfile::TempDir) -> (String, Streaming<Operation>) {
    let file = gate.path().join("running");
    let script =
        format!("echo $$ >{0}; while [ -e {0} ]; do /bin/sleep 0.05; done", file.display());
    fs::set_permissions(gate.path(), std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    let submitted = submit(node, &script).await;
    eventually("the action runs", async || fs::read(&file).is_ok_and(|pid| !pid.is_empty())).await;
    submitted
}

#[tokio::test]
async fn serves_while_draining_and_ends_queued_operations_with_unavailable() {
    let node = start("", &["--sandbox=none", "--drain_timeout=5m"]).await;
    let gate = tempfile::tempdir().unwrap();
    let (_, mut running) = running_action(&node, &gate).await;
    terminate(&node);
    let is_draining = async || get(address(&node), "/cluster").await.contains("\"draining\": true");
    eventually("the worker drains", is_draining).await;
    let health = get(address(&node), "/healthz").await;
    assert!(health.contains(" 503 ") && health.ends_with("stopping\n"), "{health}");
    let (_, mut queued) = submit(&node, "true").await;

    // This upload outlasts the running action, so the drain must wait for it too.
    let channel = connect(&node).await;
    let (messages, body) = mpsc::unbounded();
    let mut client = ByteStreamClient::new(channel.clone());
    let (written, ()) = tokio::join!(client.write(body), async {
        upload(&channel, b"a later call on the same connection").await;
        drop(gate);
        assert_eq!(outcome(&mut running).await, Ok(()));
        let has_left = async || get(address(&node), "/cluster").await.contains("\"workers\": []");
        eventually("the worker has left", has_left).await;
        messages.unbounded_send(write_request(b"slow")).unwrap();
        messages.close_channel();
    });
    assert_eq!(written.unwrap().into_inner().committed_size, 4);
    assert_eq!(outcome(&mut queued).await, Err(Code::Unavailable));
    eventually("the node exits", async || TcpStream::connect(address(&node)).await.is_err()).await;
}

#[tokio::test]
async fn kills_actions_at_the_drain_timeout_and_lets_the_client_retry() {
    let node = start("", &["--sandbox=none", "--drain_timeout=100ms"]).await;
    let gate = tempfile::tempdir().unwrap();
    let (hash, mut running) = running_action(&node, &gate).await;
    let name = running.message().await.unwrap().unwrap().name;
    let mut request = tonic::Request::new(reapi::WaitExecutionRequest { name });
    let tool_details = Some(reapi::ToolDetails { tool_name: "bazel".into(), ..Default::default() });
    let metadata = reapi::RequestMetadata { tool_details, ..Default::default() }.encode_to_vec();
    request
        .metadata_mut()
        .insert_bin(REQUEST_METADATA_HEADER, MetadataValue::from_bytes(&metadata));
    let mut bazel = ExecutionClient::new(connect(&node).await);
    let mut watched_by_bazel = bazel.wait_execution(request).await.unwrap().into_inner();
    terminate(&node);
    assert_eq!(outcome(&mut running).await, Err(Code::Unavailable));
    // NOT_FOUND makes Bazel call Execute again at once. After UNAVAILABLE it would first spend a
    // retry on WaitExecution.
    assert_eq!(outcome(&mut watched_by_bazel).await, Err(Code::NotFound));
    let log = node.log();
    assert!(
        log.lines().any(|line| line.contains("--drain_timeout") && line.contains(&hash)),
        "{log}"
    );
}

#[tokio::test]
async fn sigterm_is_a_result_of_the_action_only_while_the_node_is_not_stopping() {
    let node = start("", &["--sandbox=none"]).await;
    // 128 plus the number of SIGTERM.
    assert_eq!(node.run(&files([]), "kill $$").await.code, 143);
    let gate = tempfile::tempdir().unwrap();
    let (_, mut running) = running_action(&node, &gate).await;
    let action = fs::read_to_string(gate.path().join("running")).unwrap().trim().parse().unwrap();
    terminate(&node);
    eventually("the node drains", async || node.log().contains("Draining")).await;
    kill_process(Pid::from_raw(action).unwrap(), Signal::TERM).unwrap();
    assert_eq!(outcome(&mut running).await, Err(Code::Unavailable));
}

/// A node whose startup summary is not read. It is killed when this is dropped.
struct UnreadNode {
    child: std::process::Child,
    address: String,
    /// Keeps other tests off the port. The node can share it because this socket never listens.
    _reservation: TcpSocket,
    _folder: tempfile::TempDir,
}

impl UnreadNode {
    fn spawn(command: &mut Command) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let child = command
            .args(["--listen=127.0.0.1", "--autojoin_udp=false", "--worker_slots=0"])
            .arg(format!("--port={}", address.port()))
            .arg(format!("--cache_dir={}/store", folder.path().display()))
            .spawn()
            .unwrap();
        Self { child, address: address.to_string(), _reservation: socket, _folder: folder }
    }
}

impl Drop for UnreadNode {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test]
async fn refuses_connections_until_the_bucket_has_answered() {
    let bucket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = UnreadNode::spawn(
        Command::new(BINARY)
            .args(["--bucket=s3://builds", "--bind_host=127.0.0.1", "--advertise_host=127.0.0.1"])
            .arg(format!("--endpoint=http://{}", bucket.local_addr().unwrap()))
            .env_clear()
            .envs([
                ("AWS_ACCESS_KEY_ID", "id"),
                ("AWS_SECRET_ACCESS_KEY", "key"),
                ("AWS_REGION", "test"),
            ]),
    );
    let _unanswered = timeout(DEADLINE, bucket.accept()).await.unwrap().unwrap();
    assert!(TcpStream::connect(&node.address).await.is_err());
}

#[tokio::test]
async fn starts_and_reports_exit_codes_when_both_outputs_are_full() {
    let full = || fs::File::options().write(true).open("/dev/full").unwrap();
    let node = UnreadNode::spawn(
        Command::new(BINARY).arg("--loglevel=trace").stdout(full()).stderr(full()),
    );
    eventually("it is ready", async || get(&node.address, "/healthz").await.ends_with("ok\n"))
        .await;
    let refused = Command::new(BINARY).arg("--no_such_flag").stderr(full()).status().unwrap();
    assert_eq!(refused.code(), Some(2));
}

#[tokio::test]
async fn runs_actions_when_the_log_cannot_be_written() {
    for setup in ["exec 2>/dev/full", "exec 2> >(:); wait $!"] {
        let node = start(setup, &["--loglevel=trace"]).await;
        assert_eq!(node.run(&files([]), "echo done").await.stdout, "done\n", "{setup}");
    }
}

#[tokio::test]
async fn json_log_lines_have_no_duplicate_keys() {
    let node = start("", &["--log_format=json", "--loglevel=debug"]).await;
    node.run(&files([]), "true").await;
    let log = node.log();
    assert!(log.contains("\"span\""), "{log}");
    for line in log.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        // Parsing keeps only one of two equal keys.
        let parsed = serde_json::from_str::<serde_json::Value>(line).unwrap().to_string();
        assert_eq!(parsed.matches("\":").count(), line.matches("\":").count(), "{line}");
    }
}

#[tokio::test]
async fn serves_a_new_client_beside_thousands_of_silent_or_idle_connections() {
    const HTTP2_PREFACE_AND_SETTINGS: &[u8] =
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let count = std::env::var("BBB_CONNECTIONS").map_or(2_000, |count| count.parse().unwrap());
    let count = maximum.map_or(count, |files| (files / 2).min(count));
    for first_bytes in [b"", HTTP2_PREFACE_AND_SETTINGS] {
        let node = start("", &["--memory=256MiB"]).await;
        let mut open = Vec::new();
        for _ in 0..count {
            let mut stream = TcpStream::connect(address(&node)).await.unwrap();
            stream.write_all(first_bytes).await.unwrap();
            open.push(stream);
        }
        let is_served = async || get(address(&node), "/healthz").await.ends_with("ok\n");
        eventually("a new client is served", is_served).await;
        assert_eq!(node.run(&files([]), "echo done").await.stdout, "done\n");
    }
}
