//! Tests with malicious git servers and repositories.
//!
//! `Rig::counts` returns the numbers of blobs, records and scratch files.

use bbb_assets::FetchStatus;
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use super::{
    failure, fetch,
    repository::{
        Repository, body, git, git_with_input, serve_git, serve_git_with_body, smart_server,
    },
    tree, wait_for_cleanup,
};
use crate::{
    LOOPBACK,
    rig::{ReceivedRequest, Rig, Server, redirect, send, with_headers},
};

const BRANCH: [(&str, &str); 1] = [("vcs.branch", "main")];

/// A git server that lists refs normally and hands the `fetch` command to `serve`.
async fn with_fetch_handler<F>(
    repository: &Repository,
    serve: impl Fn(TcpStream) -> F + Clone + Send + Sync + 'static,
) -> Server
where
    F: Future<Output = ()> + Send + 'static,
{
    let root = repository.root();
    Server::new(move |mut stream: TcpStream, request: ReceivedRequest| {
        let root = root.clone();
        let serve = serve.clone();
        async move {
            if request.path.contains("info/refs") {
                return serve_git(root, stream, request).await;
            }
            let request_body = body(&mut stream, &request).await;
            if request_body.windows(13).any(|window| window == b"command=fetch") {
                serve(stream).await;
            } else {
                serve_git_with_body(root, stream, request, request_body).await;
            }
        }
    })
    .await
}

#[tokio::test]
async fn git_does_not_follow_redirects() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let elsewhere = Server::always("").await;
    let to = redirect(&elsewhere.url("/it.git/git-upload-pack"));
    let server = with_fetch_handler(&repository, move |mut stream| {
        let to = to.clone();
        async move { send(&mut stream, &to).await }
    })
    .await;
    let (failed, what) = failure(&Rig::new(LOOPBACK), &server.url("/it.git"), &BRANCH).await;
    assert_eq!(failed, FetchStatus::Aborted, "{what}");
    assert_eq!(elsewhere.requests().len(), 0);
}

#[tokio::test]
async fn dumb_http_alternates_are_not_followed() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let elsewhere = Server::always("").await;
    let root = repository.root();
    let there = elsewhere.url("/it.git/objects\n");
    let server = Server::new(move |mut stream, request| {
        let path = request.path.split('?').next().unwrap_or_default();
        let closed = [("connection", "close")];
        let response = match path {
            "/it.git/objects/info/http-alternates" | "/it.git/objects/info/alternates" => {
                with_headers("200 OK", &closed, there.as_bytes())
            }
            path if path.contains("info/refs") || path.ends_with("HEAD") => {
                with_headers("200 OK", &closed, &std::fs::read(root.join(&path[1..])).unwrap())
            }
            _ => with_headers("404 Not Found", &closed, b"none"),
        };
        async move { send(&mut stream, &response).await }
    })
    .await;
    let (failed, what) = failure(&Rig::new(LOOPBACK), &server.url("/it.git"), &BRANCH).await;
    assert_eq!(failed, FetchStatus::Aborted, "{what}");
    assert_eq!(elsewhere.requests().len(), 0);
}

/// Encodes a side-band pkt-line (gitprotocol-common, gitprotocol-pack).
fn side_band(band: u8, bytes: &[u8]) -> Vec<u8> {
    [format!("{:04x}", bytes.len() + 5).as_bytes(), &[band], bytes].concat()
}

/// Sends `first`, then repeats `next` until the client disconnects.
async fn send_forever(mut stream: TcpStream, first: Vec<u8>, next: Vec<u8>) {
    let head = b"HTTP/1.1 200 OK\r\ncontent-type: application/x-git-upload-pack-result\r\n\
        connection: close\r\n\r\n000dpackfile\n";
    send(&mut stream, &[head, &*first].concat()).await;
    while stream.write_all(&next).await.is_ok() {}
}

