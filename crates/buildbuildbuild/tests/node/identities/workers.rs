//! External workers on real nodes. `rights` plays a worker by hand, and `breaks` cuts its link. The
//! suite `external_workers` has Bazel, TLS and load balancers.

mod breaks;
mod docker;
mod findings;
mod pull_requests;
mod rights;
mod secrets;

use std::{
    fs,
    process::{Child, Command, Stdio},
};

use bbb_reapi::proto::{
    bytestream::{ReadRequest, byte_stream_client::ByteStreamClient},
    longrunning::{Operation, operation},
    reapi::{self, ExecuteResponse, execution_client::ExecutionClient},
};
use prost::Message as _;
use tempfile::TempDir;
use tonic::{Code, Streaming};

use super::PolicyFile;
use crate::rig::{Files, Node, files, until};

const POLICY: &str = "
[[rule]]
token = 'ci'
rights = ['execute', 'pages']
[[rule]]
token = 'fork'
rights = ['execute']
scope = 'forks'
workers = 'external'
[[rule]]
token = 'colleague'
rights = ['execute']
scope = 'colleagues'
workers = 'external'
share = true
[[rule]]
token = 'worker/forks'
rights = ['work']
scopes = ['forks', 'col*']
[[rule]]
token = 'worker/trusted'
rights = ['work']
share = true
[[rule]]
token = 'worker/macs'
rights = ['work']
pools = ['macs']
[[rule]]
token = 'worker/*'
rights = ['work']
";

/// A process of the subcommand `worker`, killed on drop.
struct Worker {
    child: Child,
    folder: TempDir,
}

impl Worker {
    fn spawn(address: &str, token: &str, flags: &[&str]) -> Self {
        Self::spawn_in(tempfile::tempdir().unwrap(), address, token, flags)
    }

