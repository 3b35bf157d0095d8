//! A folder as bucket: it disappears, is replaced, or holds partial uploads.

use std::{assert_matches, fs, time::SystemTime};

use bbb_store::{ActionResult, CasExt as _};

use super::*;

async fn open(root: &std::path::Path) -> Arc<Bucket> {
    let settings = BucketSettings::new(BucketLocation::Folder(root.to_owned()));
    Bucket::open(settings, &TaskGroup::new("test")).await.unwrap()
}

async fn assert_unavailable(bucket: &Arc<Bucket>) {
    let cas = bucket.cas(&instance(""));
    let results = bucket.action_cache(&instance(""));
    let (digest, bytes) = blob(100);
    for error in [
        cas.put(digest, bytes.into()).await.unwrap_err(),
        cas.get(digest, ReadOptions::ALL).await.unwrap_err(),
        cas.find_missing(&[digest]).await.unwrap_err(),
        results.put(digest, ActionResult::default()).await.unwrap_err(),
        results.get(digest).await.unwrap_err(),
    ] {
        assert_matches!(error, Error::Unavailable { .. }, "{error}");
        assert!(bbb_sync::with_causes(&error).contains("mount it again"), "{error:?}");
    }
    assert_eq!(bucket.stats().retries, 0);
    bucket.objects().put(&bucket.key("members"), "x".into()).await.unwrap_err();
    bucket.objects().put_multipart(&bucket.key("big")).await.unwrap_err();
}

#[tokio::test]
async fn is_unavailable_while_the_folder_is_gone_or_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let [root, away] = ["bucket", "away"].map(|name| dir.path().join(name));
    let bucket = open(&root).await;
    let cas = bucket.cas(&instance(""));
    let (digest, bytes) = blob(100);
    put(&cas, digest, &bytes).await;

    fs::rename(&root, &away).unwrap();
    assert_unavailable(&bucket).await;
    assert!(!root.exists());

    open(&root).await;
    assert_unavailable(&bucket).await;

    fs::remove_dir_all(&root).unwrap();
    fs::rename(&away, &root).unwrap();
    assert_eq!(cas.get_bytes(digest, 100).await.unwrap(), bytes);
    let (digest, bytes) = blob(100);
    put(&cas, digest, &bytes).await;
}

#[tokio::test]
async fn removes_abandoned_partial_uploads_and_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = open(dir.path()).await;
    bucket.group.shut_down(Duration::from_secs(60)).await;
    let key = bucket.key("v2/packs/upload");
    bucket.objects().put(&key, "an object".into()).await.unwrap();
    for _ in 0..2 {
        // As after kill -9, no destructor removes the file.
        std::mem::forget(bucket.objects().put_multipart(&key).await.unwrap());
    }
    let [object, abandoned, running] =
        ["", "#1", "#2"].map(|suffix| dir.path().join(format!("{key}{suffix}")));
    let [foreign, pack] = ["notes#1", "v2/pack#1"].map(|name| dir.path().join(name));
    fs::write(&pack, "").unwrap();
    fs::write(&foreign, "").unwrap();
    for old in [&object, &abandoned, &foreign, &pack] {
        let modified = SystemTime::now() - Duration::from_secs(2 * 3600);
        fs::File::open(old).unwrap().set_modified(modified).unwrap();
    }
    let bucket = open(dir.path()).await;
    let removed = async {
        while abandoned.exists() || pack.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), removed).await.unwrap();
    bucket.group.shut_down(Duration::from_secs(60)).await;
    assert!(object.exists() && running.exists() && foreign.exists());
}

#[tokio::test]
async fn an_emptied_folder_is_a_new_cache() {
    let dir = tempfile::tempdir().unwrap();
    let cas = open(dir.path()).await.cas(&instance(""));
    let (digest, bytes) = blob(100);
    put(&cas, digest, &bytes).await;
    for folder in ["v1", "v2"] {
        fs::remove_dir_all(dir.path().join(folder)).unwrap();
    }
    let read = cas.get(digest, ReadOptions::ALL).await;
    if fs::metadata(dir.path()).unwrap().created().is_err() {
        return assert_matches!(read, Err(Error::Unavailable { .. }));
    }
    assert_matches!(read, Err(Error::Missing(_)));
    put(&cas, digest, &bytes).await;
    assert_eq!(cas.get_bytes(digest, 100).await.unwrap(), bytes);
}

#[tokio::test]
async fn a_node_starts_after_the_clock_was_ahead() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).await.group.shut_down(Duration::from_secs(60)).await;
    for file in fs::read_dir(dir.path().join("v2/state")).unwrap() {
        let ahead = SystemTime::now() + Duration::from_secs(3600);
        fs::File::open(file.unwrap().path()).unwrap().set_modified(ahead).unwrap();
    }
    let (digest, bytes) = blob(100);
    put(&open(dir.path()).await.cas(&instance("")), digest, &bytes).await;
}

#[tokio::test]
async fn an_unsorted_listing_of_several_pages_is_whole() {
    let dir = tempfile::tempdir().unwrap();
    for number in 0..2500 {
        fs::write(dir.path().join(number.to_string()), "").unwrap();
    }
    // A folder that passes for a server.
    let files = object_store::local::LocalFileSystem::new_with_prefix(dir.path()).unwrap();
    let store =
        Arc::new(BucketClient::new(ObjectClients::basic(Arc::new(files)), Duration::from_secs(60)));
    let listed: Vec<_> =
        futures::TryStreamExt::try_collect(store.list(Path::default())).await.unwrap();
    assert_eq!(listed.len(), 2500);
}
