//! The subcommand `doctor` names wrong settings, and finds no fault with right ones.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, UdpSocket},
    os::unix::fs::PermissionsExt as _,
    process::Command,
};

use serde_json::Value;

use crate::rig::Node;

const KEY: &str = "K3yR0XbW9Zq7LmT2vNs8JdYc5HfPa1Ge4uQw6Ei";

/// A folder in which `doctor` runs. Environment variables supply valid settings, and the flags of a
/// case override them.
struct DoctorFolder(tempfile::TempDir);

impl DoctorFolder {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
    }

    /// Each finding as `LEVEL CHECK: TEXT`, with its fix on a second line. `DIR` in a flag stands
    /// for the folder.
    fn findings(&self, flags: &str) -> Vec<String> {
        self.findings_with(&[("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")], flags)
    }

    fn findings_with(&self, credentials: &[(&str, &str)], flags: &str) -> Vec<String> {
        let folder = self.0.path().to_str().unwrap();
        let output = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
            .args(["doctor", "--json"])
            .args(flags.replace("DIR", folder).split_whitespace())
            .current_dir(folder)
            .env_clear()
            .envs([
                ("HOME", folder),
                ("BBB_LISTEN", "127.0.0.1"),
                ("BBB_PORT", "0"),
                ("BBB_BIND_PORT", "0"),
                ("BBB_AUTOJOIN_UDP", "false"),
            ])
            .envs(credentials.iter().copied())
            .output()
            .unwrap();
        let report: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        assert_eq!(report["ok"], output.status.success());
        let findings = report["findings"].as_array().unwrap().iter().map(|finding| {
            let text = |key| finding[key].as_str().unwrap_or_default();
            assert!(
                text("level") == "ok" || !text("consequence").is_empty() && !text("fix").is_empty()
            );
            format!("{} {}: {}\n{}", text("level"), text("check"), text("finding"), text("fix"))
        });
        findings.collect()
    }

    /// Asserts that a finding starts with `kind`, which is `LEVEL CHECK`, and contains `text`.
    #[track_caller]
    fn expect(&self, flags: &str, kind: &str, text: &str) {
        let findings = self.findings(flags);
        let is_expected = |finding: &String| finding.starts_with(kind) && finding.contains(text);
        assert!(
            findings.iter().any(is_expected),
            "{flags}: no {kind} with {text:?} in {findings:#?}"
        );
    }
}

#[test]
fn a_shadowed_rule_is_a_warning_with_its_line_and_the_policy_of_init_has_none() {
    let folder = DoctorFolder::new();
    let policy = include_str!("../../../operations/deploy/src/init/policy.toml").to_owned();
    let policy = (policy + bbb_access::DEFAULT_RULES)
        .replace("HASH", &"0".repeat(64))
        .replace("METRICS", &"1".repeat(64));
    folder.write("policy.toml", &format!("{policy}[[rule]]\ntoken = 'ci/pr-*'\nrights = []"));
    let mut findings = folder.findings("--policy=DIR/policy.toml");
    findings.retain(|finding| finding.starts_with("warning access"));
    let expected = format!("line {}: this rule never applies", policy.lines().count() + 1);
    assert!(findings.len() == 1 && findings[0].contains(&expected), "{findings:?}");
}

#[test]
fn right_settings_have_no_error_and_leave_nothing_behind() {
    bbb_testing::needs!(Sandbox);
    let folder = DoctorFolder::new();
    let findings = folder
        .findings("--worker_slots=1 --bucket=DIR/bucket --expire_after=30d --autojoin_s3=members");
    for check in ["settings", "kernel", "sandbox", "ports", "bucket", "clock", "access"] {
        assert!(
            findings.iter().any(|it| it.starts_with(&format!("ok {check}"))),
            "{check}: {findings:#?}"
        );
    }
    assert!(!findings.iter().any(|finding| finding.starts_with("error")), "{findings:#?}");
    assert_eq!(fs::read_dir(folder.0.path()).unwrap().count(), 1, "only the bucket");
    assert_eq!(fs::read_dir(folder.0.path().join("bucket/v1/meta/probe")).unwrap().count(), 0);
}

