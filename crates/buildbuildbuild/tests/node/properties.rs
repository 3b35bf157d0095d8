//! Platform properties, from a client through admission and the scheduler into the sandbox.

use bbb_reapi::proto::reapi::{self, ExecuteRequest, execution_client::ExecutionClient};
use tonic::Code;

use crate::{
    findings::check,
    rig::{Files, Node},
};

/// Uploads a script with properties written as `name=value name=value`.
pub(crate) async fn action(node: &Node, properties: &str, script: &str) -> ExecuteRequest {
    let pairs = properties.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    let properties = pairs
        .map(|(name, value)| reapi::platform::Property { name: name.into(), value: value.into() })
        .collect();
    let action =
        reapi::Action { platform: Some(reapi::Platform { properties }), ..Default::default() };
    node.upload(&Files::new(), script, action).await
}

pub(crate) async fn stdout(node: &Node, properties: &str, script: &str) -> String {
    let done = node.execute(action(node, properties, script).await).await;
    assert_eq!(done.code, 0, "{done:?}");
    done.stdout
}

#[tokio::test]
async fn runs_actions_with_the_properties_of_other_servers() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[]).await;
    let hints = "OSFamily=Linux Pool=default dockerPrivileged=False persistentWorkerKey=ab \
                 resources:cpu=1 resources:memory=100 unixUID=1000 dockerUser=build container-registry-password=x";
    assert_eq!(stdout(&node, hints, "id -u; id -un").await, "1000\nbuild\n");
    let uses_32_mib = "dd if=/dev/zero bs=32M count=1 | wc -c";
    assert_eq!(stdout(&node, "EstimatedMemory=4M", uses_32_mib).await, "33554432\n");
}

#[tokio::test]
async fn obeys_what_other_servers_define_and_names_what_it_ignores() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[]).await;
    let properties = "dockerAddCapabilities=SYS_PTRACE execroot-path=/src max-cores=1 max-mem=500000000 \
                      recycle-runner=true use-self-hosted-executors=true cache-silo-key=1";
    // PTRACE_SEIZE of a child.
    let script = "pwd; nproc; python3 -c 'import ctypes, subprocess; \
                  print(ctypes.CDLL(None).ptrace(0x4206, subprocess.Popen([\"sleep\", \"600\"]).pid, 0, 0))'";
    let done = node.execute(action(&node, properties, script).await).await;
    assert_eq!(done.stdout, "/src\n1\n0\n", "{done:?}");
    let ignored = "ignored platform properties: recycle-runner, use-self-hosted-executors";
    assert_eq!(done.message, ignored);
    assert_eq!(stdout(&node, "max-cores=9999", "echo not reserved").await, "not reserved\n");

    let script = "trap 'sleep 3; exit 7' TERM; sleep 600 & wait";
    let request = action(&node, "default-timeout=1s termination-grace-period=30s", script).await;
    let response = node.response(request).await.unwrap();
    assert_eq!(response.status.unwrap().code, Code::DeadlineExceeded as i32);
    assert_eq!(response.result.unwrap().exit_code, 7);
}

#[tokio::test]
async fn a_property_in_a_header_is_obeyed_logged_or_refused() {
    let node = Node::start(&[]).await;
    // All that the node sends about the action.
    let execute = async |request: &ExecuteRequest, name: &'static str, value: &str| {
        let mut request = tonic::Request::new(request.clone());
        request.metadata_mut().insert(name, value.parse().unwrap());
        let mut stream = ExecutionClient::new(node.channel()).execute(request).await?.into_inner();
        let mut text = String::new();
        while let Some(operation) = stream.message().await? {
            text += &String::from_utf8_lossy(&prost::Message::encode_to_vec(&operation));
        }
        Ok::<_, tonic::Status>(text)
    };
    let request = action(&node, "network=off", "true").await;
    execute(&request, "x-buildbuddy-platform.dockernetwork", "off").await.unwrap();
    // The result is cached now, and was not made in this image.
    for (name, value) in [
        ("x-buildbuddy-platform.container-image", "docker://hunter"),
        ("x-buildbuddy-platform", "container-image=docker://hunter"),
    ] {
        let refusal = execute(&request, name, value).await.unwrap_err();
        assert_eq!(refusal.code(), Code::InvalidArgument);
        let text = refusal.message();
        assert!(text.contains("platform.container-image") && !text.contains("hunter"), "{text}");
    }
    let endless = action(&node, "", "sleep 600").await;
    let text = execute(&endless, "x-buildbuddy-platform.default-timeout", "100ms").await.unwrap();
    assert!(text.contains("its timeout of 100ms"), "{text}");
    let request = action(&node, "", "true").await;
    execute(&request, "x-buildbuddy-platform.recycle-runner", "true").await.unwrap();
    assert!(crate::rig::until(|| node.log().contains("property=\"recycle-runner\"")).await);
}

