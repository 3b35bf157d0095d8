//! A file system that is full before the limit is met.

use std::assert_matches;
use std::process::Command;

use super::*;

/// The variable that passes a folder on a small file system to the child process.
const CHILD_DIR: &str = "BBB_STORAGE_FULL_TEST_DIR";

/// The child process that the next test runs on a file system of 8 MiB.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by a_full_file_system_makes_room_and_recovers"]
async fn child_on_a_small_file_system() {
    let dir = std::env::var_os(CHILD_DIR).unwrap();
    let dir = Path::new(&dir);
    let store = Store::open(&dir.join("store"), 1 << 30);
    let mut digests = Vec::new();
    for round in 0..40 {
        // Alternates between blobs that are buffered and blobs that are written in pieces.
        let len = if round % 2 == 0 { 400_000 } else { 2 << 20 };
        let bytes = conformance::data(len);
        let digest = Digest::of(Function::Sha256, &bytes);
        let pieces: Vec<_> = bytes.chunks(300_000).map(|piece| Ok(piece.to_vec().into())).collect();
        let content = bbb_store::SourceContent::Stream(Box::pin(futures::stream::iter(pieces)));
        let source = bbb_store::Source { encoding: bbb_store::Encoding::Identity, content };
        store.cas().put(digest, source).await.unwrap();
        assert!(store.is_readable(digest).await);
        store.results().put(digest, ActionResult::default()).await.unwrap();
        digests.push(digest);
    }
    assert!(store.disk.stats().evictions > 0);
    assert!(!store.is_present(digests[0]).await);
    // A writer must not fail because another one took the space that it freed.
    let writers = (0..8).map(|number| {
        let store = &store;
        async move {
            for _ in 0..15 {
                try_put(store, 20_000 + number * 60_000).await.unwrap();
            }
        }
    });
    futures::future::join_all(writers).await;
    // A foreign file fills the file system while a stored blob is in use.
    let last = store.put(2 << 20).await;
    let in_use = store.cas().get(last, ReadOptions::ALL).await.unwrap();
    let foreign = dir.join("foreign");
    let fill = || {
        let mut file = fs::File::options().create(true).append(true).open(&foreign).unwrap();
        while io::Write::write_all(&mut file, &[1; 4096]).is_ok() {}
    };
    for _ in 0..20 {
        fill();
        let put = try_put(&store, 3 << 20).await;
        assert!(matches!(put, Err(Error::Full { .. })) || store.disk.stats().blobs > 1, "{put:?}");
    }
    while let Some(victims) = store.disk.take_victims(0) {
        store.disk.remove_victims(victims);
    }
    fill();
    let put = try_put(&store, 3 << 20).await;
    assert_matches!(put, Err(Error::Full { .. }));
    assert_eq!(conformance::read_all(in_use).await.unwrap().len(), 2 << 20);
    let DiskHealth::Full(message) = store.disk.health() else { panic!("not reported as full") };
    assert!(message.contains("/store is full (0 bytes free)"), "{message}");
    // The store recovers once space is free again.
    fs::remove_file(&foreign).unwrap();
    assert_eq!(store.disk.health(), DiskHealth::Healthy);
    try_put(&store, 3 << 20).await.unwrap();
    assert_eq!(temporary_files(&store), 0);
    // The store opens on a full file system too.
    store.kill().await;
    fill();
    let store = Store::open(&dir.join("store"), 1 << 30);
    try_put(&store, 100).await.unwrap();
    fs::remove_file(&foreign).unwrap();
    store.kill().await;
    works_and_opens_without_inodes(dir).await;
    commit_evicts_when_no_folder_can_be_made(dir).await;
    println!("all went well");
}

async fn works_and_opens_without_inodes(dir: &Path) {
    let (root, foreign) = (dir.join("store"), dir.join("foreign"));
    fs::create_dir(&foreign).unwrap();
    let use_up =
        || assert!((0..2048).any(|name| fs::write(foreign.join(name.to_string()), "").is_err()));
    let store = Store::open(&root, 1 << 30);
    for _ in 0..800 {
        store.put(100).await;
    }
    use_up();
    drop(ScratchWriter::begin(&store.disk, Function::Sha256, None).await.unwrap());
    store.kill().await;
    use_up();
    let store = Store::open(&root, 1 << 30);
    store.put(100).await;
    store.kill().await;
    fs::remove_dir_all(foreign).unwrap();
}

async fn commit_evicts_when_no_folder_can_be_made(dir: &Path) {
    let store = Store::open(&dir.join("second store"), 1 << 30);
    for _ in 0..20 {
        store.put(100).await;
    }
    let digest = Digest::of(Function::Sha256, b"data");
    let upload = store.begin_growing_blob(&"new".parse().unwrap(), digest).await.unwrap();
    let upload = upload.append(vec!["data".into()]).await.unwrap();
    // Uses up the 2048 inodes, so that the commit cannot create the new instance's folders.
    let has_no_inodes = (0..2048).any(|name| fs::write(dir.join(name.to_string()), "").is_err());
    assert!(has_no_inodes);
    upload.finish().await.unwrap();
}

async fn try_put(store: &Store, len: usize) -> Result<()> {
    let bytes = conformance::data(len);
    store.cas().put(Digest::of(Function::Sha256, &bytes), bytes.into()).await
}

#[test]
fn a_full_file_system_makes_room_and_recovers() {
    let dir = TempDir::new().unwrap();
    // A small file system that only the child sees.
    let small = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "sh", "-ec"]);
        command
            .arg(format!("mount -t tmpfs -o size=8m,nr_inodes=2048 tmpfs \"$0\"; {script}"))
            .arg(dir.path());
        command
    };
    if !small("true").status().is_ok_and(|status| status.success()) {
        return bbb_testing::skip("cannot mount a file system");
    }
    let child = small(
        "exec \"$1\" --exact tests::full::child_on_a_small_file_system --ignored --nocapture",
    )
    .arg(std::env::current_exe().unwrap())
    .env(CHILD_DIR, dir.path())
    .output()
    .unwrap();
    let out = String::from_utf8_lossy(&child.stdout);
    let err = String::from_utf8_lossy(&child.stderr);
    assert!(child.status.success() && out.contains("all went well"), "{out}\n{err}");
}
