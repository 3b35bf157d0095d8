//! The binary `bbb` against an HTTP/2 server that echoes each request. The tests of the crate
//! `buildbuildbuild` run the same commands against real nodes.

#![expect(clippy::unwrap_used, reason = "a test")]

mod worker;

use std::{
    collections::BTreeSet,
    convert::Infallible,
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net,
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use futures::{StreamExt as _, stream};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;

/// The exit code, stdout and stderr of `bbb`.
fn bbb(line: &str) -> (i32, String, String) {
    bbb_in(tempfile::tempdir().unwrap().path(), "", line, "")
}

/// Like [`bbb`], in `folder`, with no variables but `variables`, which are `NAME=VALUE;…`.
fn bbb_in(folder: &Path, variables: &str, line: &str, stdin: &str) -> (i32, String, String) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_bbb"))
        .args(line.split(' '))
        .current_dir(folder)
        .env_clear()
        .envs(variables.split(';').filter_map(|it| it.split_once('=')))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Like [`bbb`], with `--server` naming a server that answers by [`echo`].
async fn bbb_with_server(line: &str) -> (i32, String, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let line = format!("{line} --server=grpc://{}", listener.local_addr().unwrap());
    let sockets = stream::repeat(()).then(|()| listener.accept());
    let serve = sockets.for_each_concurrent(None, async |accepted| {
        let socket = TokioIo::new(accepted.unwrap().0);
        let server = http2::Builder::new(TokioExecutor::new());
        // The client exits without closing the connection in order.
        let _reset = server.serve_connection(socket, service_fn(echo)).await;
    });
    tokio::select! {
        output = tokio::task::spawn_blocking(move || bbb(&line)) => output.unwrap(),
        () = serve => unreachable!("the server accepts for ever"),
    }
}

/// Answers with the method, path and body of the request, and with 401 unless it has the header
/// `x-key`.
async fn echo(request: Request<Incoming>) -> Result<Response<String>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let path = head.uri.path_and_query().unwrap();
    let text = format!("{} {path} {}", head.method, String::from_utf8_lossy(&body));
    let has_key = head.headers.contains_key("x-key");
    let status = if has_key { StatusCode::OK } else { StatusCode::UNAUTHORIZED };
    Ok(Response::builder().status(status).body(text.trim_end().to_owned()).unwrap())
}

#[tokio::test]
async fn each_command_prints_the_response_to_its_request() {
    for (line, request) in [
        ("status", "GET /status"),
        ("status --json", "GET /status.json"),
        ("why //app:main", "GET /why?q=%2F%2Fapp%3Amain"),
        ("report https://pages.example/i/abc/log?line=3", "GET /i/abc.md"),
        ("distrust now", "PUT /distrust now"),
        ("distrust none", "DELETE /distrust"),
        ("forget --user=dev", "PUT /forget?user=dev"),
    ] {
        let output = bbb_with_server(&format!("{line} --header=x-key=1")).await;
        assert_eq!(output, (0, request.to_owned(), String::new()), "{line}");
    }
}

#[tokio::test]
async fn a_refused_request_exits_with_1_and_prints_the_error() {
    let error = "bbb: GET /status (401 Unauthorized)\n";
    assert_eq!(bbb_with_server("status").await, (1, String::new(), error.to_owned()));
    // These two call ByteStream.
    for line in ["log logs/name", &format!("replay {}/1", "ab".repeat(32))] {
        let (code, stdout, stderr) = bbb_with_server(line).await;
        assert_eq!((code, &*stdout), (1, ""), "{line}");
        assert!(stderr.starts_with("bbb: ") && stderr.contains("401"), "{line}: {stderr}");
    }
}

#[tokio::test]
async fn setup_without_an_image_only_asks_the_node_for_its_lines() {
    let (_, _, stderr) = bbb_with_server("setup bazel").await;
    assert!(stderr.starts_with("bbb: GET /setup/bazel?origin="), "{stderr}");
}