#[tokio::test]
async fn network_property_overrides_the_default_of_the_worker() {
    bbb_testing::needs!(Sandbox);
    let host = std::fs::read_link("/proc/self/ns/net").unwrap();
    for default in [false, true] {
        let node = Node::start(&[&format!("--sandbox_network={default}")]).await;
        for (property, expected) in
            [("", default), ("dockerNetwork=host", true), ("network=Off", false)]
        {
            let seen = stdout(&node, property, "readlink /proc/self/ns/net").await;
            assert_eq!(host.as_os_str() == seen.trim(), expected, "{default} {property}");
        }
        let refused = node.response(action(&node, "network=yes", "true").await).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains("platform.network"), "{refused}");
    }
}

#[tokio::test]
async fn actions_with_network_run_only_on_workers_that_do_not_forbid_it() {
    bbb_testing::needs!(Sandbox);
    let host = std::fs::read_link("/proc/self/ns/net").unwrap();
    let script = "readlink /proc/self/ns/net";
    let bucket = tempfile::tempdir().unwrap();
    let closed = Node::start_member(bucket.path(), &["--platform=network=off"]).await;
    assert!(closed.line("limits").ends_with("(--platform=network=off)"));
    assert_ne!(host.as_os_str(), stdout(&closed, "", script).await.trim());
    let request = action(&closed, "dockerNetwork=bridge", script).await;
    let refusal = closed.response(request).await.unwrap().status.unwrap();
    assert_eq!(refusal.code, Code::FailedPrecondition as i32);
    assert!(refusal.message.contains("--platform=network=off"), "{refusal:?}");
    let _open =
        Node::start_member(bucket.path(), &[&closed.join_flag(), "--platform=open=1"]).await;
    closed.await_text("/cluster", "\"open\"").await;
    for number in 0..5 {
        let seen = stdout(&closed, "network=on", &format!("{script} # {number}")).await;
        assert_eq!(host.as_os_str(), seen.trim());
    }
    assert!(!closed.log().contains("forbids the network"), "{}", closed.log());
}

#[tokio::test]
async fn a_worker_without_a_sandbox_does_not_run_an_action_that_turns_the_network_off() {
    let node = Node::start(&["--sandbox=none"]).await;
    let response = node.response(action(&node, "network=off", "true").await).await.unwrap();
    let status = response.status.unwrap();
    assert!(status.message.contains("cannot turn the network off"), "{status:?}");
}

#[tokio::test]
async fn secrets_appear_in_no_refusal_page_or_log() {
    let node = Node::start(&["--loglevel=debug", "--platform=token=hunter0"]).await;
    let properties = "container-image=docker://me:hunter1@host/a env-overrides=A=hunter2 \
                      container-registry-password=hunter3 token=hunter4";
    let request = action(&node, properties, "true").await;
    let mut client = ExecutionClient::new(node.channel());
    let _queued = client.execute(request.clone()).await.unwrap();
    let pages = [node.get("/metrics").await.1, node.get("/cluster").await.1];
    let refusal = node.response(request).await.unwrap().status.unwrap();
    assert_eq!(refusal.code, Code::FailedPrecondition as i32);
    assert!(refusal.message.contains("container-image=<redacted>"), "{refusal:?}");
    for text in pages.into_iter().chain([refusal.message, node.log()]) {
        assert!(!text.is_empty() && !text.contains("hunter"), "{text}");
    }
}

#[tokio::test]
async fn a_bridged_action_has_its_own_ports_or_is_refused_with_the_cause() {
    bbb_testing::needs!(Root, Sandbox, Program("slirp4netns"));
    let programs = tempfile::tempdir().unwrap();
    let path = format!("PATH={}", programs.path().display());
    let line = ["env", &path, env!("CARGO_BIN_EXE_buildbuildbuild")];
    let node = Node::start_by(&line, tempfile::tempdir().unwrap(), &["--reuse=on"]).await;
    assert_eq!(check(&node, &[]).0, Some(0), "no action has asked yet");
    let port = node.address().rsplit(':').next().unwrap();
    let script =
        format!("python3 -c 'import socket; socket.create_server((\"127.0.0.1\", {port}))'");
    let request = action(&node, "dockerNetwork=standard", &script).await;

    let refusal = node.response(request.clone()).await.unwrap().status.unwrap();
    assert_eq!(refusal.code, Code::FailedPrecondition as i32, "{refusal:?}");
    assert!(refusal.message.contains("slirp4netns is not on the worker's PATH"), "{refusal:?}");
    node.await_text("/healthz", "no bridge").await;

    let installed = std::env::split_paths(&std::env::var_os("PATH").unwrap())
        .map(|it| it.join("slirp4netns"))
        .find(|it| it.exists());
    std::os::unix::fs::symlink(installed.unwrap(), programs.path().join("slirp4netns")).unwrap();
    let done = node.execute(request).await;
    assert_eq!((done.code, &*done.message), (0, ""), "{done:?}");
    assert_eq!(check(&node, &[]).0, Some(0));
}

