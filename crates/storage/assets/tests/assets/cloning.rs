//! Tests of fetching directories from git repositories on a loopback server.
//!
//! `Rig::counts` returns the numbers of blobs, records and scratch files.

mod environment;
mod hostile;
mod repository;

use std::{
    assert_matches,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant, SystemTime},
};

use bbb_assets::{AssetKind, FetchError, FetchStatus, FoundAsset};
use bbb_digest::{Digest, Function};
use bbb_reapi::Directory;
use bbb_store::CasExt as _;

use crate::{
    LOOPBACK,
    rig::{self, Rig, Server, send, with_headers},
};
use repository::{Repository, dumb_server, serve_git, smart_server};

async fn fetch(rig: &Rig, url: &str, pairs: &[(&str, &str)]) -> Result<FoundAsset, FetchError> {
    rig.assets
        .fetch(rig::fetch_request_of(AssetKind::Directory, &[url], pairs), SystemTime::now())
        .await
}

async fn failure(rig: &Rig, url: &str, pairs: &[(&str, &str)]) -> (FetchStatus, String) {
    match fetch(rig, url, pairs).await {
        Err(FetchError::Upstream { status: failed, what, .. }) => (failed, what),
        other => panic!("fetched {url}: {other:?}"),
    }
}

/// Lists a tree's files and their content, one per line.
async fn tree(rig: &Rig, root: Digest) -> Vec<String> {
    let mut lines = Vec::new();
    let mut left = vec![(String::new(), root)];
    while let Some((path, digest)) = left.pop() {
        let bytes = rig.stores.cas.get_bytes(digest, 1 << 20).await.unwrap();
        let directory = Directory::decode(Function::Sha256, &bytes).unwrap();
        for file in directory.files {
            let bytes = rig.stores.cas.get_bytes(file.digest, 1 << 20).await.unwrap();
            let star = if file.is_executable { "*" } else { "" };
            let text = String::from_utf8_lossy(&bytes).into_owned();
            lines.push(format!("{path}{}{star} = {text:?}", file.name.as_str()));
        }
        for link in directory.symlinks {
            lines.push(format!("{path}{} -> {}", link.name.as_str(), link.target));
        }
        for below in directory.directories {
            left.push((format!("{path}{}/", below.name.as_str()), below.digest));
        }
    }
    lines.sort();
    lines
}

