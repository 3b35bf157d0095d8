//! A test repository, and smart and dumb HTTP servers for it.

use std::{
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use tokio::{io::AsyncReadExt as _, net::TcpStream, task};

use crate::rig::{ReceivedRequest, Server, redirect, send, with_headers};

/// A repository with two commits on `main` and one on `other/branch`, which starts from the first.
pub(super) struct Repository {
    folder: tempfile::TempDir,
    pub(super) first: String,
    pub(super) second: String,
}

impl Repository {
    pub(super) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let work = folder.path().join("work");
        std::fs::create_dir(&work).unwrap();
        git(&work, &["init", "-q", "-b", "main"]);
        let write = |name: &str, text: &str| {
            std::fs::create_dir_all(work.join(name).parent().unwrap()).unwrap();
            std::fs::write(work.join(name), text).unwrap();
        };
        write("src/a", "first\n");
        write("run", "#!/bin/sh\n");
        let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(work.join("run"), executable).unwrap();
        git(&work, &["add", "-A"]);
        git(&work, &["commit", "-qm", "first"]);
        let first = git(&work, &["rev-parse", "HEAD"]);
        write("src/a", "second\n");
        // These attributes would make `git archive` differ from the committed tree.
        write(".gitattributes", "* text eol=crlf\nsecret export-ignore\nid export-subst ident\n");
        write("secret", "not to be packed\n");
        write("id", "$Format:%H$ $Id$\n");
        std::os::unix::fs::symlink("src/a", work.join("link")).unwrap();
        git(&work, &["add", "-A"]);
        git(&work, &["commit", "-qm", "second"]);
        let second = git(&work, &["rev-parse", "HEAD"]);
        git(&work, &["checkout", "-q", "-b", "other/branch", &first]);
        write("src/b", "other\n");
        git(&work, &["add", "-A"]);
        git(&work, &["commit", "-qm", "other"]);
        git(&work, &["checkout", "-q", "main"]);
        git(folder.path(), &["clone", "-q", "--bare", "work", "it.git"]);
        git(&folder.path().join("it.git"), &["config", "uploadpack.allowFilter", "true"]);
        git(&folder.path().join("it.git"), &["update-server-info"]);
        Self { folder, first, second }
    }

    pub(super) fn root(&self) -> PathBuf {
        self.folder.path().to_owned()
    }
}

pub(super) fn git(folder: &Path, arguments: &[&str]) -> String {
    git_with_input("", folder, arguments)
}

pub(super) fn git_with_input(input: &str, folder: &Path, arguments: &[&str]) -> String {
    let mut git = Command::new("git");
    git.args(["-c", "user.name=a", "-c", "user.email=a@b", "-c", "core.safecrlf=false"]);
    git.args(arguments).current_dir(folder).env("GIT_CONFIG_GLOBAL", "/dev/null");
    let mut git = git.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    git.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = git.wait_with_output().unwrap();
    assert!(output.status.success(), "git {arguments:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Serves the repositories in `root` with `git http-backend`.
pub(super) async fn smart_server(root: PathBuf) -> Server {
    Server::new(move |stream, request| serve_git(root.clone(), stream, request)).await
}

/// Serves `root` as static files (git's dumb protocol).
pub(super) async fn dumb_server(root: PathBuf) -> Server {
    Server::new(move |mut stream, request| {
        let path = request.path.split('?').next().unwrap_or_default();
        let response = match std::fs::read(root.join(&path[1..])) {
            Ok(bytes) => with_headers("200 OK", &[("connection", "close")], &bytes),
            Err(_) => with_headers("404 Not Found", &[("connection", "close")], b"none"),
        };
        async move { send(&mut stream, &response).await }
    })
    .await
}

pub(super) async fn serve_git(root: PathBuf, mut stream: TcpStream, request: ReceivedRequest) {
    if let Some(path) = request.path.strip_prefix("/moved") {
        return send(&mut stream, &redirect(path)).await;
    }
    let body = body(&mut stream, &request).await;
    serve_git_with_body(root, stream, request, body).await;
}

pub(super) async fn body(stream: &mut TcpStream, request: &ReceivedRequest) -> Vec<u8> {
    let length = request.header("content-length").map_or(0, |length| length.parse().unwrap());
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.unwrap();
    body
}

pub(super) async fn serve_git_with_body(
    root: PathBuf,
    mut stream: TcpStream,
    request: ReceivedRequest,
    body: Vec<u8>,
) {
    let response = task::spawn_blocking(move || backend(&root, &request, &body)).await.unwrap();
    send(&mut stream, &response).await;
}

fn backend(root: &Path, request: &ReceivedRequest, body: &[u8]) -> Vec<u8> {
    let (path, query) = request.path.split_once('?').unwrap_or((&request.path, ""));
    let mut backend = Command::new("git");
    backend.arg("http-backend").env("GIT_PROJECT_ROOT", root).env("GIT_HTTP_EXPORT_ALL", "1");
    backend.env("PATH_INFO", path).env("QUERY_STRING", query).env("REMOTE_ADDR", "127.0.0.1");
    backend.env("REQUEST_METHOD", if body.is_empty() { "GET" } else { "POST" });
    for (name, variable) in [
        ("content-type", "CONTENT_TYPE"),
        ("content-length", "CONTENT_LENGTH"),
        ("content-encoding", "HTTP_CONTENT_ENCODING"),
        ("git-protocol", "GIT_PROTOCOL"),
    ] {
        backend.env(variable, request.header(name).unwrap_or_default());
    }
    let mut child =
        backend.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let _ = child.stdin.take().unwrap().write_all(body);
    let output = child.wait_with_output().unwrap().stdout;
    let end = output.windows(4).position(|four| four == b"\r\n\r\n").unwrap();
    let head = String::from_utf8(output[..end].to_vec()).unwrap();
    let headers: Vec<(&str, &str)> =
        head.lines().filter_map(|line| line.split_once(": ")).collect();
    let status = headers.iter().find(|(name, _)| *name == "Status").map_or("200 OK", |(_, s)| s);
    with_headers(status, &[&headers[..], &[("connection", "close")]].concat(), &output[end + 4..])
}
