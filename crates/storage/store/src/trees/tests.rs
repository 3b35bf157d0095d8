//! Tests of `Trees` over a fake CAS that records requests and can lose blobs.

use std::{
    assert_matches,
    collections::HashMap,
    fmt, mem,
    sync::{Mutex, atomic::AtomicUsize, atomic::Ordering},
    time::Duration,
};

use bbb_digest::Function;
use bbb_dyn_async::dyn_async;
use bbb_reapi::{ToProto as _, proto::reapi};
use prost::Message as _;

use super::*;
use crate::{Blob, Content, Encoding, ReadOptions, Source};

const F: Function = Function::Sha256;

#[derive(Debug, Default)]
struct Store {
    blobs: Mutex<HashMap<Digest, Bytes>>,
    reads: AtomicUsize,
    queried: Mutex<Vec<Digest>>,
}

impl Store {
    fn add(&self, bytes: impl Into<Bytes>) -> Digest {
        let bytes = bytes.into();
        let digest = Digest::of(F, &bytes);
        self.blobs.lock().unwrap().insert(digest, bytes);
        digest
    }

    fn remove_blob(&self, digest: Digest) -> Bytes {
        self.blobs.lock().unwrap().remove(&digest).unwrap()
    }

    /// A directory of files, whose names are their contents, and of directories, whose names are
    /// d0, d1 and so on.
    fn directory(&self, files: &[&str], below: &[Digest]) -> Digest {
        let file = |name: &&str| reapi::FileNode {
            name: (*name).to_owned(),
            digest: Some(self.add((*name).to_owned()).to_proto()),
            ..reapi::FileNode::default()
        };
        let node = |(number, digest): (usize, &Digest)| reapi::DirectoryNode {
            name: format!("d{number}"),
            digest: Some(digest.to_proto()),
        };
        let directory = reapi::Directory {
            files: files.iter().map(file).collect(),
            directories: below.iter().enumerate().map(node).collect(),
            ..reapi::Directory::default()
        };
        self.add(directory.encode_to_vec())
    }

    /// Stores `depth` nested directories.
    fn chain(&self, depth: usize) -> Digest {
        let bottom = self.directory(&[], &[]);
        (1..depth).fold(bottom, |below, _| self.directory(&[], &[below]))
    }

    /// The number of reads since the last call.
    fn take_read_count(&self) -> usize {
        self.reads.swap(0, Ordering::Relaxed)
    }

    /// The digests passed to `find_missing` since the last call, sorted.
    fn take_queried(&self) -> Vec<Digest> {
        sorted(mem::take(&mut *self.queried.lock().unwrap()))
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("store")
    }
}

#[dyn_async]
impl Cas for Store {
    async fn get(&self, digest: Digest, _: ReadOptions) -> Result<Blob> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let bytes =
            self.blobs.lock().unwrap().get(&digest).cloned().ok_or(Error::Missing(digest))?;
        let size_bytes = digest.size_bytes();
        Ok(Blob { size_bytes, encoding: Encoding::Identity, content: Content::Bytes(bytes) })
    }

    async fn put(&self, _: Digest, _: Source) -> Result<()> {
        unreachable!("nobody writes here")
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.queried.lock().unwrap().extend(digests);
        let blobs = self.blobs.lock().unwrap();
        Ok(digests.iter().filter(|digest| !blobs.contains_key(digest)).copied().collect())
    }
}

fn sorted(mut digests: Vec<Digest>) -> Vec<Digest> {
    digests.sort();
    digests
}

fn setup(memory_bytes: u64) -> (Arc<Store>, Trees) {
    let store = Arc::new(Store::default());
    let cache = Arc::new(TreeCache::new(memory_bytes));
    (Arc::clone(&store), Trees::new(InstanceName::default(), store, cache))
}

/// Empties the cache and asserts that no subtree or memory has leaked.
#[track_caller]
fn assert_no_leak(trees: &Trees) {
    while trees.cache.subtrees.evict_oldest() {}
    // (subtrees in memory, trees that the cache retains)
    assert_eq!(trees.cache.subtrees.counts(), (0, 0));
    assert_eq!(trees.cache.memory.budget.free_bytes(), trees.cache.memory.budget.total_bytes());
}

#[tokio::test]
async fn similar_trees_share_equal_subtrees() {
    let (store, trees) = setup(1 << 20);
    let shared = store.directory(&["s"], &[store.directory(&["t"], &[])]);
    let one = store.directory(&["1"], &[store.directory(&["a"], &[]), shared]);
    let other = store.directory(&["1"], &[store.directory(&["b"], &[]), shared]);
    let one = trees.subtree(one).await.unwrap();
    // The root, its two children and the child of `shared`.
    assert_eq!(store.take_read_count(), 4);
    let other = trees.subtree(other).await.unwrap();
    assert_eq!(store.take_read_count(), 2, "the root and what is below it and differs");
    assert!(Arc::ptr_eq(one.child("d1").unwrap(), other.child("d1").unwrap()));
    assert!(!Arc::ptr_eq(one.child("d0").unwrap(), other.child("d0").unwrap()));
    assert!(Arc::ptr_eq(&one, &trees.subtree(one.digest()).await.unwrap()));
    let below = trees.subtree(shared).await.unwrap();
    assert!(Arc::ptr_eq(&below, other.child("d1").unwrap()));
    assert_eq!(store.take_read_count(), 0);
    assert_eq!(below.totals().files, 2);
    assert_eq!(one.totals(), other.totals());
    drop((one, other, below));
    assert_no_leak(&trees);
}