#[test]
fn setup_checks_its_flags_and_the_workspace_before_it_calls_the_node() {
    let top = tempfile::tempdir().unwrap();
    fs::create_dir_all(top.path().join("checkout/remote/mine")).unwrap();
    fs::write(top.path().join("checkout/MODULE.bazel"), "").unwrap();
    let (server, requests) = node(&[]);
    for (folder, line, expected) in [
        ("", "bazel --image=a", "in a Bazel workspace"),
        ("checkout/remote/mine", "bazel --image=a", "remote has files"),
        ("checkout", "bazel --image=a --package=//remote/", "remote has files"),
        ("checkout", "bazel --image=a --package=../b", "below the workspace's root"),
        ("checkout", "bazel --image=a --package=/b", "below the workspace's root"),
        ("checkout", "bazel --image=a --platform=container-registry-password=b", "--header"),
        ("checkout", "bazel", "--image=IMAGE"),
        ("checkout", "ccache --image=a", "only for `setup bazel --image"),
    ] {
        let line = format!("setup {line} --write {server}");
        let (code, _, stderr) = bbb_in(&top.path().join(folder), "", &line, "");
        assert!(code != 0 && stderr.contains(expected), "{line}: {stderr}");
    }
    assert_eq!(requests.load(Ordering::SeqCst), 0);
}

#[test]
fn help_names_this_binary() {
    for (line, usage) in [
        ("--help", "Usage: bbb <COMMAND>\n"),
        ("log --help", "Usage: bbb log [OPTIONS] [BUILD|NAME] [TARGET]\n"),
        ("distrust --help", "Usage: bbb distrust [OPTIONS] [BEFORE]\n"),
    ] {
        let (code, stdout, _) = bbb(line);
        assert!(code == 0 && stdout.contains(usage), "{line}: {stdout}");
    }
}

#[test]
fn a_wrong_command_line_exits_with_2() {
    for line in ["doctor", "--port=1", "forget", "replay nonsense"] {
        let (code, stdout, _) = bbb(line);
        assert_eq!((code, &*stdout), (2, ""), "{line}");
    }
}

/// Starts an HTTP/2 server that answers with the header `Authorization`. Its first requests get
/// `statuses`, where 0 resets the stream. Returns the flag `--server`, and the count of requests.
fn node(statuses: &'static [u16]) -> (String, Arc<AtomicUsize>) {
    let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
    let flag = format!("--server=grpc://{}", listener.local_addr().unwrap());
    let count = Arc::new(AtomicUsize::new(0));
    let requests = Arc::clone(&count);
    thread::spawn(move || {
        let answer = async |request: Request<Incoming>, number: usize| {
            let token = request.headers().get("authorization").map(|it| it.to_str().unwrap());
            let status = statuses.get(number).unwrap_or(&200);
            Response::builder().status(*status).body(token.unwrap_or("nobody").to_owned())
        };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _entered = runtime.enter();
        for socket in listener.incoming().map(Result::unwrap) {
            socket.set_nonblocking(true).unwrap();
            let socket = TokioIo::new(tokio::net::TcpStream::from_std(socket).unwrap());
            let service = service_fn(|it| answer(it, requests.fetch_add(1, Ordering::SeqCst)));
            let server = http2::Builder::new(TokioExecutor::new());
            let _reset = runtime.block_on(server.serve_connection(socket, service));
        }
    });
    (flag, count)
}

