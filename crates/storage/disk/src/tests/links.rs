//! Hard links to blobs.

use std::assert_matches;
use std::os::unix::fs::MetadataExt as _;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn blobs_are_linked_and_executables_are_copies_of_their_own() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let files = store.disk.local_files(&InstanceName::default());
    for len in [0, 1, 100_000] {
        let digest = store.put(len).await;
        let to = |name: &str| store.disk.scratch().join(format!("{name}-{len}"));
        for executable in [false, true] {
            let file = files.pin(digest, executable).await.unwrap();
            for name in ["one", "two"] {
                let to = to(&format!("{name}-{executable}"));
                file.place_at(&to).unwrap();
                assert_eq!(Digest::of(Function::Sha256, &fs::read(&to).unwrap()), digest);
                let mode = to.metadata().unwrap().permissions().mode() & 0o7777;
                assert_eq!(mode, if executable { 0o755 } else { 0o644 });
                assert!(file.place_at(&to).is_err(), "there is one already");
            }
        }
        let inode = |name: &str| fs::metadata(to(name)).unwrap().ino();
        assert_ne!(inode("one-false"), inode("one-true"), "a chmod would reach the blob");
        if len > 0 {
            assert_eq!(inode("one-true"), inode("two-true"));
        }
    }
    // The empty blob has no file, so only the other two have executable copies.
    assert_eq!(store.disk.stats().executables, 2);
    let absent = Digest::of(Function::Sha256, b"absent");
    for executable in [false, true] {
        let pinned = files.pin(absent, executable).await;
        assert_matches!(pinned, Err(Error::Missing(_)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_is_never_linked() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let files = store.disk.local_files(&InstanceName::default());
    for (kind, executable) in [(FileKind::Blob, false), (FileKind::Executable, true)] {
        let digest = store.put(100).await;
        let file = files.pin(digest, executable).await.unwrap();
        let path = store.path(kind, digest);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(&path, "other").unwrap();
        let to = store.disk.scratch().join(digest.hex().as_str());
        assert_matches!(file.place_at(&to), Err(Error::Missing(_)));
        assert!(!to.exists());
        // The next pin recreates a damaged executable copy from the intact blob.
        assert_eq!(files.pin(digest, executable).await.is_ok(), executable);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_blob_is_never_made_an_executable() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let files = store.disk.local_files(&InstanceName::default());
    let digest = store.put(100).await;
    let path = store.path(FileKind::Blob, digest);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    // Same length, other content.
    fs::write(&path, [1; 100]).unwrap();
    let pinned = files.pin(digest, /* executable */ true).await;
    assert_matches!(pinned, Err(Error::Missing(_)));
    assert!(!store.is_present(digest).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn file_at_the_link_limit_is_replaced_by_a_copy() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let digest = store.put(100).await;
    let path = store.path(FileKind::Blob, digest);
    let scratch = store.disk.scratch();
    // ext4 allows 65,000 links to a file. Other file systems may never reach a limit here.
    let full_at =
        (0..70_000).find(|number| fs::hard_link(&path, scratch.join(number.to_string())).is_err());
    let inode = path.metadata().unwrap().ino();
    let file = store
        .disk
        .local_files(&InstanceName::default())
        .pin(digest, /* executable */ false)
        .await
        .unwrap();
    for name in ["more", "and more"] {
        file.place_at(&scratch.join(name)).unwrap();
        assert_eq!(fs::read(scratch.join(name)).unwrap(), fs::read(scratch.join("0")).unwrap());
    }
    let is_new = path.metadata().unwrap().ino() != inode;
    assert_eq!(is_new, full_at.is_some(), "a new file where the old one was full");
    assert!(store.is_readable(digest).await);
    assert_eq!(store.disk.stats().taken_bytes, index::size_on_disk(100));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_taken_over_without_a_copy_unless_it_has_other_links() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    for other_links in [false, true] {
        let bytes = conformance::data(100_000);
        let digest = Digest::of(Function::Sha256, &bytes);
        let path = store.disk.scratch().join(digest.hex().as_str());
        fs::write(&path, &bytes).unwrap();
        let other = path.with_extension("other");
        if other_links {
            fs::hard_link(&path, &other).unwrap();
        }
        let inode = path.metadata().unwrap().ino();
        let file = bbb_store::HashedFile::hash(Function::Sha256, &path).unwrap();
        store.cas().put(digest, file.into()).await.unwrap();
        let stored = store.path(FileKind::Blob, digest).metadata().unwrap();
        assert_eq!(stored.ino() == inode, !other_links);
        assert_eq!(stored.permissions().mode() & 0o7777, 0o444);
        if other_links {
            fs::write(&other, "changed later").unwrap();
        }
        assert!(store.is_readable(digest).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_changed_after_it_was_hashed_is_not_copied() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let path = store.disk.scratch().join("file");
    fs::write(&path, "before").unwrap();
    fs::hard_link(&path, path.with_extension("other")).unwrap();
    let file = bbb_store::HashedFile::hash(Function::Sha256, &path).unwrap();
    let digest = file.digest();
    fs::write(&path, "after!").unwrap();
    let put = store.cas().put(digest, file.into()).await;
    assert_matches!(put, Err(Error::Mismatch { .. }));
    assert!(!store.is_present(digest).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn link_succeeds_while_the_file_is_being_replaced() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let digest = store.put(100).await;
    let file = store
        .disk
        .local_files(&InstanceName::default())
        .pin(digest, /* executable */ false)
        .await
        .unwrap();
    // Simulates concurrent puts, each of which renames its own file to the same path.
    let path = store.path(FileKind::Blob, digest);
    let replacing = tokio::task::spawn_blocking({
        let disk = Arc::clone(&store.disk);
        let path = path.clone();
        move || {
            for at in 0..500 {
                let copy = disk.scratch().join(format!("copy-{at}"));
                fs::copy(&path, &copy).unwrap();
                file::seal(&fs::File::open(&copy).unwrap(), FileKind::Blob, disk.seal_mtime)
                    .unwrap();
                let _path_lock = disk.path_lock(digest);
                fs::rename(&copy, &path).unwrap();
            }
        }
    });
    let linking = tokio::task::spawn_blocking({
        let disk = Arc::clone(&store.disk);
        move || {
            for at in 0..500 {
                file.place_at(&disk.scratch().join(format!("link-{at}"))).unwrap();
            }
        }
    });
    linking.await.unwrap();
    replacing.await.unwrap();
}