#[tokio::test]
async fn instances_share_nothing() {
    let (store, trees) = setup(1 << 20);
    let elsewhere = Arc::new(Store::default());
    let there = Trees::new("b".parse().unwrap(), elsewhere, Arc::clone(&trees.cache));
    let root = store.directory(&["1"], &[]);
    let _in_use = trees.subtree(root).await.unwrap();
    let unknown = there.subtree(root).await;
    assert_matches!(unknown, Err(TreeError::Storage(Error::Missing(_))));
}

#[tokio::test]
async fn descendants_of_a_live_tree_are_not_reread() {
    let (store, trees) = setup(64 << 10);
    let shared = store.directory(&["s"], &[]);
    let mut last = None;
    for number in 0..500 {
        let changed = store.directory(&[&format!("{number:0200}")], &[]);
        let root = store.directory(&[], &[shared, changed]);
        last = Some(trees.subtree(root).await.unwrap());
        assert_eq!(store.take_read_count(), if number == 0 { 3 } else { 2 }, "{number}");
        let (alive, retained) = trees.cache.subtrees.counts();
        assert!(retained < 40 && alive < 80, "{alive} alive, {retained} kept");
    }
    drop(last);
    assert_no_leak(&trees);
}

#[tokio::test]
async fn cached_pages_take_memory_until_their_tree_is_evicted() {
    let (store, trees) = setup(64 << 10);
    let root = store.directory(&["file"], &[]);
    trees.subtree(root).await.unwrap();
    let free_bytes = trees.cache.memory.budget.free_bytes();
    let page = Bytes::from(vec![1; 8 << 10]);
    let pages = vec![trees.charge_page(page.clone()).await.unwrap()];
    trees.cache_pages(root, pages, vec![root; 64]).await;
    assert_eq!(trees.cached_pages(root).unwrap().pages, [page]);
    let cached_bytes = (8 << 10) + 64 * size_of::<Digest>() as u64;
    assert_eq!(trees.cache.memory.budget.free_bytes(), free_bytes - cached_bytes);
    assert_eq!(trees.charge_page(vec![1; 64 << 10].into()).await, None);
    assert_no_leak(&trees);
    assert!(trees.cached_pages(root).is_none());
}

#[tokio::test]
async fn evicted_trees_are_reread() {
    let (store, trees) = setup(64 << 10);
    let roots: Vec<_> =
        (0..100).map(|number| store.directory(&[&format!("{number:0200}")], &[])).collect();
    for _ in 0..3 {
        for root in &roots {
            assert_eq!(trees.subtree(*root).await.unwrap().digest(), *root);
        }
        assert_eq!(
            store.take_read_count(),
            roots.len(),
            "the one needed next is always the oldest"
        );
    }
    // The latest are kept.
    for root in roots.iter().rev().take(10) {
        trees.subtree(*root).await.unwrap();
    }
    assert_eq!(store.take_read_count(), 0);
    assert_no_leak(&trees);
}

#[tokio::test(start_paused = true)]
async fn reader_waits_for_memory() {
    let (store, trees) = setup(40 << 10);
    let large = |name: &str| {
        let names: Vec<_> = (0..70).map(|file| format!("{name}{file:060}")).collect();
        store.directory(&names.iter().map(String::as_str).collect::<Vec<_>>(), &[])
    };
    let one = large("a");
    let other = large("b");
    let in_use = trees.subtree(one).await.unwrap();
    let late = trees.subtree(other).await;
    assert_matches!(late, Err(TreeError::Storage(Error::Full { .. })));
    assert!(Arc::ptr_eq(&in_use, &trees.subtree(one).await.unwrap()));
    let (read, ()) = tokio::join!(trees.subtree(other), async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        drop(in_use);
    });
    drop(read.unwrap());
    assert_no_leak(&trees);
}

#[tokio::test]
async fn depth_is_limited_and_drop_does_not_recurse() {
    let (store, trees) = setup(64 << 20);
    let deepest = trees.subtree(store.chain(2048)).await.unwrap();
    assert_eq!(deepest.totals().depth, 2048);
    while trees.cache.subtrees.evict_oldest() {}
    let dropping = std::thread::Builder::new().stack_size(64 << 10).spawn(|| drop(deepest));
    dropping.unwrap().join().unwrap();
    assert_no_leak(&trees);
    let deeper = trees.subtree(store.chain(2049)).await;
    assert_matches!(deeper, Err(TreeError::Invalid { .. }));
    assert_no_leak(&trees);
}