#[tokio::test]
async fn endless_responses_hit_the_size_limit() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    // Either one object of 2^60 bytes, or endless progress messages.
    let pack = [b"PACK", &[0, 0, 0, 2, 0, 0, 0, 1][..], &[0xb0], &[0x80; 7], &[0x01, 0x78, 0x01]];
    let block = [&[0, 0, 0x80, 0xff, 0x7f][..], &[7; 0x8000]].concat();
    let progress = b"nothing to say \x1b[31m but much of it\n".repeat(1000);
    for (first, next) in [
        (side_band(1, &pack.concat()), side_band(1, &block)),
        (side_band(2, b"well\n"), side_band(2, &progress)),
    ] {
        let serve = move |stream| send_forever(stream, first.clone(), next.clone());
        let server = with_fetch_handler(&repository, serve).await;
        let rig = Rig::new(LOOPBACK);
        let (failed, what) = failure(&rig, &server.url("/it.git"), &BRANCH).await;
        assert_eq!(failed, FetchStatus::Exhausted, "{what}");
        // The rig's `LIMIT_BYTES`.
        assert!(what.contains("more than the 4194304 bytes"), "{what}");
        wait_for_cleanup(&rig).await;
    }
}

#[tokio::test]
async fn repository_hooks_filters_and_submodules_are_not_run() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let work = repository.root().join("work");
    let mark = repository.root().join("mark");
    let command = format!("sh -c 'touch {}'", mark.display());
    let write = |name: &str, text: String| std::fs::write(work.join(name), text).unwrap();
    write(".gitmodules", format!("[submodule \"sub\"]\n\tpath = sub\n\turl = ext::{command}\n"));
    write(".gitattributes", "* filter=evil diff=evil merge=evil\n".to_owned());
    write(".gitconfig", format!("[filter \"evil\"]\n\tsmudge = {command}\n"));
    git(&work, &["add", "-A"]);
    let sub = format!("160000,{},sub", repository.first);
    git(&work, &["update-index", "--add", "--cacheinfo", &sub]);
    git(&work, &["commit", "-qm", "evil"]);
    let bare = repository.root().join("it.git");
    git(&bare, &["fetch", "-q", "../work", "+main:main"]);
    let hook = bare.join("hooks/post-checkout");
    std::fs::create_dir_all(hook.parent().unwrap()).unwrap();
    std::fs::write(&hook, format!("#!/bin/sh\n{command}\n")).unwrap();
    let server = smart_server(repository.root()).await;
    let rig = Rig::new(LOOPBACK);
    let found = fetch(&rig, &server.url("/it.git"), &BRANCH).await.unwrap();
    let lines = tree(&rig, found.content).await;
    assert!(lines.iter().any(|line| line.starts_with(".gitmodules = ")), "{lines:?}");
    assert!(!lines.iter().any(|line| line.starts_with("sub")), "{lines:?}");
    assert!(!mark.exists());
}

#[tokio::test]
async fn rejects_trees_with_path_traversal() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let bare = repository.root().join("it.git");
    let entry = |entry: &str| git_with_input(&format!("{entry}\n"), &bare, &["mktree"]);
    let blob = git(&bare, &["rev-parse", "main:run"]);
    let tree = entry(&format!("100644 blob {blob}\tpasswd"));
    for evil in [
        format!("040000 tree {tree}\t.."),
        format!("040000 tree {tree}\t."),
        format!("100644 blob {blob}\t.."),
    ] {
        let commit = git(&bare, &["commit-tree", "-m", "evil", &entry(&evil)]);
        git(&bare, &["update-ref", "refs/heads/evil", &commit]);
        let server = smart_server(repository.root()).await;
        let rig = Rig::new(LOOPBACK);
        let (failed, what) = failure(&rig, &server.url("/it.git"), &[("vcs.branch", "evil")]).await;
        assert_eq!(failed, FetchStatus::Aborted, "{evil:?}: {what}");
        assert_eq!(rig.counts().1, 0);
    }
}