/// The trees of the commits `Repository::first` and `Repository::second`, as `tree` lists them.
const FIRST: [&str; 2] = [r##"run* = "#!/bin/sh\n""##, r#"src/a = "first\n""#];
const SECOND: [&str; 6] = [
    r##".gitattributes = "* text eol=crlf\nsecret export-ignore\nid export-subst ident\n""##,
    r#"id = "$Format:%H$ $Id$\n""#,
    "link -> src/a",
    r##"run* = "#!/bin/sh\n""##,
    r#"secret = "not to be packed\n""#,
    r#"src/a = "second\n""#,
];

#[tokio::test]
async fn a_revision_becomes_the_tree_that_was_committed() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let server = smart_server(repository.root()).await;
    let rig = Rig::new(LOOPBACK);
    let url = server.url("/it.git");
    for (pairs, expected) in [
        (("vcs.commit", repository.first.as_str()), &FIRST[..]),
        (("vcs.commit", &repository.second.to_uppercase()), &SECOND),
        (("vcs.branch", "main"), &SECOND),
        (("resource_type", "application/x-git"), &SECOND),
        (("vcs.branch", "other/branch"), &[FIRST[0], FIRST[1], r#"src/b = "other\n""#]),
    ] {
        let found = fetch(&rig, &url, &[pairs]).await.unwrap();
        assert_eq!(tree(&rig, found.content).await, expected, "{pairs:?}");
        let request_count = server.requests().len();
        assert_eq!(fetch(&rig, &url, &[pairs]).await.unwrap(), found);
        assert_eq!(server.requests().len(), request_count, "the record is not used");
    }
    let pairs = [("vcs.commit", repository.first.as_str()), ("directory", "src")];
    let found = fetch(&rig, &url, &pairs).await.unwrap();
    assert_eq!(tree(&rig, found.content).await, [r#"a = "first\n""#]);
    assert_eq!(rig.counts().2, 0);
}

#[tokio::test]
async fn fetches_over_dumb_http() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let server = dumb_server(repository.root()).await;
    let rig = Rig::new(LOOPBACK);
    for (pairs, expected) in
        [(("vcs.commit", repository.first.as_str()), &FIRST[..]), (("vcs.branch", "main"), &SECOND)]
    {
        let found = fetch(&rig, &server.url("/it.git/"), &[pairs]).await.unwrap();
        assert_eq!(tree(&rig, found.content).await, expected);
    }
    for pair in [("vcs.commit", &*"0123456789".repeat(4)), ("vcs.branch", "none")] {
        let (failed, what) = failure(&rig, &server.url("/it.git/"), &[pair]).await;
        assert_eq!(failed, FetchStatus::NotFound, "{what}");
    }
}

#[tokio::test]
async fn redirects_are_resolved_before_git_runs() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let server = smart_server(repository.root()).await;
    let rig = Rig::new(LOOPBACK);
    let commit = [("vcs.commit", repository.first.as_str())];
    let found = fetch(&rig, &server.url("/moved/it.git"), &commit).await.unwrap();
    assert_eq!(tree(&rig, found.content).await, FIRST);
}

#[tokio::test]
async fn missing_repository_revision_or_directory_is_not_found() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let server = smart_server(repository.root()).await;
    let rig = Rig::new(LOOPBACK);
    let page = Server::always(with_headers("200 OK", &[], b"<html>Welcome!</html>")).await;
    let url = server.url("/it.git");
    let absent = "0123456789".repeat(4);
    let sha256 = absent.clone() + &absent[..24];
    for (url, pair, message) in [
        (&server.url("/no.git"), ("vcs.branch", "main"), "404"),
        (&page.url("/it.git"), ("vcs.branch", "main"), "not a git repository"),
        (&url, ("vcs.branch", "none"), "refs/heads/none"),
        (&url, ("vcs.commit", &*absent), "not our ref"),
        (&url, ("vcs.commit", &*sha256), "no sha256 commits"),
        (&url, ("directory", "none"), "no such directory"),
    ] {
        let (failed, what) =
            failure(&rig, url, &[pair, ("resource_type", "application/x-git")]).await;
        assert_eq!(failed, FetchStatus::NotFound, "{what}");
        assert!(what.contains(message), "{what}");
    }
    assert_eq!((rig.counts().1, rig.counts().2), (0, 0));
}

#[tokio::test]
async fn commit_must_be_on_the_named_branch() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let first = &*repository.first;
    let second = &*repository.second;
    let rig = Rig::new(LOOPBACK);
    for server in [smart_server(repository.root()).await, dumb_server(repository.root()).await] {
        for (commit, branch, expected) in [
            (second, "main", Some(&SECOND[..])),
            (first, "main", Some(&FIRST[..])),
            (first, "other/branch", Some(&FIRST[..])),
            (second, "other/branch", None),
            (first, "none", None),
        ] {
            let pairs = [("vcs.commit", commit), ("vcs.branch", branch)];
            match expected {
                Some(lines) => {
                    let found = fetch(&rig, &server.url("/it.git"), &pairs).await.unwrap();
                    assert_eq!(tree(&rig, found.content).await, lines, "{pairs:?}");
                }
                None => {
                    let (failed, what) = failure(&rig, &server.url("/it.git"), &pairs).await;
                    assert_eq!(failed, FetchStatus::NotFound, "{pairs:?}: {what}");
                }
            }
        }
    }
    assert_eq!(rig.counts().2, 0);
}

#[tokio::test]
async fn invalid_revision_is_rejected_without_a_request() {
    let server = Server::always("").await;
    let rig = Rig::new(LOOPBACK);
    let sri = rig::sri(b"x");
    for pairs in [
        &[("vcs.commit", "main")][..],
        &[("vcs.branch", "a:b")],
        &[("vcs.branch", "main"), ("checksum.sri", &sri)],
    ] {
        let failed = fetch(&rig, &server.url("/it.git"), pairs).await;
        assert_matches!(failed, Err(FetchError::Invalid(_)));
    }
    assert_eq!(server.requests().len(), 0);
}

#[tokio::test]
async fn commit_is_refetched_only_if_the_record_is_too_old() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let server = smart_server(repository.root()).await;
    let rig = Rig::new(LOOPBACK);
    let mut request = rig::fetch_request_of(
        AssetKind::Directory,
        &[&server.url("/it.git")],
        &[("vcs.commit", &repository.first)],
    );
    let found = rig.find_or_fetch(request.clone()).await.unwrap();
    let request_count = server.requests().len();
    request.oldest = Some(SystemTime::now() - Duration::from_secs(60));
    assert_eq!(rig.find_or_fetch(request.clone()).await.unwrap(), found);
    assert_eq!(server.requests().len(), request_count);
    request.oldest = Some(SystemTime::now() + Duration::from_secs(60));
    assert_eq!(rig.find_or_fetch(request).await.unwrap(), found);
    assert!(server.requests().len() > request_count);
}