    fn spawn_in(folder: TempDir, address: &str, token: &str, flags: &[&str]) -> Self {
        let child = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
            .env_clear()
            .env("BBB_TOKEN", token)
            .env("PATH", folder.path())
            .env("XDG_CONFIG_HOME", folder.path())
            .args([
                "worker",
                "--node_name=w",
                "--worker_slots=2",
                &format!("--server=grpc://{address}"),
            ])
            .arg(format!("--cache_dir={}", folder.path().join("store").display()))
            .args(flags)
            .stdout(Stdio::null())
            .stderr(fs::File::create(folder.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        Self { child, folder }
    }

    async fn start(address: &str, token: &str, flags: &[&str]) -> Self {
        let worker = Self::spawn(address, token, flags);
        assert!(
            until(|| worker.log().contains("Attached to the cluster")).await,
            "{}",
            worker.log()
        );
        worker
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap()
    }

    /// Waits for its exit. Returns the code and the last line of its log.
    async fn exit(&mut self) -> (Option<i32>, String) {
        for _ in 0..6 {
            until(|| self.child.try_wait().unwrap().is_some()).await;
        }
        let status = self.child.try_wait().unwrap().unwrap_or_else(|| panic!("{}", self.log()));
        (status.code(), self.log().lines().last().unwrap_or_default().to_owned())
    }

    /// Creates `name` in the folder that a running action sees as `/tmp`.
    fn signal_action(&self, name: &str) {
        let actions = fs::read_dir(self.folder.path().join("store/actions")).unwrap();
        let folders =
            actions.map(|entry| entry.unwrap().path().join("tmp")).filter(|it| it.exists());
        assert_eq!(folders.map(|it| fs::write(it.join(name), "").unwrap()).count(), 1);
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A script that prints a line, and ends after [`Worker::signal_action`] with `go`.
const WAITING: &str = "echo begun; until [ -e /tmp/go ]; do sleep 0.05; done; echo ended";

/// The updates of one operation.
struct Running(Streaming<Operation>);

impl Running {
    async fn start(node: &Node, script: &str, action: reapi::Action) -> Self {
        let request = node.signed(node.upload(&files([("in/put", "input")]), script, action).await);
        Self(ExecutionClient::new(node.channel()).execute(request).await.unwrap().into_inner())
    }

    /// Waits until the command runs, and follows its stdout through `node`.
    async fn stdout(&mut self, node: &Node) -> Log {
        loop {
            let any = self.0.message().await.unwrap().unwrap().metadata.unwrap();
            let resource_name =
                reapi::ExecuteOperationMetadata::decode(&*any.value).unwrap().stdout_stream_name;
            if !resource_name.is_empty() {
                let request = node.signed(ReadRequest { resource_name, ..Default::default() });
                return Log(ByteStreamClient::new(node.channel())
                    .read(request)
                    .await
                    .unwrap()
                    .into_inner());
            }
        }
    }

    async fn response(mut self) -> ExecuteResponse {
        loop {
            if let Some(operation::Result::Response(any)) =
                self.0.message().await.unwrap().unwrap().result
            {
                return ExecuteResponse::decode(&*any.value).unwrap();
            }
        }
    }
}

struct Log(Streaming<bbb_reapi::proto::bytestream::ReadResponse>);

impl Log {
    /// Reads up to a line's end, or to the end of the log.
    async fn line(&mut self) -> String {
        let mut text = String::new();
        while !text.ends_with('\n')
            && let Some(piece) = self.0.message().await.unwrap()
        {
            text += str::from_utf8(&piece.data).unwrap();
        }
        text
    }
}

fn worker_of(response: &ExecuteResponse) -> &str {
    let result = response.result.as_ref().unwrap_or_else(|| panic!("{response:?}"));
    &result.execution_metadata.as_ref().unwrap().worker
}

fn asking_for(name: &str, value: &str) -> reapi::Action {
    let property = reapi::platform::Property { name: name.into(), value: value.into() };
    reapi::Action {
        platform: Some(reapi::Platform { properties: vec![property] }),
        ..Default::default()
    }
}

impl PolicyFile {
    async fn node_without_slots(&self) -> Node {
        Node::start(&[&self.flags[0], &self.flags[1], "--recheck_every=0", "--worker_slots=0"])
            .await
    }
}

impl Node {
    async fn respond_to(&self, script: &str, action: reapi::Action) -> ExecuteResponse {
        self.response(self.upload(&Files::new(), script, action).await).await.unwrap()
    }
}

#[tokio::test]
async fn a_worker_runs_actions_with_inputs_and_outputs_of_all_sizes_and_distrust_covers_it() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node_without_slots().await;
    let _worker = Worker::start(node.address(), &node.new_token("worker/one"), &[]).await;
    let ci = node.new_token("ci");
    let mut inputs: Files =
        (0..300).map(|it| (format!("{}/{it}", it % 7), (it.to_string().into(), false))).collect();
    inputs.insert("large".into(), ((0..3 << 20).map(|it| (it % 251) as u8).collect(), false));
    let script = "cat large large large >rig.out; cat */* | wc -c; cksum <large";
    let request = node.acting_as(&ci).upload(&inputs, script, Default::default()).await;

    let response = node.response(request.clone()).await.unwrap();
    assert_eq!((worker_of(&response), response.cached_result), ("w@worker/one", false));
    assert_eq!(
        response.result.unwrap().output_files[0].digest.as_ref().unwrap().size_bytes,
        9 << 20
    );
    assert!(node.response(request.clone()).await.unwrap().cached_result);
    let member = Node::start(&[]).await;
    assert_eq!(
        node.execute(request.clone()).await.stdout,
        member.run(&inputs, script).await.stdout
    );
    assert_eq!(node.run(&Files::new(), "echo no >&2; exit 3").await.code, 3);

    let nodes = node.get("/nodes.json").await.1;
    assert!(nodes.contains("w@worker/one"), "{nodes}");
    assert_eq!(node.get("/nodes/w%40worker%2Fone").await.0, 200);
    assert!(node.get("/index.json").await.1.contains("buildbuildbuild worker --server=grpc://"));

    node.administer(&["distrust", "--identity=worker/one", "now"]);
    assert!(!node.response(request).await.unwrap().cached_result);
}

#[tokio::test]
async fn a_scope_runs_only_on_the_workers_for_it_and_they_run_nothing_else() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node().await;
    let [ci, fork, token] = ["ci", "fork", "worker/forks"].map(|name| node.new_token(name));
    let refused =
        node.acting_as(&fork).respond_to("true", Default::default()).await.status.unwrap();
    assert!(refused.message.contains("bbb-workers=external"), "{refused:?}");

    let _worker = Worker::start(node.address(), &token, &[]).await;
    for number in 0..5 {
        let script = format!("echo {number}");
        let response = node.acting_as(&fork).respond_to(&script, Default::default()).await;
        assert_eq!(worker_of(&response), "w@worker/forks");
        let response = node.acting_as(&ci).respond_to(&script, Default::default()).await;
        assert!(!response.cached_result && !worker_of(&response).contains('@'), "{response:?}");
    }
    let refused =
        node.respond_to("true", asking_for("worker-name", "w@worker/forks")).await.status.unwrap();
    assert!(refused.message.contains("its rule in the policy does not admit"), "{refused:?}");
}

#[tokio::test]
async fn a_result_leaves_its_scope_only_if_the_policy_trusts_its_worker() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node().await;
    let [ci, colleague] = ["ci", "colleague"].map(|name| node.new_token(name));
    for (name, on_main) in [("worker/forks", Code::NotFound), ("worker/trusted", Code::Ok)] {
        let _worker = Worker::start(node.address(), &node.new_token(name), &[]).await;
        let action = asking_for("worker-name", &format!("w@{name}"));
        let request = node.acting_as(&colleague).upload(&Files::new(), "true", action).await;
        assert!(!node.response(request.clone()).await.unwrap().cached_result);
        assert!(node.response(request.clone()).await.unwrap().cached_result);
        assert_eq!(
            node.acting_as(&ci).read_result("", request.action_digest.unwrap()).await,
            on_main
        );
    }
}

#[tokio::test]
async fn a_worker_of_a_pool_or_another_system_gets_only_actions_that_name_it() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node_without_slots().await;
    let _pooled = Worker::start(node.address(), &node.new_token("worker/macs"), &[]).await;
    let _mac = Worker::start(
        node.address(),
        &node.new_token("worker/mac"),
        &["--platform=OSFamily=macos"],
    )
    .await;
    let ci = node.new_token("ci");
    node.acting_as(&ci);
    assert_eq!(
        worker_of(&node.respond_to("true", asking_for("Pool", "macs")).await),
        "w@worker/macs"
    );
    assert_eq!(
        worker_of(&node.respond_to("true", asking_for("OSFamily", "macos")).await),
        "w@worker/mac"
    );
    let refused = node.respond_to("true", Default::default()).await;
    assert_eq!(refused.status.unwrap().code, Code::FailedPrecondition as i32);
}