#[test]
fn names_wrong_settings_of_the_machine() {
    let folder = DoctorFolder::new();
    let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let taken_tcp = format!("--port={}", tcp.local_addr().unwrap().port());
    let taken_udp = format!("--bucket=DIR/b --bind_port={}", udp.local_addr().unwrap().port());
    folder.write("env", "export BBB_REQUIRED_HEADER=a=b");
    for (flags, kind, text) in [
        ("--config=env", "warning settings", "systemd ignores line 1"),
        ("--cache_size=128MiB", "warning disk", "--cache_size is only"),
        ("--memory=lots", "error settings", "--memory=lots"),
        ("--memory=900TiB", "warning settings", "lower --memory"),
        ("--cache_size=900TiB", "warning settings", "lower --cache_size"),
        ("--worker_slots=4000", "warning settings", "--worker_slots=4000 on"),
        ("--cache_dir=/proc/cache --cache_size=1GiB", "error disk", "cannot write to --cache_dir"),
        ("--worker_slots=1 --sandbox=none", "warning sandbox", "turns the sandbox off"),
        (&taken_tcp, "error ports", "(--listen and --port): Address already in use"),
        (&taken_udp, "error ports", "(--bind_host and --bind_port): Address already in use"),
    ] {
        folder.expect(flags, kind, text);
    }
}

#[test]
fn names_wrong_addresses_and_exposed_secrets() {
    bbb_testing::needs!(Sandbox);
    let folder = DoctorFolder::new();
    folder.write("key", KEY);
    folder.write("aws.env", "AWS_SESSION_TOKEN=made-up\n");
    let mut params = rcgen::CertificateParams::new(vec!["node".to_owned()]).unwrap();
    params.not_after = (std::time::SystemTime::now() + std::time::Duration::from_hours(24)).into();
    let key = rcgen::KeyPair::generate().unwrap();
    let pem = |label, der: &[u8]| {
        let text = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, der);
        format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
    };
    let certificate = pem("CERTIFICATE", params.self_signed(&key).unwrap().der());
    folder.write("tls", &(certificate + &pem("PRIVATE KEY", &key.serialize_der())));
    // 192.0.2.1 is reserved for documentation. Binding it fails, and nothing is sent to it.
    for (flags, kind, text) in [
        ("--listen=192.0.2.1", "error ports", "Cannot assign requested address"),
        ("--listen=192.0.2.1", "ok access", "other machines need a token"),
        ("--listen=192.0.2.1 --allow_anyone", "warning access", "can write to the cache"),
        (
            "--listen=192.0.2.1 --allow_anyone --worker_slots=1",
            "warning access",
            "can run commands",
        ),
        (
            "--bucket=DIR/b --advertise_host=192.0.2.1",
            "error ports",
            "which other nodes cannot reach",
        ),
        (
            "--bucket=DIR/b --secret_key_file=key",
            "warning access",
            "every user may read the secret in key",
        ),
        ("--config=aws.env", "warning access", "every user may read the secret in aws.env"),
        ("--worker_slots=1", "ok sandbox", "network=on reaches whatever this machine reaches"),
        ("--worker_slots=1 --sandbox_network", "warning sandbox", "its cloud role included"),
        ("--tls_cert=tls --tls_key=absent", "error tls", "--tls_key=absent"),
        ("--tls_cert=tls --tls_key=tls", "warning tls", "its certificate expires in"),
    ] {
        folder.expect(flags, kind, text);
    }
}

