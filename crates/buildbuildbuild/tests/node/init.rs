//! The files of `init` start a cluster, and `--config` supplies what libraries read from the
//! environment.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use crate::rig::Node;

const BINARY: &str = env!("CARGO_BIN_EXE_buildbuildbuild");

fn run(folder: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(BINARY)
        .current_dir(folder)
        .env_clear()
        .env("HOME", folder)
        .args(arguments)
        .output();
    let output = output.unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[tokio::test]
async fn two_machines_with_the_written_files_form_a_closed_cluster() {
    bbb_testing::needs!(Sandbox);
    let folder = tempfile::tempdir().unwrap();
    let bucket = format!("--bucket={}/bucket", folder.path().display());
    let line = [
        "init",
        "--dir",
        "made",
        &bucket,
        "--listen=127.0.0.1",
        "--node_name=first",
        "--platform=a=1 2",
        "--platform=b=$",
    ];
    let (code, instructions) = run(folder.path(), &line);
    assert_eq!(code, Some(0));
    assert!(instructions.ends_with("--config=made/this-machine.env\n"), "{instructions}");
    let path = |name: &str| folder.path().join("made").join(name);
    let read = |name| fs::read_to_string(path(name)).unwrap();
    assert_eq!(fs::metadata(path("this-machine.env")).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(
        read("buildbuildbuild.service").contains(&format!("ExecStart={BINARY} $BBB_COMMAND\n"))
    );

    fs::write(
        path("policy.toml"),
        read("policy.toml") + "[[rule]]\nanyone = true\nrights = 'pages'\n",
    )
    .unwrap();
    let mut nodes = Vec::new();
    for name in ["this-machine.env", "cluster.env"] {
        let config = format!("--config={}", path(name).display());
        nodes.push(Node::start(&[&config, "--bind_port=0"]).await);
    }
    let page = nodes[1].await_text("/cluster", r#""name": "first""#).await;
    for expected in [r#""sealed": true"#, r#""a": "1 2""#, r#""b": "$""#] {
        assert!(page.contains(expected), "{expected} in {page}");
    }
    assert!(!nodes[1].summary[0].contains("first"), "{:?}", nodes[1].summary);

    let header = read("bazelrc")
        .lines()
        .find_map(|line| line.strip_prefix("build --remote_header=").map(str::to_owned));
    let header = format!("--header={}", header.unwrap().trim_matches('\''));
    let (_, rights) = run(folder.path(), &["whoami", "--server", nodes[1].address(), &header]);
    assert!(
        rights.contains("token:dev/shared")
            && rights.ends_with(": read, execute, internet, run, events, pages.\n"),
        "{rights}"
    );

    let (_, report) =
        run(folder.path(), &["doctor", "--config=made/this-machine.env", "--bazelrc=made/bazelrc"]);
    let findings: Vec<_> = report.lines().filter(|line| line.contains(" bazelrc ")).collect();
    assert_eq!(findings, ["ok      bazelrc  Bazel uses grpc://127.0.0.1:1234"]);

    let key = read("this-machine.env");
    let (code, refusal) = run(folder.path(), &line);
    assert!(code == Some(1) && refusal.contains("choose another --dir"), "{refusal}");
    assert_eq!(read("this-machine.env"), key);
}

#[tokio::test]
async fn an_invitation_sets_up_a_home_and_logout_restores_it() {
    let [operator, bob] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (operator, bob) = (operator.path(), bob.path());
    run(operator, &["init", "--listen=127.0.0.1", "--worker_slots=0", "--tls_names=localhost"]);
    let folder = operator.join("buildbuildbuild-cluster");
    let node =
        Node::start(&[&format!("--config={}/cluster.env", folder.display()), "--worker_slots=0"])
            .await;
    let (_, port) = node.address().rsplit_once(':').unwrap();
    let admin = fs::read_to_string(folder.join("admin.env")).unwrap();
    fs::write(folder.join("admin.env"), admin.replace(":1234", &format!(":{port}"))).unwrap();
    let (_, invitation) = run(operator, &["token", "create", "dev/bob", "--invitation"]);

    // A node that lacks the invitation's CA never sees the token.
    run(operator, &["init", "--dir=other", "--listen=127.0.0.1", "--tls_names=localhost"]);
    let ca = fs::read_to_string(operator.join("other/ca.pem")).unwrap();
    let ca: String = ca.lines().filter(|line| !line.starts_with("--")).collect();
    let ca = ca.replace('+', "-").replace('/', "_").replace('=', "");
    let forged = format!("{}/{ca}", invitation.rsplit_once('/').unwrap().0);
    let (code, refusal) = run(bob, &["login", &forged, "--bazelrc"]);
    assert!(code == Some(1) && refusal.contains("unknown CA"), "{refusal}");
    assert!(refusal.contains(&format!(":{port} (from the invitation): ")), "{refusal}");
    assert_eq!(fs::read_dir(bob).unwrap().count(), 0);

    let own = "build --jobs=3\r\n";
    fs::write(bob.join(".bazelrc"), own).unwrap();
    let bazelrc = || fs::read_to_string(bob.join(".bazelrc")).unwrap();
    assert!(run(bob, &["login", &invitation]).1.contains("--credential_helper=localhost="));
    assert_eq!(bazelrc(), own);
    for _ in 0..2 {
        assert_eq!(run(bob, &["login", &invitation, "--bazelrc"]).0, Some(0));
        assert_eq!(bazelrc().matches("--remote_cache=grpcs://localhost:").count(), 1);
        assert!(bazelrc().contains("--remote_retries=2") && !bazelrc().contains("bbb_"));
    }
    assert!(run(bob, &["whoami"]).1.contains("You are token:dev/bob."));
    assert!(run(bob, &["token", "list"]).1.contains("403"));
    assert_eq!(run(bob, &["logout"]).0, Some(0));
    assert_eq!(bazelrc(), own);
    assert_eq!(fs::read_dir(bob.join(".config/buildbuildbuild/logins")).unwrap().count(), 0);

    // The operator's own login does not take the place of the administrator's secret.
    assert_eq!(run(operator, &["login", &invitation]).0, Some(0));
    assert!(run(operator, &["token", "list"]).1.contains("token:dev/shared"));
    assert_eq!(run(operator, &["token", "revoke", "dev/shared"]).0, Some(0));
    assert!(!run(operator, &["token", "list"]).1.contains("token:dev/shared"));
}

#[test]
fn deploy_names_what_is_wrong_with_a_folder_before_it_calls_a_machine() {
    let folder = tempfile::tempdir().unwrap();
    let deploy = |more: &[&str]| run(folder.path(), &[&["deploy", "--dir=."], more].concat()).1;
    assert!(deploy(&[]).contains("--recover=HOST"));
    let (_, next) = run(
        folder.path(),
        &[
            "init",
            "--dir=.",
            "--bucket=s3://builds",
            "--tls_names=a,b",
            "--listen=0.0.0.0",
            "--advertise_host=127.0.0.1",
        ],
    );
    assert!(next.ends_with("    buildbuildbuild deploy --dir=. a b\n"), "{next}");
    assert!(deploy(&[]).contains("no machines yet"));
    assert!(deploy(&["a:22"]).contains("a port belongs in ~/.ssh/config"));
    assert!(deploy(&["a=many"]).contains("a number or auto"));
    assert!(deploy(&["a", "--binary=cluster.env"]).contains("no program for Linux"));
    let settings = fs::read_to_string(folder.path().join("cluster.env")).unwrap();
    fs::write(folder.path().join("cluster.env"), format!("BBB_ZONE=a # b\n{settings}")).unwrap();
    assert!(deploy(&["a"]).contains("line 1: the comment would be a part of the value"));
    fs::write(folder.path().join("cluster.env"), "BBB_WORKER_SLOT=1\n").unwrap();
    assert!(deploy(&["a"]).contains("line 1: unknown flag"));
}

#[test]
fn tls_is_on_unless_the_node_is_on_loopback_or_the_flags_say_otherwise() {
    // `init` binds nothing, and sends nothing.
    let real = "--listen=192.0.2.1";
    for (flags, server, has_ca) in [
        (&[real][..], "grpcs://192.0.2.1:1234", true),
        (&[real, "--tls_names=a"], "grpcs://a:1234", true),
        (&[real, "--tls_names=none"], "grpc://192.0.2.1:1234", false),
        (&[real, "--tls_cert=a.pem", "--tls_key=a.pem"], "grpcs://192.0.2.1:1234", false),
        (&["--listen=127.0.0.1"], "grpc://127.0.0.1:1234", false),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let (code, said) = run(folder.path(), &[&["init", "--dir=."], flags].concat());
        assert_eq!(code, Some(0), "{said}");
        let read = |name| fs::read_to_string(folder.path().join(name)).unwrap();
        assert!(read("admin.env").contains(&format!("BBB_SERVER='{server}'")), "{flags:?}");
        assert!(read("bazelrc").contains(&format!("--remote_cache={server}\n")), "{flags:?}");
        assert_eq!(read("cluster.env").contains("BBB_TLS_CERT"), server.starts_with("grpcs"));
        assert_eq!(folder.path().join("ca.pem").exists(), has_ca, "{flags:?}");
    }
}

#[test]
fn names_and_authorities_that_clients_would_refuse_are_errors() {
    let folder = tempfile::tempdir().unwrap();
    let init =
        |flags: &[&str]| run(folder.path(), &[&["init", "--listen=127.0.0.1"], flags].concat());
    for name in ["https://a.example", "a.example:1234", "*.example", "a b", ""] {
        let (code, text) = init(&[&format!("--tls_names={name}")]);
        assert!(code == Some(1) && text.contains("use a host name"), "{name}: {text}");
    }
    for dir in ["--dir=a", "--dir=b"] {
        assert_eq!(init(&[dir, "--tls_names=A.example., *.example, [::1]"]).0, Some(0));
    }
    let (_, text) = init(&["--dir=a", "--renew", "--tls_names=b"]);
    assert!(text.contains(" for *.example, 127.0.0.1, ::1, a.example, b, localhost.\n"), "{text}");
    fs::copy(folder.path().join("b/ca.key"), folder.path().join("a/ca.key")).unwrap();
    assert!(init(&["--dir=a", "--renew"]).1.contains("is not the key of the CA"));
}

#[test]
fn variables_for_libraries_in_the_file_reach_the_process() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("settings"), "XDG_CACHE_HOME=/srv/elsewhere\n").unwrap();
    let (code, text) = run(folder.path(), &["--config=settings", "--print_config"]);
    assert!(
        code == Some(0) && text.contains("# cache_dir: /srv/elsewhere/buildbuildbuild\n"),
        "{text}"
    );
}

fn run_with(folder: &Path, variables: &[(&str, &str)], arguments: &[&str]) -> String {
    let mut command = Command::new(BINARY);
    command.current_dir(folder).env_clear().env("HOME", folder).envs(variables.iter().copied());
    let output = command.args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The settings of the service: systemd makes the file its whole environment, and starts it in `/`.
fn service_settings(file: &Path) -> String {
    let variables = bbb_textfile::systemd_variables(&fs::read_to_string(file).unwrap());
    let variables: Vec<_> = variables.iter().map(|(name, it)| (&**name, &*it.value)).collect();
    run_with(Path::new("/"), &variables, &["--print_config", "--advertise_host=127.0.0.1"])
}

#[test]
fn the_service_gets_the_settings_with_which_init_ran() {
    let folder = tempfile::tempdir().unwrap();
    let here = folder.path().canonicalize().unwrap();
    fs::create_dir(here.join(".aws")).unwrap();
    fs::write(here.join(".aws/config"), "[default]\nregion = eu-central-1\n").unwrap();
    fs::write(here.join("key"), "K3yR0XbW9Zq7LmT2vNs8JdYc5HfPa1Ge4uQw6Ei").unwrap();
    let variables = [
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:9/s3"),
        ("AWS_ACCESS_KEY_ID", "hunter1"),
        ("AWS_SECRET_ACCESS_KEY", "hunter2"),
        ("https_proxy", "u:hunter3@127.0.0.1:8"),
    ];
    let flags = [
        "--bucket=s3://builds",
        "--listen=127.0.0.1",
        "--cache_dir=50% c",
        "--secret_key_file=key",
    ];
    let own = run_with(&here, &variables, &[&flags[..], &["--print_config"]].concat());
    let steps = run_with(
        &here,
        &variables,
        &[&["init", "--dir=i", "--drain_timeout=10m"], &flags[..]].concat(),
    );
    let service = service_settings(&here.join("i/cluster.env"));
    for text in [&own, &service] {
        for line in [
            "\nendpoint=http://127.0.0.1:9/s3\n",
            "\nregion=eu-central-1\n",
            "\nAWS_SECRET_ACCESS_KEY=<hidden>\n",
            "\nhttps_proxy=<hidden>@127.0.0.1:8\n",
            &format!("{}/50% c\n", here.display()),
            "\n# max_action_timeout: 1d\n",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
    }
    assert!(service.contains("\nsandbox=namespaces\n"), "{service}");
    // Every secret above contains "hunter".
    assert!(![&own, &service, &steps].iter().any(|text| text.contains("hunter")));
    let unit = fs::read_to_string(here.join("i/buildbuildbuild.service")).unwrap();
    // `--drain_timeout=10m` plus a margin of 30 s.
    assert!(unit.contains("\nTimeoutStopSec=630s\n"), "{unit}");
    assert!(unit.contains(&format!("\nReadWritePaths=\"{}/50%% c\"\n", here.display())), "{unit}");
}

#[test]
fn the_service_sends_only_s3_to_the_endpoint_of_s3() {
    let folder = tempfile::tempdir().unwrap();
    let profile =
        "[default]\nservices = own\n[services own]\ns3 =\n  endpoint_url = http://s3.test\n";
    fs::create_dir(folder.path().join(".aws")).unwrap();
    fs::write(folder.path().join(".aws/config"), profile).unwrap();
    let variables = [("AWS_ENDPOINT_URL_STS", "https://sts.test")];
    run_with(
        folder.path(),
        &variables,
        &["init", "--dir=i", "--bucket=s3://builds", "--listen=127.0.0.1"],
    );
    let service = service_settings(&folder.path().join("i/this-machine.env"));
    assert!(service.contains("\nendpoint=http://s3.test\n"), "{service}");
    assert!(service.contains("\nAWS_ENDPOINT_URL_STS=https://sts.test\n"), "{service}");
    assert!(!service.contains("\nAWS_ENDPOINT_URL="), "{service}");
}

#[test]
fn a_broken_profile_does_not_send_the_service_to_amazon() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join(".aws")).unwrap();
    fs::write(folder.path().join(".aws/config"), "[default]\nservices = typo\n").unwrap();
    let line = ["init", "--dir=i", "--bucket=s3://builds", "--listen=127.0.0.1"];
    let (code, output) = run(folder.path(), &line);
    assert!(code != Some(0) && output.contains("there is no [services typo]"), "{output}");
    assert!(!folder.path().join("i").exists());

    let (code, output) = run(folder.path(), &[&line[..], &["--endpoint=http://s3.test"]].concat());
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn the_service_gets_only_the_lasting_variables_of_its_cloud() {
    let folder = tempfile::tempdir().unwrap();
    let variables = [
        ("AZURE_STORAGE_ACCOUNT", "team"),
        ("AZURE_STORAGE_KEY", "hunter1"),
        ("GOOGLE_BEARER_TOKEN", "hunter2"),
    ];
    let init = |dir: &str, bucket: &str| {
        let flags = [format!("--dir={dir}"), format!("--bucket={bucket}")];
        let line = ["init", &flags[0], &flags[1], "--listen=127.0.0.1"];
        (
            run_with(folder.path(), &variables, &line),
            folder.path().join(dir).join("this-machine.env"),
        )
    };
    let (_, file) = init("azure", "az://builds");
    let service = service_settings(&file);
    assert!(service.contains("\nAZURE_STORAGE_ACCOUNT=team\n"), "{service}");
    assert!(
        service.contains("\nAZURE_STORAGE_KEY=<hidden>\n") && !service.contains("GOOGLE"),
        "{service}"
    );
    let (steps, file) = init("google", "gs://builds");
    assert!(steps.contains("the settings lack GOOGLE_BEARER_TOKEN"), "{steps}");
    let text = fs::read_to_string(file).unwrap();
    assert!(
        text.contains("\n#GOOGLE_APPLICATION_CREDENTIALS=\n") && !text.contains("hunter"),
        "{text}"
    );
}

#[test]
fn temporary_credentials_are_left_alone() {
    let folder = tempfile::tempdir().unwrap();
    let variables = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"]
        .map(|name| (name, "hunter"));
    let line = ["init", "--dir=i", "--bucket=s3://builds", "--listen=127.0.0.1", "--cache_dir=."];
    let steps = run_with(folder.path(), &variables, &line);
    assert!(steps.contains("the settings lack AWS_ACCESS_KEY_ID"), "{steps}");
    assert!(
        !fs::read_to_string(folder.path().join("i/this-machine.env")).unwrap().contains("hunter")
    );
}

#[tokio::test]
async fn a_node_keeps_its_default_name_across_restarts() {
    let node = Node::start(&[]).await;
    let first = node.summary[0].clone();
    assert_eq!(node.restart(&[]).await.summary[0], first);
}

#[test]
fn a_lookup_in_a_lost_cache_is_retried_only_twice() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), &["init", "--dir=made", "--listen=127.0.0.1", "--worker_slots=0"]);
    let lines = bbb_client::read_bazelrc(&folder.path().join("made/bazelrc")).unwrap();
    let options = bbb_client::BazelOptions::with(&lines, None);
    assert_eq!(options.last("remote_retries"), Some("2"));
    assert_eq!(options.last("experimental_build_event_upload_retry_minimum_delay"), None);
}