#[tokio::test]
async fn a_worker_with_a_pool_takes_no_other_action_and_one_without_is_a_finding() {
    let bucket = tempfile::tempdir().unwrap();
    let flags = ["--pool=big", "--platform=Arch=s390x", "--node_name=big"];
    let node = Node::start_member(bucket.path(), &flags).await;
    assert_eq!(stdout(&node, "Pool=big ISA=s390x", "echo ran").await, "ran\n");
    let refusal =
        node.response(action(&node, "Pool=default", "true").await).await.unwrap().status.unwrap();
    assert!(
        refusal.message.ends_with("it has --pool, and the action names no Pool"),
        "{refusal:?}"
    );

    let _plain = Node::start_member(bucket.path(), &[&node.join_flag(), "--node_name=plain"]).await;
    let scale = node.await_text("/api/v1/scale", "plain").await;
    assert!(scale.contains("\"slots\":1,") && !scale.contains("big"), "{scale}");

    let flags =
        [&node.join_flag(), "--platform=Pool=big", "--platform=Arch=s390x", "--node_name=shared"];
    let _shared = Node::start_member(bucket.path(), &flags).await;
    node.await_text("/status", "different architectures").await;
}

#[tokio::test]
async fn actions_that_run_together_get_different_devices_of_a_resource() {
    bbb_testing::needs!(Root, Sandbox);
    let folder = tempfile::tempdir_in("/dev").unwrap();
    let make = "chmod 755 . && for name in a b ctl; do mknod -m 666 $name c 1 5; done";
    assert!(
        std::process::Command::new("sh")
            .args(["-c", make])
            .current_dir(&folder)
            .status()
            .unwrap()
            .success()
    );
    let dev = folder.path().display();
    let offer = format!("--platform=resources:gpu={dev}/a+{dev}/ctl,{dev}/b+{dev}/ctl");
    let node = Node::start(&[&offer, "--worker_slots=4", "--sandbox_cache=/tmp/met"]).await;
    let meeting = async |own: u8, other: u8| {
        let script = format!(
            "touch /tmp/met/{own}; until [ -e /tmp/met/{other} ]; do sleep 0.05; done; ls {dev}"
        );
        stdout(&node, "resources:gpu=1", &script).await
    };
    let mut seen = <[_; 2]>::from(tokio::join!(meeting(1, 2), meeting(2, 1)));
    seen.sort();
    assert_eq!(seen, ["a\nctl\n", "b\nctl\n"]);
    let list = format!("ls {dev} || echo none");
    assert_eq!(stdout(&node, "resource:GPU=2", &list).await, "a\nb\nctl\n");
    assert_eq!(stdout(&node, "resources:gpu=0", &list).await, "none\n");
}

#[tokio::test]
async fn external_and_the_workers_default_can_be_a_bridge() {
    bbb_testing::needs!(Root, Sandbox, Program("slirp4netns"));
    let node = Node::start(&["--sandbox_network=bridge"]).await;
    for (property, is_bridged) in
        [("", true), ("network=external", true), ("network=on", false), ("network=off", false)]
    {
        let hosts = stdout(&node, property, "cat /etc/hosts").await;
        assert_eq!(hosts.contains("198.19.255.2"), is_bridged, "{property}: {hosts}");
    }
}

#[tokio::test]
async fn a_worker_without_a_sandbox_refuses_a_bridge() {
    let node = Node::start(&["--sandbox=none"]).await;
    let response = node.response(action(&node, "network=external", "true").await).await.unwrap();
    let status = response.status.unwrap();
    assert!(
        status.message.contains("a bridge network: the worker runs actions without"),
        "{status:?}"
    );
    assert_eq!(stdout(&node, "network=on", "echo ran").await, "ran\n");
}

#[tokio::test]
async fn different_sandboxes_in_one_pool_are_a_finding() {
    bbb_testing::needs!(Sandbox);
    let bucket = tempfile::tempdir().unwrap();
    let node = Node::start_member(bucket.path(), &[]).await;
    let flags = [&node.join_flag(), "--sandbox_network", "--node_name=open"];
    let _open = Node::start_member(bucket.path(), &flags).await;
    node.await_text("/status", "open has --sandbox=namespaces --sandbox_network").await;
}
