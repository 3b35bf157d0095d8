//! What a whole node keeps from its actions: its files, its secrets, and the settings of its
//! volume.

use std::{assert_matches, fs, os::unix::fs::PermissionsExt as _, process::Command};

use crate::rig::{Files, Node, files};

const BINARY: &str = env!("CARGO_BIN_EXE_buildbuildbuild");
const KEY: &str = "K3yR0XbW9Zq7LmT2vNs8JdYc5HfPa1Ge4uQw6Ei";
const MEMBER: [&str; 3] = ["--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];

/// Runs the node as an ordinary user, after `setup` has run as root of new user and mount
/// namespaces.
pub(crate) fn command_after(setup: &str) -> Vec<String> {
    let script = format!(
        "exec 3<\"$0\"; {setup}; exec unshare -U --map-user=1000 --map-group=1000 /proc/self/fd/3 \"$@\""
    );
    ["unshare", "-rm", "sh", "-ec", &script, BINARY].map(str::to_owned).into()
}

/// The error of a node that must not start.
fn refusal(line: &[String], flags: &[&str]) -> String {
    let folder = tempfile::tempdir().unwrap();
    let output = Command::new("timeout")
        .arg("60")
        .args(line)
        .args(["--listen=127.0.0.1", "--port=0", "--autojoin_udp=false", "--worker_slots=1"])
        .arg(format!("--cache_dir={}", folder.path().display()))
        .args(flags)
        .output()
        .unwrap();
    assert_matches!(output.status.code(), Some(1 | 2), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn without_namespaces_a_worker_that_other_machines_reach_exits() {
    bbb_testing::needs!(Sandbox, Program("ip"));
    let mut line = command_after("ip link set lo up; echo 1 >/proc/sys/user/max_user_namespaces");
    // Nothing reaches this network namespace.
    line.insert(1, "--net".into());
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path().display();
    let node = "--port=0 --autojoin_udp=false --worker_slots=1";
    let member = format!("--listen=127.0.0.1 --bucket={at}/bucket --advertise_host=127.0.0.1");
    for words in [
        format!("{node} --listen=0.0.0.0"),
        format!("{node} --listen=127.0.0.1 --pages_listen=0.0.0.0:8080"),
        format!("{node} {member} --bind_host=0.0.0.0 --bind_port=0"),
        format!("doctor {node} --listen=0.0.0.0"),
        "worker --server=grpc://127.0.0.1:1 --sandbox=auto".into(),
    ] {
        let output = Command::new("timeout")
            .arg("60")
            .args(&line)
            .args(words.split(' '))
            .arg(format!("--cache_dir={at}/cache"))
            .env("BBB_TOKEN", if words.starts_with("worker") { "token" } else { "" })
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(1), "{words}: {text}");
        for part in ["--sandbox=none", "user.max_user_namespaces"] {
            assert!(text.contains(part), "{words}: {text}");
        }
    }
}

#[tokio::test]
async fn actions_see_neither_the_bucket_nor_credentials_below_opt() {
    bbb_testing::needs!(Sandbox);
    let setup = format!(
        "mount -t tmpfs none /opt; mkdir -p /opt/home/.aws /opt/home/.azure /opt/home/.config/gcloud /opt/tools; cd /opt
         echo tool >tools/cc; echo {KEY} >key; echo loglevel=info >tools/settings
         for f in home/.aws/credentials home/.netrc token profile-token; do echo '# secret' >$f; done
         for f in home/.azure/tokens home/.config/gcloud/tokens google-key azure-token; do echo secret >$f; done
         export GOOGLE_APPLICATION_CREDENTIALS=/opt/google-key AZURE_FEDERATED_TOKEN_FILE=/opt/azure-token
         printf '[profile a]\\nweb_identity_token_file = /opt/profile-token\\n' >aws-config
         export HOME=/opt/home AWS_CONFIG_FILE=/opt/aws-config AWS_WEB_IDENTITY_TOKEN_FILE=/opt/token"
    );
    let flags = ["--bucket=/opt/bucket", "--secret_key_file=key", "--config=/opt/tools/settings"];
    let flags = [&flags[..], &MEMBER, &["--sandbox_folder=/opt"]].concat();
    let node = Node::start_by(&command_after(&setup), tempfile::tempdir().unwrap(), &flags).await;
    let done = node.run(&Files::new(), "find /opt -type f").await;
    assert_eq!((&*done.stdout, &*done.stderr), ("/opt/tools/cc\n", ""));
}

#[tokio::test]
async fn actions_see_no_folder_of_init() {
    bbb_testing::needs!(Sandbox);
    // The node's own folder lies too deep for the search. No flag names the others.
    let own = "/opt/a/b/c/own";
    let setup = format!(
        "mount -t tmpfs none /opt; mount -t tmpfs none /usr/local; cd /opt
         for dir in {own} /opt/a/staging /usr/local/etc/old; do /proc/self/fd/3 init --listen=127.0.0.1 --tls_names=localhost --dir=$dir >&2; done
         mkdir other; touch other/cluster.env"
    );
    let flags = ["--sandbox_folder=/opt", &format!("--registry_config={own}/registries")];
    let line = command_after(&format!("{setup}; echo {{}} >{own}/registries"));
    let node = Node::start_by(&line, tempfile::tempdir().unwrap(), &flags).await;
    let done = node.run(&Files::new(), "find /opt /usr/local ! -type d").await;
    assert_eq!((&*done.stdout, &*done.stderr), ("/opt/other/cluster.env\n", ""));

    let error = refusal(&command_after(&setup), &[&format!("--sandbox_folder={own}")]);
    assert!(error.contains(&format!("the node hides {own} from them")), "{error}");
}

#[test]
fn a_sandbox_folder_in_the_bucket_is_refused_by_name() {
    let bucket = tempfile::tempdir_in("/var/tmp").unwrap();
    let flags =
        ["bucket", "sandbox_folder"].map(|flag| format!("--{flag}={}", bucket.path().display()));
    let error = refusal(&[BINARY.into()], &[&[&*flags[0], &*flags[1]][..], &MEMBER].concat());
    assert!(error.contains("(--sandbox_folder): cannot show a folder"), "{error}");
}

#[test]
fn a_worker_that_could_not_forbid_the_network_does_not_start() {
    bbb_testing::needs!(Sandbox);
    for (flags, text) in [
        (&["--platform=network=off", "--sandbox=none"][..], "--sandbox=none gives it"),
        (&["--platform=dockerNetwork=none", "--sandbox_network"], "--sandbox_network gives it"),
        (&["--platform=network=false"], "use on or off"),
    ] {
        let error = refusal(&[BINARY.into()], flags);
        assert!(error.contains(text), "{error}");
    }
    // Allows one nested user namespace. `command_after` uses it up, so the sandbox cannot create
    // its own.
    let no_namespaces = command_after("echo 1 >/proc/sys/user/max_user_namespaces");
    let error = refusal(&no_namespaces, &["--platform=network=off"]);
    assert!(error.contains("network=off needs namespaces"), "{error}");
    assert!(error.contains("user.max_user_namespaces") && !error.contains("AppArmor"), "{error}");
}

#[tokio::test]
async fn the_process_list_shows_no_secret_and_the_node_still_has_them() {
    bbb_testing::needs!(Root);
    let key = format!("BBB_SECRET_KEY={KEY}");
    let line = [
        "env",
        &key,
        "AWS_SECRET_ACCESS_KEY=hunter1",
        "AZURE_STORAGE_CONNECTION_STRING=SharedAccessSignature=sig=hunter6",
        "HTTPS_PROXY=http://me:hunter2@127.0.0.1:1",
        "BBB_OTLP_HEADER=a=hunter3",
        "BBB_OTLP_ENDPOINT=http://127.0.0.1:1",
        "BBB_LOGLEVEL=info",
        BINARY,
    ];
    let bucket = tempfile::tempdir().unwrap();
    let bucket = format!("--bucket={}", bucket.path().display());
    let flags = [[&bucket, "--redact=hunter4", "--platform=token=hunter5"], MEMBER].concat();
    let node = Node::start_by(&line, tempfile::tempdir().unwrap(), &flags).await;
    let shown = ["environ", "cmdline"].map(|file| fs::read(format!("/proc/{}/{file}", node.id())));
    let shown = String::from_utf8_lossy(&shown.map(Result::unwrap).concat()).into_owned();
    assert!(shown.contains("BBB_LOGLEVEL=info\0") && shown.contains("--redact=*******\0"));
    assert!(!shown.contains("hunter") && !shown.contains(KEY));
    assert!(node.line("part of the cluster").contains("encrypted with its key"));
}

#[tokio::test]
async fn an_action_without_a_sandbox_cannot_open_the_memory_of_the_node() {
    bbb_testing::needs!(Sandbox);
    let node =
        Node::start_by(&command_after("true"), tempfile::tempdir().unwrap(), &["--sandbox=none"])
            .await;
    let script = format!(
        "cd /proc/{}; for f in status environ mem; do (: <$f) 2>/dev/null && echo $f; done",
        node.id()
    );
    assert_eq!(node.run(&Files::new(), &script).await.stdout, "status\n");
}

#[tokio::test]
async fn warns_if_the_kernel_would_kill_the_node_with_an_action() {
    bbb_testing::needs!(Sandbox);
    let line = command_after(
        "mount -t tmpfs none /sys/fs/cgroup; echo 1 >/sys/fs/cgroup/memory.oom.group",
    );
    let node = Node::start_by(&line, tempfile::tempdir().unwrap(), &[]).await;
    assert!(node.log().contains("singleProcessOOMKill"), "{}", node.log());
    let folder = tempfile::tempdir().unwrap();
    let doctor = Command::new(&line[0])
        .args(&line[1..])
        .args([
            "doctor",
            "--listen=127.0.0.1",
            "--port=0",
            "--autojoin_udp=false",
            "--worker_slots=1",
        ])
        .arg(format!("--cache_dir={}", folder.path().display()))
        .output();
    let report = String::from_utf8(doctor.unwrap().stdout).unwrap();
    assert!(report.contains("WARNING sandbox  /sys/fs/cgroup/memory.oom.group is set"), "{report}");
}

#[tokio::test]
async fn outputs_do_not_depend_on_the_volume_or_the_umask() {
    bbb_testing::needs!(Sandbox);
    // Enough files for an overlay of links into the store.
    let many: Files = (0..20).map(|n| (format!("d/{n}"), (vec![n], false))).collect();
    let script = "mkdir new; echo >new/f; echo >/tmp/f; echo >>d/0
        stat -c '%n %a %u %g' . d d/0 d/1 new new/f /tmp /tmp/f /dev /etc/passwd";
    let plain = Node::start(&[]).await;
    let volume = tempfile::tempdir().unwrap();
    let store = volume.path().join("store");
    fs::create_dir(&store).unwrap();
    let own = rustix::process::getegid();
    let groups = rustix::process::getgroups().unwrap();
    let other = groups.into_iter().find(|group| *group != own).map(|group| group.as_raw());
    // Root may choose any group. Other users may have none but their own.
    let other = rustix::process::geteuid().is_root().then_some(4321).or(other);
    std::os::unix::fs::chown(&store, None, other).unwrap();
    fs::set_permissions(&store, fs::Permissions::from_mode(0o2775)).unwrap();
    // A POSIX ACL as the kernel encodes it: version 2, then entries for the owner (1), the group
    // (4) and others (0x20), each with all rights (7).
    let entries = [1, 4, 0x20].map(|tag| [tag, 0, 7, 0, 255, 255, 255, 255]).concat();
    let acl = [&[2, 0, 0, 0], &entries[..]].concat();
    let none = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(&store, "system.posix_acl_default", &acl, none).unwrap();
    let line = ["sh", "-c", "umask 077; exec \"$0\" \"$@\"", BINARY];
    let odd = Node::start_by(&line, volume, &[]).await;
    for inputs in [files([("d/0", "0"), ("d/1", "1")]), many] {
        let expected = plain.run(&inputs, script).await;
        assert!(expected.stdout.contains("new 755 1000 1000\n"), "{expected:?}");
        let done = odd.run(&inputs, script).await;
        assert_eq!((done.stdout, done.stderr), (expected.stdout, expected.stderr));
    }
    assert_eq!(odd.line("inputs are"), plain.line("inputs are"));
}