#[tokio::test]
async fn exponential_tree_costs_only_its_distinct_directories() {
    let (store, trees) = setup(1 << 20);
    let bottom = store.directory(&["file"], &[]);
    let root = (0..100).fold(bottom, |below, _| store.directory(&[], &[below, below]));
    let TreePresence::Complete(tree) = trees.find(root).await.unwrap() else {
        panic!("it is whole")
    };
    // 101 distinct directories are read; the existence check also covers the one file.
    assert_eq!((store.take_read_count(), store.take_queried().len()), (101, 102));
    // 2^100 files: the count saturates.
    assert_eq!(tree.totals().files, u64::MAX);
    assert_eq!(trees.walk(root).await.unwrap().directories.len(), 101);
    assert_eq!(trees.missing(root).await.unwrap(), []);
    drop(tree);
    assert_no_leak(&trees);
}

#[tokio::test]
async fn walk_order_does_not_depend_on_the_cache() {
    let (store, trees) = setup(1 << 20);
    let leaf = store.directory(&["leaf"], &[]);
    let deep = store.directory(&["deep"], &[leaf]);
    let gone = store.directory(&["gone"], &[]);
    let root = store.directory(&[], &[store.directory(&["mid"], &[deep]), leaf, gone, deep]);
    let digests = |walk: Walk| walk.directories.iter().map(|(digest, _)| *digest).collect();
    let whole: Vec<Digest> = digests(trees.walk(root).await.unwrap());
    while trees.cache.subtrees.evict_oldest() {}
    store.remove_blob(gone);
    for known in [None, Some(leaf), Some(deep)] {
        let _known = match known {
            Some(known) => Some(trees.subtree(known).await.unwrap()),
            None => None,
        };
        let walk = trees.walk(root).await.unwrap();
        assert_eq!(walk.missing, [gone]);
        let expected: Vec<_> = whole.iter().filter(|digest| **digest != gone).copied().collect();
        assert_eq!(digests(walk), expected);
    }
    assert_no_leak(&trees);
}

#[tokio::test(start_paused = true)]
async fn recently_confirmed_subtrees_are_not_rechecked() {
    let (store, trees) = setup(1 << 20);
    let shared = store.directory(&["s"], &[]);
    let changed = |name| store.directory(&[name], &[]);
    let one = store.directory(&["1"], &[shared, changed("a")]);
    let other = store.directory(&["1"], &[shared, changed("b")]);
    let file = |name: &'static str| Digest::of(F, name.as_bytes());
    let find = async |root| match trees.find(root).await.unwrap() {
        TreePresence::Complete(tree) => drop(tree),
        TreePresence::Missing(missing) => panic!("{missing:?}"),
    };
    // A confirmation lasts 5 seconds.
    let all = sorted(vec![one, shared, changed("a"), file("1"), file("s"), file("a")]);
    find(one).await;
    assert_eq!(store.take_queried(), all);
    tokio::time::advance(Duration::from_secs(4)).await;
    find(one).await;
    assert_eq!(store.take_queried(), []);
    find(other).await;
    assert_eq!(store.take_queried(), sorted(vec![other, changed("b"), file("1"), file("b")]));
    // The shared subtree was confirmed first. Its expiry also expires the root of `other`.
    tokio::time::advance(Duration::from_secs(2)).await;
    find(other).await;
    assert_eq!(store.take_queried(), sorted(vec![other, shared, file("1"), file("s")]));
    tokio::time::advance(Duration::from_secs(5)).await;
    find(one).await;
    assert_eq!(store.take_queried(), all);
}

#[tokio::test(start_paused = true)]
async fn one_missing_blob_triggers_a_full_recheck() {
    let (store, trees) = setup(1 << 20);
    let shared = store.directory(&["s"], &[]);
    let one = store.directory(&["1"], &[shared]);
    let other = store.directory(&["2"], &[shared, store.directory(&["x"], &[])]);
    let [seen_file, unseen_file] = ["s", "x"].map(|name| Digest::of(F, name.as_bytes()));
    assert_matches!(trees.find(one).await.unwrap(), TreePresence::Complete(_));
    // The loss of a recently confirmed blob goes unnoticed for a few seconds.
    let bytes = store.remove_blob(seen_file);
    assert_matches!(trees.find(one).await.unwrap(), TreePresence::Complete(_));
    // Another missing blob triggers a full check, which reports both.
    store.remove_blob(unseen_file);
    let TreePresence::Missing(missing) = trees.find(other).await.unwrap() else {
        panic!("not whole")
    };
    assert_eq!(sorted(missing), sorted(vec![seen_file, unseen_file]));
    // That also invalidates the cached checks of other trees.
    let TreePresence::Missing(missing) = trees.find(one).await.unwrap() else {
        panic!("not whole")
    };
    assert_eq!(missing, [seen_file]);
    store.add(bytes);
    assert_matches!(trees.find(one).await.unwrap(), TreePresence::Complete(_));
    // A directory can be missing from the store while it is still in memory.
    let in_use = trees.subtree(one).await.unwrap();
    store.remove_blob(shared);
    assert_eq!(trees.missing(one).await.unwrap(), [shared]);
    let TreePresence::Missing(missing) = trees.find(one).await.unwrap() else {
        panic!("not whole")
    };
    assert_eq!(missing, [shared]);
    drop(in_use);
    assert_no_leak(&trees);
}
