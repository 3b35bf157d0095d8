//! The binary `bbb` against an HTTP/2 server that echoes each request. The tests of the crate `buildbuildbuild` run
//! the same commands against real nodes.

#![expect(clippy::unwrap_used, reason = "a test")]

use std::{convert::Infallible, process::Command};

use futures::{StreamExt as _, stream};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;

/// The exit code, stdout and stderr of `bbb`.
fn bbb(line: &str) -> (i32, String, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_bbb")).args(line.split(' ')).output().unwrap();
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

/// Answers with the method, path and body of the request, and with 401 unless it has the header `x-key`.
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
    for line in ["log name", &format!("replay {}/1", "ab".repeat(32))] {
        let (code, stdout, stderr) = bbb_with_server(line).await;
        assert_eq!((code, &*stdout), (1, ""), "{line}");
        assert!(stderr.starts_with("bbb: ") && stderr.contains("401"), "{line}: {stderr}");
    }
}

#[test]
fn help_names_this_binary() {
    for (line, usage) in [
        ("--help", "Usage: bbb <COMMAND>\n"),
        ("log --help", "Usage: bbb log [OPTIONS] <NAME>\n"),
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