/// An S3 server whose clock stands in 2020, and which allows nothing but to write and read single
/// objects.
fn serve_strict_bucket(listener: &TcpListener) {
    for stream in listener.incoming() {
        let mut stream = BufReader::new(stream.unwrap());
        let head: Vec<_> =
            (&mut stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        let length =
            head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        std::io::copy(&mut (&mut stream).take(length.unwrap_or(0)), &mut std::io::sink()).unwrap();
        let status = match &head[0] {
            line if line.contains("/version ") => "404 Not Found",
            line if line.contains('?') || line.starts_with("DELETE") => "403 Forbidden",
            line if line.starts_with("POST / ") => "403 Forbidden", // A call to STS.
            _ => "200 OK",
        };
        let headers =
            "ETag: \"a\"\r\nLast-Modified: Wed, 01 Jan 2020 00:00:00 GMT\r\nConnection: close";
        let has_body = status.starts_with("404") && head[0].starts_with("GET");
        let body = if has_body { "<Error><Code>NoSuchKey</Code></Error>" } else { "" };
        let length = body.len();
        write!(
            stream.get_mut(),
            "HTTP/1.1 {status}\r\n{headers}\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .unwrap();
    }
}

#[test]
fn names_each_problem_of_a_bucket() {
    let folder = DoctorFolder::new();
    folder.write("newer/v1/meta/version", "buildbuildbuild bucket 9\n");
    folder.write("file", "");
    folder.expect(
        "--bucket=DIR/newer",
        "error bucket",
        "has the layout 'buildbuildbuild bucket 9'",
    );
    folder.expect("--bucket=DIR/file/b", "error bucket", "cannot be used");
    folder.expect("--bucket=DIR/b", "warning bucket", "nothing expires");

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let flags =
        format!("--bucket=s3://builds --endpoint=http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || serve_strict_bucket(&listener));
    let findings = folder.findings(&flags);
    let denied =
        findings.iter().filter_map(|finding| finding.split_once(" denies ")?.1.split(": ").next());
    assert_eq!(
        denied.collect::<Vec<_>>(),
        ["s3:ListBucket", "s3:AbortMultipartUpload", "s3:DeleteObject"]
    );
    assert!(
        findings
            .iter()
            .any(|it| it.starts_with("warning clock") && it.contains("ahead of the bucket"))
    );
}

#[test]
fn no_command_blames_the_bucket_for_refused_credentials() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || serve_strict_bucket(&listener));
    let folder = DoctorFolder::new();
    folder.write(
        ".aws/config",
        "[profile keys]\naws_access_key_id = a\naws_secret_access_key = b\n\
         [profile role]\nrole_arn = arn:aws:iam::1:role/builds\nsource_profile = keys\n\
         [profile program]\ncredential_process = /no/such/program\n",
    );
    for (profile, cause) in [("role", "STS answers 403"), ("program", "credential_process")] {
        let variables = [
            ("AWS_PROFILE", profile),
            ("AWS_ENDPOINT_URL", &server),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ];
        let mut errors = folder.findings_with(&variables, "--bucket=s3://builds");
        errors.retain(|finding| finding.starts_with("error bucket"));
        let [error] = &errors[..] else { panic!("{errors:#?}") };
        assert!(error.contains("cannot get credentials") && error.contains(cause), "{error}");

        let node = "--listen=127.0.0.1 --port=0 --bind_host=127.0.0.1 --autojoin_udp=false";
        for command in [node, "bucket check"] {
            let output = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
                .args(command.split(' ').chain(["--bucket=s3://builds"]))
                .env_clear()
                .env("HOME", folder.0.path())
                .envs(variables)
                .output()
                .unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(error.contains("cannot get credentials") && error.contains(cause), "{error}");
        }
    }
}

#[tokio::test]
async fn checks_peers_before_and_while_the_node_runs() {
    let folder = DoctorFolder::new();
    let bucket = folder.0.path().join("b");
    let key = format!("--secret_key={KEY}");
    let peer = Node::start_member(&bucket, &[&key]).await;
    let flags = format!("--bucket=DIR/b --peer={}", peer.address());
    folder.expect(&format!("{flags} {key}"), "ok peers", "has the same key");
    folder.expect(&format!("{flags} {key}x"), "error peers", "another --secret_key");
    folder.expect(&flags, "warning peers", "does not look for other nodes");

    let port = |node: &Node| format!("--port={}", node.address().rsplit(':').next().unwrap());
    let apart = Node::start_member(&bucket, &[&key]).await;
    folder.expect(
        &format!("{flags} {key} {}", port(&apart)),
        "error peers",
        "neither lists the other",
    );
    let member = Node::start_member(&bucket, &[&key, &peer.join_flag()]).await;
    for node in [&peer, &member] {
        node.await_text("/metrics", "bbb_members 2").await;
    }
    folder.expect(&format!("--bucket=DIR/b {key} {}", port(&member)), "ok peers", "see each other");
    drop(peer);
    folder.expect(&format!("{flags} {key}"), "warning peers", "cannot connect to");
}

#[test]
fn names_wrong_lines_of_a_bazelrc() {
    let folder = DoctorFolder::new();
    let guarded = "--required_header=x-key=write --read_only_header=x-key=read --worker_slots=1";
    folder.write("shared.rc", "build:remote --remote_executor \\\r\n  grpc://node:0\r\n");
    folder.write("workers.toml", "[[rule]]\ntoken = 'worker'\nrights = 'work'\n");
    for (rc, flags, kind, text) in [
        ("build --jobs=9", "", "error", "sets neither"),
        ("build --remote_cache=node:0", "", "error", "connects with TLS, and the node has none"),
        ("build --remote_executor=http://node:0", "", "error", "is no gRPC address"),
        ("build --remote_cache=https://node:0", "", "error", "connects with TLS"),
        ("build --remote_cache=grpc://node:9092", "", "warning", "names another port"),
        ("build --remote_cache=grpc://node:0", "", "warning", "--incompatible_strict_action_env"),
        (
            "build --remote_cache=grpc://node:0 --bes_backend=grpc://node:0",
            "--public_url=https://builds.example",
            "warning",
            "--bes_results_url=https://builds.example/i/",
        ),
        ("import %workspace%/shared.rc", "", "error", "the node has no slots"),
        ("import shared.rc", "--policy=workers.toml", "warning", "--jobs is not set"),
        ("import shared.rc\ntry-import absent", guarded, "warning", "--jobs is not set"),
        (
            "import shared.rc\ncommon --remote_header=x-key=wrong",
            guarded,
            "error",
            "x-key is missing or wrong",
        ),
        ("import shared.rc\nbuild --remote_header X-Key=read", guarded, "error", "may only read"),
        ("import rc", "", "error", "or itself"),
    ] {
        folder.write("rc", rc);
        folder.expect(&format!("--bazelrc=rc {flags}"), &format!("{kind} bazelrc"), text);
    }
}

#[test]
fn judges_the_config_for_this_cluster_beside_an_older_one() {
    let folder = DoctorFolder::new();
    let generated = "build:remote --host_platform=//a:linux --extra_execution_platforms=//a:linux
build:remote --noremote_upload_local_results --disk_cache=";
    for (older, server, rest) in [
        ("build:old --remote_executor=old.example", "grpc://node:0", ""),
        ("build --remote_cache=grpc://127.0.0.1:9092", "grpc://node:0", ""),
        ("build:old --remote_cache=grpc://old:0", "grpc://127.0.0.1:0", ""),
        ("build:old --remote_cache=grpc://old:0", "grpcs://builds.example", ""),
        ("build:old --remote_cache=grpc://old:0", "grpcs://balancer:443", generated),
    ] {
        folder.write("rc", &format!("{older}\r\nbuild:remote --remote_cache={server}\r\n{rest}"));
        let text = format!("Bazel with --config=remote uses {server}");
        folder.expect("--bazelrc=rc --public_url=https://builds.example", "ok bazelrc", &text);
    }
}

#[test]
fn names_a_config_that_caches_local_results_for_an_image() {
    let folder = DoctorFolder::new();
    let platform = "--host_platform=//a:linux --extra_execution_platforms=//a:linux";
    let safe = format!("{platform}\nbuild:remote --noremote_upload_local_results --disk_cache=\n");
    for (rest, text) in [
        (format!("--platforms=//a:linux {platform}\r\n"), "--config=remote caches local"),
        (platform.to_owned(), "--config=remote caches local"),
        (format!("{safe}test:x --config=remote --remote_upload_local_results"), "=x caches local"),
        (format!("{safe}build --config=remote --disk_cache=/a"), "Bazel caches local"),
    ] {
        folder.write("rc", &format!("build --remote_cache=grpc://node:0\nbuild:remote {rest}"));
        folder.expect("--bazelrc=rc", "error bazelrc", text);
    }
    for line in ["build:ci --remote_upload_local_results", "coverage:remote --disk_cache=/a"] {
        folder.write(
            "rc",
            &format!("build:remote --remote_cache=grpc://me:secret@node:1 {safe}{line}"),
        );
        folder.expect("--bazelrc=rc", "warning bazelrc", "if Bazel applies it last");
    }
    folder.expect("--bazelrc=rc", "warning bazelrc", "=grpc://node:1 names another port");
}

#[test]
fn names_a_toolchain_that_ignores_cc_and_checks_each_named_config() {
    let folder = DoctorFolder::new();
    let block = "build:remote --remote_cache=grpc://node:0\r
build:remote --host_platform=//a:linux --extra_execution_platforms=//a:linux\r
build:remote --noremote_upload_local_results --disk_cache=  # A remark.\r
build:remote --host_cpu=k8\r\n";
    folder.write("rc", &format!("{block}build:remote --extra_toolchains=//a:cc"));
    folder.expect("--bazelrc=rc", "warning bazelrc", "ignores CC");
    let other = block.replace(":remote", ":arm").replace("//a", "//b");
    folder.write("rc", &format!("{block}{other}build:arm --disk_cache=/a"));
    folder.expect("--bazelrc=rc", "error bazelrc", "--config=arm caches local results for //b");
}
