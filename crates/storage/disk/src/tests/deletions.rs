//! Another program deletes from the folder.

use std::assert_matches;
use std::process::Command;

use super::*;

/// What clean-up jobs and operators give to `find`, and whether blobs survive it.
const CLEANERS: [(&[&str], bool); 4] = [
    (&["-type", "d", "-empty"], true),
    (&["-type", "f", "-mtime", "+30"], false),
    (&["-type", "f"], false),
    (&[], false),
];

/// By tmpfiles.d(5), a directory is not cleaned if an exclusive `flock` on it is refused.
fn is_skipped_by_tmpfiles(dir: &Path) -> bool {
    fs::File::open(dir).unwrap().try_lock().is_err()
}

fn clean(dir: &Path, chosen: &[&str]) {
    Command::new("find").arg(dir).args(chosen).arg("-delete").status().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_store_reports_what_is_gone_and_goes_on() {
    for (chosen, keeps_blobs) in CLEANERS {
        let parent = TempDir::new().unwrap();
        let dir = parent.path().join("store");
        let store = Store::open(&dir, 1 << 30);
        assert!(is_skipped_by_tmpfiles(&dir));
        store.until_index_complete().await;
        let old = [store.put(100).await, store.put(200_000).await];
        clean(&dir, chosen);
        let lost = if keeps_blobs { 0 } else { old.len() };
        until(|| store.disk.recent_deletion() == Some(lost as u64)).await;
        assert_eq!(store.cas().find_missing(&old).await.unwrap().len(), lost, "{chosen:?}");
        until(|| store.disk.layout.sentinels().iter().all(|path| path.exists())).await;
        until(|| is_skipped_by_tmpfiles(&dir)).await;
        let new = store.put(200_000).await;
        assert_matches!(state::Folder::open(&dir), Err(OpenError::InUse(_)), "{chosen:?}");
        store.close().await;
        assert!(Store::open(&dir, 1 << 30).is_readable(new).await, "{chosen:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_was_cleaned_while_it_was_stopped_opens() {
    for (chosen, keeps_blobs) in CLEANERS.into_iter().chain([(&["-name", "VERSION"][..], true)]) {
        let dir = TempDir::new().unwrap();
        let store = Store::open(dir.path(), 1 << 30);
        let blob = store.put(100).await;
        store.close().await;
        clean(dir.path(), chosen);
        assert_eq!(
            Store::open(dir.path(), 1 << 30).is_present(blob).await,
            keeps_blobs,
            "{chosen:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_deletion_from_a_tree_that_is_still_watched_is_damage() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let entries = store.disk.external_entries();
    let [own, foreign] = ["own", "foreign"].map(|name| {
        fs::create_dir_all(dir.path().join(name).join("a/b")).unwrap();
        entries.watch_tree(&dir.path().join(name)).unwrap()
    });
    drop(own);
    fs::remove_dir_all(dir.path().join("own")).unwrap();
    assert_eq!((entries.damage_count(), foreign.is_suspect(), foreign.entries()), (0, false, 2));
    fs::remove_dir(dir.path().join("foreign/a/b")).unwrap();
    assert_eq!((entries.damage_count(), foreign.is_suspect()), (1, true));
}
