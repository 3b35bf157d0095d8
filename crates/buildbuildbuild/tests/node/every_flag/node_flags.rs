//! The flags of a node that no test of a feature needs.

use std::{fs, process::Command, sync::mpsc};

use bbb_reapi::proto::{
    protobuf,
    reapi::{self, execution_client::ExecutionClient},
};
use tonic::Code;

use crate::{
    properties::action,
    rig::{Files, Node, files},
    servers::{http_server, registry},
};

const BINARY: &str = env!("CARGO_BIN_EXE_buildbuildbuild");

#[tokio::test]
async fn actions_get_the_default_timeout_and_no_more_than_the_maximum() {
    let node = Node::start(&["--action_timeout=1s", "--max_action_timeout=2m"]).await;
    let response = node.response(action(&node, "", "sleep 600").await).await.unwrap();
    assert_eq!(response.status.unwrap().code, Code::DeadlineExceeded as i32);
    for (seconds, expected) in [(120, None), (121, Some(Code::InvalidArgument))] {
        let timeout = Some(protobuf::Duration { seconds, nanos: 0 });
        let action = reapi::Action { timeout, ..Default::default() };
        let response = node.response(node.upload(&Files::new(), "true", action).await).await;
        assert_eq!(response.err().map(|status| status.code()), expected);
    }
}

#[tokio::test]
async fn actions_make_namespaces_only_where_that_is_allowed() {
    bbb_testing::needs!(Sandbox);
    for (flags, is_allowed) in [(&["--sandbox_nested_namespaces"][..], true), (&[], false)] {
        let done = Node::start(flags).await.run(&Files::new(), "unshare --user true").await;
        assert_eq!(done.code == 0, is_allowed, "{done:?}");
    }
}

#[tokio::test]
async fn an_action_gets_an_offered_device_if_it_asks() {
    if !rustix::process::geteuid().is_root() {
        return bbb_testing::skip("needs root");
    }
    // The device is another /dev/zero, in a folder that only the node sees.
    let script = "mount -t tmpfs -o mode=755 devices /dev/net; mknod -m 666 /dev/net/zero c 1 5; exec \"$0\" \"$@\"";
    let line = ["unshare", "--mount", "sh", "-ec", script, BINARY];
    let flags = ["--sandbox_device=/dev/net/zero"];
    let node = Node::start_by(&line, tempfile::tempdir().unwrap(), &flags).await;
    for (properties, expected) in [("sandbox-device=/dev/net/zero", "3\n"), ("", "0\n")] {
        let request = action(&node, properties, "head -c 3 /dev/net/zero | wc -c").await;
        assert_eq!(node.execute(request).await.stdout, expected);
    }
}

#[tokio::test]
async fn hard_links_do_not_displace_overlays() {
    let node = Node::start(&["--hard_link_inputs"]).await;
    let done = node.run(&files([("in", "input\n")]), "chmod u+w in; echo more >>in; cat in").await;
    assert_eq!(done.stdout, "input\nmore\n", "{done:?}");
}

#[tokio::test]
async fn a_preemptible_member_leaves_scheduling_to_another_and_fetches_one_file_at_a_time() {
    let bucket = tempfile::tempdir().unwrap();
    let flags = ["--preemptible", "--download_concurrency=1", "--bucket_size=1GiB"];
    let worker = Node::start_member(bucket.path(), &flags).await;
    assert!(
        worker.line("keeps everything").contains("longer within 1 GiB"),
        "{:?}",
        worker.summary
    );
    let flags = ["--node_name=lasting", "--worker_slots=0", &worker.join_flag()];
    let lasting = Node::start_member(bucket.path(), &flags).await;
    lasting.await_text("/status", "2 members; lasting schedules").await;
    let [one, two] = ["1", "2"].map(|digit| digit.repeat(1 << 20));
    let done = lasting.run(&files([("one", &one), ("two", &two)]), "cat one two | wc -c").await;
    assert_eq!(done.stdout, "2097152\n");
}

#[tokio::test]
async fn a_shorter_slot_wait_asks_for_more_slots() {
    for (flag, slots) in [("--slot_wait=1s", 4), ("--slot_wait=12h", 1)] {
        let node = Node::start(&[flag]).await;
        // Actions with the same output share an estimate.
        node.run(&Files::new(), "sleep 1; echo >rig.out").await;
        let mut streams = Vec::new();
        for number in 0..4 {
            let request = action(&node, "", &format!("sleep 600; echo {number} >rig.out")).await;
            streams.push(ExecutionClient::new(node.channel()).execute(request).await.unwrap());
        }
        let page = node.await_text("/api/v1/scale", r#""queued":3,"running":1"#).await;
        assert!(page.contains(&format!(r#""desired_slots":{slots},"#)), "{flag}: {page}");
    }
}

#[tokio::test]
async fn an_image_comes_from_a_mirror_with_its_login_and_only_by_digest() {
    bbb_testing::needs!(Sandbox);
    let origin = http_server(|_| ("404 No".into(), Vec::new()));
    let mirror = registry(Some("Basic Y2k6c2VjcmV0"));
    let config = tempfile::NamedTempFile::new().unwrap();
    let logins = serde_json::json!({"auths": {&mirror: {"username": "ci", "password": "secret"}}});
    fs::write(&config, logins.to_string()).unwrap();
    let node = Node::start(&[
        &format!("--allowed_images={origin}"),
        &format!("--registry_mirror={origin}=http://{mirror}"),
        &format!("--registry_config={}", config.path().display()),
        "--require_image_digests",
    ])
    .await;
    let (status, text) =
        node.request("PUT", &format!("/images/pin?image=docker://{origin}/a")).await;
    assert!(status == 200 && text.contains("/a@sha256:"), "{text}");
    let by_tag = action(&node, &format!("container-image=docker://{origin}/a"), "true").await;
    let refusal = node.response(by_tag).await.unwrap().status.unwrap().message;
    assert!(refusal.contains("this cluster requires a digest"), "{refusal}");
}

#[test]
fn the_name_of_the_bucket_goes_into_the_host() {
    let (sender, requests) = mpsc::channel();
    let proxy = http_server(move |head| {
        let _ended = sender.send(head.to_owned());
        ("403 No".into(), Vec::new())
    });
    let home = tempfile::tempdir().unwrap();
    let output = Command::new(BINARY)
        .args(["bucket", "check", "--bucket=s3://builds", "--virtual_hosted_style"])
        .arg(format!("--endpoint=http://{}", proxy.replace("127.0.0.1", "localhost")))
        .env_clear()
        .envs([("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")])
        .env("AWS_PROXY_URL", format!("http://{proxy}"))
        .env("HOME", home.path())
        .output()
        .unwrap();
    let request = requests.try_recv().unwrap_or_else(|_| panic!("{output:?}"));
    assert!(request.contains(" http://builds.localhost:"), "{request}");
}
