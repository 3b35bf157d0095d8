//! Secrets on members and external workers. The suite `docker` searches all stored data for one.

use bbb_reapi::proto::reapi::{self, execution_client::ExecutionClient};
use tonic::Code;

use super::{super::ADMIN, PolicyFile, Running, WAITING, Worker, asking_for, worker_of};
use crate::rig::{Files, Node, TEST};

fn naming_token() -> reapi::Action {
    asking_for("env-secrets", "TOKEN")
}

async fn start(
    node: &Node,
    script: &str,
    action: reapi::Action,
    secrets: &str,
) -> tonic::Result<Running> {
    let mut request = node.signed(node.upload(&Files::new(), script, action).await);
    let header = "x-buildbuddy-platform.secret-env-overrides";
    request.metadata_mut().insert(header, secrets.parse().unwrap());
    Ok(Running(ExecutionClient::new(node.channel()).execute(request).await?.into_inner()))
}

#[tokio::test]
async fn an_action_gets_the_secrets_that_it_names_and_shares_no_run() {
    let node = Node::start(&["--worker_slots=2"]).await;
    let script = "[ $TOKEN != expired ] || sleep 999; [ $TOKEN$OTHER = valid ]";
    let missing = start(&node, script, naming_token(), "TOKEN=,OTHER=x").await.err().unwrap();
    assert_eq!(missing.code(), Code::FailedPrecondition);
    assert!(missing.message().contains("names TOKEN in env-secrets"), "{missing}");

    let mut stuck = start(&node, script, naming_token(), "TOKEN=expired").await.unwrap();
    stuck.stdout(&node).await;
    for (script, action, secrets, is_cached) in [
        (script, naming_token(), "TOKEN=valid,OTHER=x", false),
        (script, naming_token(), "TOKEN=rotated", true),
        ("[ x$TOKEN = x ]", reapi::Action::default(), "TOKEN=valid", false),
    ] {
        let response = start(&node, script, action, secrets).await.unwrap().response().await;
        assert_eq!((response.cached_result, response.result.unwrap().exit_code), (is_cached, 0));
    }
}

#[tokio::test]
async fn an_external_worker_needs_a_rule_for_secrets_and_masks_its_live_log() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(
        "rule = [{ token = 'plain', rights = 'work' }, { token = 'vault', rights = 'work', secrets = true }]",
    );
    let mut node = policy.node_without_slots().await;
    let [plain, vault] = ["plain", "vault"].map(|name| node.new_token(name));
    let _plain = Worker::start(node.address(), &plain, &[]).await;
    let node = node.acting_as(ADMIN);
    let script = format!("printf \"$TOKEN\\nhun\"; ({WAITING}) >&2; printf 'ter2 hun'");
    let run = async || start(node, &script, naming_token(), "TOKEN=hunter2").await.unwrap();
    let refusal = run().await.response().await.status.unwrap().message;
    assert!(refusal.contains("needs secrets = true in its rule"), "{refusal}");

    let worker = Worker::start(node.address(), &vault, &[]).await;
    let mut running = run().await;
    let mut log = running.stdout(node).await;
    assert_eq!(log.line().await, "***\n");
    worker.signal_action("go");
    assert_eq!(log.line().await, "*** hun");
    assert_eq!(worker_of(&running.response().await), "w@vault");
    assert!(run().await.response().await.cached_result);
}

#[tokio::test]
async fn the_report_of_a_test_is_masked_and_the_output_of_another_action_is_not() {
    let node = Node::start(&[]).await;
    for (kind, expected) in [(TEST, "<a>***</a>\n"), ("", "<a>x&amp;y</a>\n")] {
        let script = format!(r#"{kind} echo "<a>$TOKEN</a>" | sed 's/&/\&amp;/' >rig.out"#);
        let response =
            start(&node, &script, naming_token(), "TOKEN=x&y").await.unwrap().response().await;
        let expected = crate::rig::blob(&mut Vec::new(), expected.into());
        assert_eq!(response.result.unwrap().output_files[0].digest, Some(expected), "{kind}");
        assert_eq!(response.message, "");
    }
}

#[tokio::test]
async fn a_test_is_told_of_a_secret_that_it_does_not_name() {
    let node = Node::start(&[]).await;
    for action in [reapi::Action::default(), naming_token()] {
        let response =
            start(&node, TEST, action, "TOKEN=a,OTHER=b").await.unwrap().response().await;
        assert!(response.message.contains("env-secrets"), "{response:?}");
    }
}