/// Starts GitHub's token service, whose first answer is 503. A token is the job's secret and the
/// request's number.
fn github() -> String {
    let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/token", listener.local_addr().unwrap());
    thread::spawn(move || {
        for (number, mut socket) in listener.incoming().map(Result::unwrap).enumerate() {
            let lines = BufReader::new(&socket).lines().map(Result::unwrap);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let job = head.iter().find_map(|it| it.strip_prefix("authorization: Bearer ")).unwrap();
            let status = if number == 0 { 503 } else { 200 };
            let body = format!(r#"{{"value": "{job}{number}"}}"#);
            write!(socket, "HTTP/1.1 {status} Any\r\nconnection: close\r\n\r\n{body}").unwrap();
        }
    });
    url
}

/// The header that the credential helper gives Bazel.
fn helper(folder: &Path, variables: &str, uri: &str) -> String {
    let (code, stdout, stderr) =
        bbb_in(folder, variables, "get", &format!(r#"{{"uri": "{uri}"}}"#));
    assert_eq!(code, 0, "{stderr}");
    let answer: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    answer["headers"]["Authorization"][0].as_str().unwrap_or("nobody").to_owned()
}

#[test]
fn a_call_is_repeated_unless_it_may_have_made_a_change() {
    for (line, statuses, expected) in [
        ("status", &[503, 0, 502][..], (0, 4)),
        ("status", &[401], (1, 1)),
        ("token create ci", &[503], (0, 2)),
        ("token create ci", &[504], (1, 1)),
        ("token create ci", &[0], (1, 1)),
    ] {
        let (server, requests) = node(statuses);
        let (code, _, stderr) = bbb(&format!("{line} {server}"));
        assert_eq!((code, requests.load(Ordering::SeqCst)), expected, "{line}: {stderr}");
        assert_eq!(stderr.contains("the change may have been made"), statuses == [0], "{stderr}");
    }
}

#[test]
fn the_credential_is_a_header_or_else_the_login_or_else_the_variable() {
    let home = tempfile::tempdir().unwrap();
    let (server, _) = node(&[]);
    let variables = |token| format!("HOME={};BBB_TOKEN={token}", home.path().display());
    let run = |token, line| bbb_in(home.path(), &variables(token), &format!("{line} {server}"), "");
    assert_eq!(run(" secret\r\n", "status").1, "Bearer secret");
    assert_eq!(run("", "status").1, "nobody");
    assert!(run("a\nb", "status").2.starts_with("bbb: BBB_TOKEN: the token is not one line"));
    assert_eq!(helper(home.path(), &variables("secret"), "https://127.0.0.1/"), "nobody");
    fs::write(home.path().join("token"), "mine").unwrap();
    assert_eq!(run("", "login --token_file=token").0, 0);
    let (_, sent, warning) = run("secret", "status");
    assert!(sent == "Bearer mine" && warning.contains("instead of BBB_TOKEN"), "{sent} {warning}");
    assert_eq!(run("secret", "status --header=authorization=given").1, "given");
}

#[test]
fn each_job_of_a_runner_gets_only_its_own_token() {
    const CACHE: &str = "https://127.0.0.1/build.bazel.remote.execution.v2.ActionCache";
    const EVENTS: &str = "https://127.0.0.1/google.devtools.build.v1.PublishBuildEvent";
    let home = tempfile::tempdir().unwrap();
    let [one, two] = ["one", "two"].map(|name| home.path().join(name));
    let (server, _) = node(&[]);
    let url = github();
    let user = format!("HOME={}", home.path().display());
    let [main, pull, next, fork] = ["main", "pull", "next", "fork"].map(|job| {
        format!("{user};ACTIONS_ID_TOKEN_REQUEST_URL={url};ACTIONS_ID_TOKEN_REQUEST_TOKEN={job}")
    });
    let run = |folder: &Path, job: &str, line: &str| {
        fs::create_dir_all(folder).unwrap();
        let (code, _, stderr) = bbb_in(folder, job, &format!("{line} {server}"), "");
        assert_eq!(code, 0, "{line}: {stderr}");
    };
    run(&one, &main, "login --github_audience=builds");
    run(&two, &pull, "login --github_audience=builds");
    // The requests 0 to 2 were the 503 and the logins. A job's token is then asked for once.
    for uri in [CACHE, EVENTS] {
        assert_eq!(helper(&one, &main, uri), "Bearer main3");
        assert_eq!(helper(&two, &pull, uri), "Bearer pull4");
    }
    assert_eq!(helper(&one, &fork, CACHE), "nobody");
    assert_eq!(helper(&one, &user, EVENTS), "nobody");
    // For build events, Bazel's server passes the variables of an earlier job.
    run(&one, &next, "login --github_audience=builds");
    assert_eq!(helper(&one, &main, EVENTS), "Bearer next6");
    // A logout does not bring back the login before it.
    run(&one, &next, "logout");
    assert_eq!(helper(&one, &main, EVENTS), "nobody");
    assert_eq!(helper(&one, &next, CACHE), "nobody");
    fs::write(two.join("token"), "person").unwrap();
    run(&two, &user, "login --token_file=token");
    assert_eq!(helper(&two, &pull, EVENTS), "Bearer person");
    assert_eq!(helper(&two, &pull, CACHE), "Bearer pull4");
}

#[test]
fn stored_logins_open_and_one_with_tls_goes_only_to_its_ports() {
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join("buildbuildbuild/logins");
    fs::create_dir_all(&folder).unwrap();
    let user = format!("XDG_CONFIG_HOME={}", home.path().display());
    let job = format!("{user};CI_JOB_ID=7");
    let released = r#"{"source": {"token": "t"}, "needs_tls": true}"#;
    let with_ports = r#"{"source": {"token": "t"}, "needs_tls": true, "tls_ports": [443, 8]}"#;
    let of_a_job = r#"{"source": {"github": {"url": "", "request_token": ""}}, "needs_tls": true}"#;
    for (login, variables, uri, expected) in [
        (released, &user, "https://node:9/", "Bearer t"),
        (released, &user, "http://node:9/", "nobody"),
        (released, &job, "https://node/", "Bearer t"),
        (of_a_job, &job, "https://node/", "nobody"),
        (with_ports, &user, "https://node/", "Bearer t"),
        (with_ports, &user, "https://node:8/", "Bearer t"),
        (with_ports, &user, "https://node:9/", "nobody"),
        (with_ports, &user, "http://node:8/", "nobody"),
    ] {
        fs::write(folder.join("node.json"), login).unwrap();
        assert_eq!(helper(home.path(), variables, uri), expected, "{login} {uri}");
    }
}

#[test]
fn the_helper_keeps_a_login_for_tls_from_a_bazelrc_without() {
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join("buildbuildbuild/logins");
    fs::create_dir_all(&folder).unwrap();
    let login = r#"{"source": {"token": "t"}, "needs_tls": true, "tls_ports": [443, 8]}"#;
    fs::write(folder.join("node.json"), login).unwrap();
    let user = format!("XDG_CONFIG_HOME={}", home.path().display());
    for (line, uri, expected) in [
        ("build --remote_cache=grpc://node", "https://node/", "nobody"),
        ("build:ci --bes_backend=grpc://NODE:443", "https://node/", "nobody"),
        ("build --remote_cache=grpc://node:8", "https://node:8/", "nobody"),
        ("build --remote_cache=grpc://node", "https://node:8/", "Bearer t"),
        ("build --remote_cache=node --bes_backend=grpc://other", "https://node/", "Bearer t"),
    ] {
        fs::write(home.path().join(".bazelrc"), line).unwrap();
        assert_eq!(helper(home.path(), &user, uri), expected, "{line} {uri}");
    }
}

#[test]
fn a_found_server_gets_only_the_credentials_that_are_for_it() {
    let folder = tempfile::tempdir().unwrap();
    let servers = [node(&[]), node(&[]), node(&[])];
    let [named, linked, bazels] =
        servers.each_ref().map(|(flag, _)| flag.trim_start_matches("--server=grpc://"));
    let bazelrc = format!("build --remote_cache=grpc://{bazels} --remote_header=authorization=rc");
    let files =
        [("WORKSPACE", ""), (".bazelrc", "import user.bazelrc"), ("user.bazelrc", &bazelrc)];
    for (name, text) in files {
        fs::write(folder.path().join(name), text).unwrap();
    }
    let (token, both) = ("BBB_TOKEN=t", &*format!("BBB_TOKEN=t;BBB_SERVER=grpc://{named}"));
    // The last columns are the server that is called, and what it gets.
    for (variables, line, server, expected) in [
        (both, "status".to_owned(), 0, "Bearer t"),
        (both, "token revoke ci".to_owned(), 0, "Bearer t"),
        (both, format!("report http://{named}/i/abc"), 0, "Bearer t"),
        (both, format!("report http://{linked}/i/abc --server=grpc://{named}"), 0, "Bearer t"),
        (both, format!("report http://{linked}/i/abc"), 1, "nobody"),
        (token, format!("why http://{linked}/i/abc"), 1, "nobody"),
        ("", format!("why http://{linked}/i/abc --header=authorization=given"), 1, "given"),
        ("", format!("why http://{bazels}/i/abc"), 2, "rc"),
        (token, "status".to_owned(), 2, "rc"),
        ("", format!("status --server=grpc://{bazels}"), 2, "nobody"),
    ] {
        let (_, sent, stderr) = bbb_in(folder.path(), variables, &line, "");
        let calls = servers.each_ref().map(|(_, count)| count.swap(0, Ordering::SeqCst));
        assert_eq!((calls[server], &*sent), (1, expected), "{variables} {line}: {stderr}");
        let is_withheld = !variables.is_empty() && expected != "Bearer t";
        assert_eq!(stderr.contains("BBB_TOKEN is not sent"), is_withheld, "{line}: {stderr}");
    }
}

#[test]
fn short_help_has_all_commands() {
    let (short, long) = (bbb("-h").1, bbb("--help").1);
    let commands = long.split("\n\n").find(|it| it.starts_with("Commands:")).unwrap();
    let names = commands.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let groups = short.split("\n\n").find(|it| it.starts_with("Commands:")).unwrap();
    let listed = groups.lines().skip(1).flat_map(|it| it.rsplit("   ").next().unwrap().split(", "));
    let names = BTreeSet::from_iter(names.filter(|it| !it.is_empty()));
    assert_eq!(BTreeSet::from_iter(listed.map(str::trim)), names);
    assert!(bbb("completions bash").1.contains("complete -F _bbb"));
    assert_eq!(bbb("--version").1, format!("bbb {}\n", bbb_client::VERSION));
}