#[tokio::test]
async fn git_connects_only_to_permitted_addresses() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let server = smart_server(repository.root()).await;
    let branch = [("vcs.branch", "main")];
    let (failed, what) = failure(&Rig::new(&[]), &server.url("/it.git"), &branch).await;
    assert_eq!(failed, FetchStatus::Denied, "{what}");
    assert_eq!(server.requests().len(), 0);
    // Only the test's resolver knows this name, so git must have been given the address.
    let everywhere = rig::resolve_all_to([127, 0, 0, 1].into());
    let rig = Rig::with_resolver(&["repositories.test"], everywhere);
    for host in ["repositories.test", "Repositories.Test."] {
        let url = format!("http://{host}:{}/it.git", server.address.port());
        let found = fetch(&rig, &url, &branch).await.unwrap();
        assert_eq!(tree(&rig, found.content).await, SECOND);
    }
}

#[tokio::test]
async fn client_headers_are_forwarded() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let server = smart_server(repository.root()).await;
    let rig = Rig::new(LOOPBACK);
    let pairs = [("vcs.branch", "main"), ("http_header:authorization", "Bearer secret")];
    fetch(&rig, &server.url("/it.git"), &pairs).await.unwrap();
    let requests = server.requests();
    assert!(requests.len() >= 3);
    assert!(
        requests.iter().all(|request| request.header("authorization") == Some("bearer secret"))
    );
}

#[tokio::test]
async fn git_fetch_retries_and_leaves_time_for_other_urls() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let root = repository.root();
    let count = AtomicUsize::new(0);
    let busy = Server::new(move |mut stream, request| {
        let root = root.clone();
        let is_first = count.fetch_add(1, Ordering::Relaxed) == 0;
        async move {
            if is_first {
                send(&mut stream, &with_headers("502 Bad Gateway", &[], b"later")).await;
            } else {
                serve_git(root, stream, request).await;
            }
        }
    })
    .await;
    let silent = Server::new(|stream, _| async move {
        std::future::pending::<()>().await;
        drop(stream);
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let urls = [silent.url("/it.git"), busy.url("/it.git")];
    let urls = urls.each_ref().map(String::as_str);
    let mut request = rig::fetch_request_of(AssetKind::Directory, &urls, &[("vcs.branch", "main")]);
    request.timeout = Some(Duration::from_secs(4));
    let found = rig.find_or_fetch(request).await.unwrap();
    assert_eq!(
        (found.uri_index, tree(&rig, found.content).await),
        (1, SECOND.map(str::to_owned).into())
    );
}

/// Whether any process has `text` in its environment.
fn is_running(text: &str) -> bool {
    std::fs::read_dir("/proc").unwrap().flatten().any(|process| {
        let environment = std::fs::read(process.path().join("environ")).unwrap_or_default();
        environment.windows(text.len()).any(|window| window == text.as_bytes())
    })
}

#[tokio::test]
async fn git_is_killed_on_timeout() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let root = repository.root();
    // The server answers ref discovery and then stalls.
    let server = Server::new(move |stream, request| {
        let root = root.clone();
        async move {
            if request.path.contains("info/refs") {
                serve_git(root, stream, request).await;
            } else {
                let _stream = stream;
                std::future::pending::<()>().await;
            }
        }
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let mut fetch = rig::fetch_request_of(
        AssetKind::Directory,
        &[&server.url("/it.git")],
        &[("vcs.branch", "main")],
    );
    fetch.timeout = Some(Duration::from_secs(2));
    let folder = rig.scratch();
    let folder = folder.to_str().unwrap();
    let started = async {
        while !is_running(folder) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let (ended, ()) = tokio::join!(rig.assets.fetch(fetch, SystemTime::now()), started);
    let error = ended.unwrap_err();
    assert_matches!(error, FetchError::Upstream { status: FetchStatus::TimedOut, .. });
    wait_for_cleanup(&rig).await;
}

/// Waits until git is killed, and its folder gone.
async fn wait_for_cleanup(rig: &Rig) {
    let began = Instant::now();
    let folder = rig.scratch();
    while rig.counts().2 > 0 || is_running(folder.to_str().unwrap()) {
        assert!(began.elapsed() < Duration::from_secs(20), "git or its folder remains");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