#[tokio::test]
async fn any_node_serves_the_live_log_of_an_external_worker() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut nodes = policy.cluster("--worker_slots=0").await;
    let worker = Worker::start(nodes[1].address(), &nodes[1].new_token("worker/one"), &[]).await;
    let ci = nodes[0].new_token("ci");
    for node in &mut nodes {
        node.acting_as(&ci).await_text("/status.json", "\"members\": 3").await;
    }
    let mut running = Running::start(&nodes[0], WAITING, Default::default()).await;
    let mut log = running.stdout(&nodes[2]).await;
    assert_eq!(log.line().await, "begun\n");
    worker.signal_action("go");
    assert_eq!([log.line().await, log.line().await], ["ended\n", ""]);
    assert_eq!(worker_of(&running.response().await), "w@worker/one");
}

#[tokio::test]
async fn a_revoked_worker_exits_and_its_action_runs_elsewhere() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node_without_slots().await;
    let mut revoked = Worker::start(node.address(), &node.new_token("worker/one"), &[]).await;
    let ci = node.new_token("ci");
    let mut running = Running::start(node.acting_as(&ci), WAITING, Default::default()).await;
    assert_eq!(running.stdout(&node).await.line().await, "begun\n");
    let other = Worker::start(node.address(), &node.new_token("worker/two"), &[]).await;
    node.administer(&["token", "revoke", "worker/one"]);
    let (code, line) = revoked.exit().await;
    assert_eq!(code, Some(1));
    assert!(line.ends_with("refuses this worker: the token was revoked"), "{line}");
    assert_eq!(running.stdout(&node).await.line().await, "begun\n");
    other.signal_action("go");
    assert_eq!(worker_of(&running.response().await), "w@worker/two");
}

#[tokio::test]
async fn a_wrong_start_ends_with_one_line_that_names_the_cause() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let (node, open) = (policy.node_without_slots().await, Node::start(&["--allow_anyone"]).await);
    let [ci, macs] = ["ci", "worker/macs"].map(|name| node.new_token(name));
    for (address, token, flag, code, cause) in [
        (node.address(), "", "--loglevel=warn", 1, "a worker needs a token in BBB_TOKEN"),
        (node.address(), "bbb_wrong", "--loglevel=warn", 1, "the token is not known"),
        (
            node.address(),
            &ci,
            "--loglevel=warn",
            1,
            "the first rule for token:ci lacks the permission work",
        ),
        (node.address(), &macs, "--platform=Pool=gpu", 1, "does not list the pool \"gpu\""),
        (open.address(), &macs, "--loglevel=warn", 1, "the node has no --policy"),
        (node.address(), &macs, "--bucket=file:///b", 2, "--bucket is for a node"),
        ("build.invalid:1234", &macs, "--loglevel=warn", 2, "has no TLS"),
    ] {
        let mut worker = Worker::spawn(address, token, &[flag]);
        let (found, line) = worker.exit().await;
        assert!(found == Some(code) && line.contains(cause), "{cause}: {found:?} {}", worker.log());
    }
}
