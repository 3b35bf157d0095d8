//! A policy file on real nodes: tokens, rights and reloads. The suite `identities` has issuers,
//! browsers and Bazel.

mod mistakes;
mod rechecks;
mod reuse;
mod scopes;
mod workers;

use std::{fs, process::Command, time::Duration};

use bbb_access::{Rights, TokenHash};
use bbb_reapi::proto::{
    longrunning::{CancelOperationRequest, operations_client::OperationsClient},
    reapi::{self, action_cache_client::ActionCacheClient, execution_client::ExecutionClient},
};
use tempfile::TempDir;
use tonic::Code;

use crate::rig::{Files, Node, blob};

/// The value of `--required_header`.
const ADMIN: &str = "root-of-all";
const POLICY: &str = "
[[rule]]
token = 'ci'
instances = ['']
rights = ['upload', 'execute']
[[rule]]
token = 'dev/*'
rights = ['execute']
[[rule]]
token = 'fork'
rights = ['upload', 'execute']
scope = 'forks'
[[rule]]
token = 'colleague'
rights = ['upload', 'execute', 'network']
scope = 'colleagues'
share = true
[[rule]]
token = 'scraper'
rights = ['metrics']
";

/// A policy file, and the flags that name it.
struct PolicyFile {
    folder: TempDir,
    flags: [String; 2],
}

impl PolicyFile {
    fn new(text: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let policy = format!("--policy={}/policy.toml", folder.path().display());
        let file =
            Self { folder, flags: [policy, format!("--required_header=x-build-key={ADMIN}")] };
        file.write(text);
        file
    }

    fn write(&self, text: &str) {
        fs::write(self.folder.path().join("policy.toml"), text).unwrap();
    }

    async fn node(&self) -> Node {
        Node::start(&[&self.flags[0], &self.flags[1], "--recheck_every=0"]).await
    }

    /// Three members of one cluster, named `a`, `b` and `c`.
    async fn cluster(&self, flag: &str) -> [Node; 3] {
        let bucket = self.folder.path().join("bucket");
        fs::create_dir(&bucket).unwrap();
        let member = async |own: &[&str]| {
            Node::start_member(&bucket, &[&[&*self.flags[0], &self.flags[1], flag], own].concat())
                .await
        };
        let first = member(&["--node_name=a"]).await;
        let join = first.join_flag();
        [first, member(&["--node_name=b", &join]).await, member(&["--node_name=c", &join]).await]
    }
}

impl Node {
    fn acting_as(&mut self, token: &str) -> &Self {
        self.token = Some(token.to_owned());
        self
    }