#[test]
fn a_new_cluster_has_write_back_unless_that_is_declined() {
    for (flags, value) in [
        (&["--bucket=s3://builds"][..], Some("true")),
        (&["--bucket=s3://builds", "--write_back=false"], Some("false")),
        (&[], None),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let line = [&["init", "--dir=made", "--listen=127.0.0.1"], flags].concat();
        let (code, instructions) = run(folder.path(), &line);
        assert_eq!(code, Some(0), "{instructions}");
        let settings = fs::read_to_string(folder.path().join("made/this-machine.env")).unwrap();
        let written = settings.lines().filter_map(|line| line.strip_prefix("BBB_WRITE_BACK="));
        assert_eq!(Vec::from_iter(written.map(|it| it.trim_matches('\''))), value.as_slice());
        assert_eq!(instructions.contains("after it is acknowledged"), value == Some("true"));
    }
}

#[test]
fn tunes_bazel_unless_the_workspace_has_chosen() {
    let chosen = "common --remote_retries=30 --experimental_build_event_upload_max_retries=2\r\n\
                  build --noremote_cache_compression --bes_upload_mode=nowait_for_upload_complete\r\n";
    for (own, is_written) in [("", true), (chosen, false)] {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(".bazelrc"), own).unwrap();
        assert_eq!(run(folder.path(), &["init", "--dir=made", "--listen=127.0.0.1"]).0, Some(0));
        let written = fs::read_to_string(folder.path().join("made/bazelrc")).unwrap();
        for option in [
            "--remote_retries=15",
            "event_upload_retry_minimum_delay=8s",
            "--remote_cache_compression",
            "fully_async",
        ] {
            assert_eq!(written.contains(option), is_written, "{option} in {written}");
        }
    }
}