    fn administer(&self, arguments: &[&str]) -> String {
        let output = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
            .env_clear()
            .args(arguments)
            .args([
                format!("--header=x-build-key={ADMIN}"),
                format!("--server=grpc://{}", self.address()),
            ])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn new_token(&self, name: &str) -> String {
        self.administer(&["token", "create", name]).trim().to_owned()
    }

    async fn write_result(&self, action: reapi::Digest) -> Code {
        let update = reapi::UpdateActionResultRequest {
            action_digest: Some(action),
            action_result: Some(reapi::ActionResult::default()),
            ..Default::default()
        };
        code(ActionCacheClient::new(self.channel()).update_action_result(self.signed(update)).await)
    }

    async fn read_result(&self, instance: &str, action: reapi::Digest) -> Code {
        let get = reapi::GetActionResultRequest {
            instance_name: instance.to_owned(),
            action_digest: Some(action),
            ..Default::default()
        };
        code(ActionCacheClient::new(self.channel()).get_action_result(self.signed(get)).await)
    }

    /// Waits for as long as a change may take to reach all nodes.
    async fn await_read(&self, name: &str, expected: Code) {
        let polling = async {
            while self.read_result("", action(name)).await != expected {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        assert!(
            tokio::time::timeout(Duration::from_secs(10), polling).await.is_ok(),
            "{expected:?}"
        );
    }
}

fn code<T>(result: tonic::Result<T>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

fn action(name: &str) -> reapi::Digest {
    blob(&mut Vec::new(), name.into())
}

#[tokio::test]
async fn a_refused_command_says_what_it_lacks() {
    let policy = PolicyFile::new(POLICY);
    let node = policy.node().await;
    let checkout = tempfile::tempdir().unwrap();
    assert!(
        Command::new("git").args(["init", "-q"]).arg(checkout.path()).status().unwrap().success()
    );
    let refusal = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"));
        command.env_clear().env("HOME", policy.folder.path()).current_dir(checkout.path());
        command.env("BBB_SERVER", format!("grpc://{}", node.address()));
        String::from_utf8(command.args(arguments).output().unwrap().stderr).unwrap()
    };
    let said = refusal(&["report", &format!("--header=x-build-key={}", node.new_token("ci"))]);
    assert!(said.contains("token:ci lacks the permission pages"), "{said}");
    let said = refusal(&["run", "--", "true"]);
    assert!(said.contains("`buildbuildbuild login`"), "{said}");
}

#[tokio::test]
async fn a_token_is_made_and_revoked_on_one_node_and_obeyed_on_all() {
    let policy = PolicyFile::new(POLICY);
    let mut nodes = policy.cluster("--recheck_every=0").await;
    let token = nodes[0].new_token("ci");
    for node in &mut nodes {
        assert_eq!(node.acting_as(&token).read_result("", action("a")).await, Code::NotFound);
        assert_eq!(node.read_result("other", action("a")).await, Code::PermissionDenied);
    }
    nodes[1].administer(&["token", "revoke", "ci"]);
    for node in &nodes {
        node.await_read("a", Code::Unauthenticated).await;
    }
}

#[tokio::test]
async fn a_changed_policy_applies_and_a_wrong_one_leaves_the_old_in_force() {
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node().await;
    let scraper = node.new_token("scraper");
    assert_eq!(node.acting_as(&scraper).read_result("", action("a")).await, Code::PermissionDenied);

    policy.write(&POLICY.replace("metrics", "read"));
    node.await_read("a", Code::NotFound).await;
    policy.write(&POLICY.replace("metrics", "reed"));
    assert!(
        crate::rig::until(|| node.log().contains("line 20: \\\"reed\\\"")).await,
        "{}",
        node.log()
    );
    assert_eq!(node.read_result("", action("a")).await, Code::NotFound);
}

/// A unit test makes sure that every route for operators has a rule, and another that every page
/// has one.
#[tokio::test]
async fn each_route_opens_for_its_right_and_for_no_other() {
    let names = Rights::NAMED.map(|(name, _)| name);
    let tokens =
        names.map(|name| format!("{name} = '{}'\n", TokenHash::of(&format!("bbb_{name}"))));
    let rules = names.map(|name| format!("[[rule]]\ntoken = '{name}'\nrights = '{name}'\n"));
    let policy = PolicyFile::new(&format!("[tokens]\n{}{}", tokens.concat(), rules.concat()));
    let mut node = policy.node().await;
    let routes = [
        ("metrics", "GET /metrics, GET /api/v1/scale"),
        ("internet", "GET /cluster/addresses"),
        ("execute", "PUT /images/pin, PUT /images/pull"),
        ("pages", "GET /cluster, GET /status, GET /status.json, GET /distrust, GET /why"),
        (
            "pages",
            "GET /index.json, GET /i.json, GET /search.json, GET /data.json, GET /queue.json",
        ),
        ("admin", "PUT /distrust, DELETE /distrust, PUT /forget, GET /tokens.json"),
        ("admin", "GET /distrust/writer, PUT /distrust/writer, DELETE /distrust/writer"),
        ("admin", "GET /access/tokens, PUT /access/tokens, DELETE /access/tokens"),
    ];
    for (needed, route) in
        routes.into_iter().flat_map(|(it, all)| all.split(", ").map(move |route| (it, route)))
    {
        let (method, path) = route.split_once(' ').unwrap();
        node.token = None;
        assert_eq!(node.request(method, path).await.0, 401, "{route} without a token");
        for right in names {
            let (status, body) =
                node.acting_as(&format!("bbb_{right}")).request(method, path).await;
            assert_eq!(
                [401, 403].contains(&status),
                right != needed,
                "{route} with {right}: {status} {body}"
            );
            assert!(right == needed || body.contains(needed), "{route} with {right}: {body}");
        }
    }
}

#[tokio::test]
async fn only_its_owner_or_an_administrator_cancels_and_a_revoked_token_ends_no_call() {
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node().await;
    let (owner, other) = (node.new_token("dev/one"), node.new_token("dev/two"));
    let mut operations = OperationsClient::new(node.channel());
    for canceller in [&other, &owner, ADMIN] {
        let request =
            node.acting_as(&owner).upload(&Files::new(), "sleep 600", Default::default()).await;
        let mut client = ExecutionClient::new(node.channel());
        let mut updates = client.execute(node.signed(request)).await.unwrap().into_inner();
        let name = updates.message().await.unwrap().unwrap().name;
        if canceller == ADMIN {
            node.administer(&["token", "revoke", "dev/one"]);
            node.await_read("a", Code::Unauthenticated).await;
        }
        let cancel = node.acting_as(canceller).signed(CancelOperationRequest { name });
        let answer = code(operations.cancel_operation(cancel).await);
        if canceller == other {
            assert_eq!(answer, Code::PermissionDenied);
            continue;
        }
        assert_eq!(answer, Code::Ok);
        while !updates.message().await.unwrap().unwrap().done {}
    }
}
