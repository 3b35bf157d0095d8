//! Tests of the cache of bases (staged trees that actions share) on a real disk store.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, AtomicU32, AtomicUsize},
    time::Duration,
};

use async_trait::async_trait;
use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_reapi::{ToProto as _, proto::reapi};
use bbb_store::{
    Complete, Instances, LocalFiles, PinnedBlob, Result as Stored, Stores, TreeCache, Trees,
};
use prost::Message as _;
use tokio::sync::Semaphore;

use super::*;
use crate::staging_method::FileOptions;

const FUNCTION: Function = Function::Sha256;

/// Wraps a store's files to inject delays and failures.
#[derive(Debug)]
struct FaultyFiles {
    files: Arc<dyn LocalFiles>,
    /// How often `pin` was called.
    pins: AtomicUsize,
    /// How many of the next calls of `pin` fail.
    failures: AtomicU32,
    /// Whether they are on another file system.
    are_elsewhere: AtomicBool,
    /// Each `pin` waits for a permit. A test stalls staging by taking all of them away.
    gate: Semaphore,
}

/// A file that cannot be linked to.
#[derive(Debug)]
struct Elsewhere;

impl PinnedBlob for Elsewhere {
    fn place_at(&self, _: &Path) -> Stored<()> {
        Err(Storage::unavailable("linking", io::ErrorKind::CrossesDevices.into()))
    }
}

#[async_trait]
impl LocalFiles for FaultyFiles {
    async fn pin(&self, digest: Digest, executable: bool) -> Stored<Arc<dyn PinnedBlob>> {
        self.pins.fetch_add(1, Ordering::Relaxed);
        let _pass = self.gate.acquire().await;
        let fails = |left: u32| left.checked_sub(1);
        if self.failures.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fails).is_ok() {
            return Err(Storage::unavailable("pinning", io::ErrorKind::Other.into()));
        }
        if self.are_elsewhere.load(Ordering::Relaxed) {
            Ok(Arc::new(Elsewhere))
        } else {
            self.files.pin(digest, executable).await
        }
    }
}

impl fmt::Display for FaultyFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}

/// A store and the trees that are staged from it.
///
/// The store counts each base as one *external entry*: `externals` and `external_bytes` in its statistics.
struct Fixture {
    bases: Arc<Bases>,
    files: Arc<FaultyFiles>,
    stores: Stores,
    disk: Arc<Disk>,
    tasks: TaskGroup,
    folder: tempfile::TempDir,
}

impl Fixture {
    /// A fixture whose store is limited to `limit_bytes`.
    fn new(limit_bytes: u64) -> Self {
        Self::with_memory(limit_bytes, 1 << 20)
    }

    /// Like `new`, with a memory limit for staged trees.
    fn with_memory(limit_bytes: u64, memory_bytes: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("test");
        let disk = DiskSettings::new(folder.path().join("store"), limit_bytes);
        let disk = Disk::open(disk, &tasks).unwrap();
        let cache = Arc::new(TreeCache::new(16 << 20));
        let of = Arc::clone(&disk);
        let instances = Instances::new(move |name: &InstanceName| {
            let cas = of.cas(name);
            let trees = Trees::new(name.clone(), Arc::clone(&cas), Arc::clone(&cache));
            let trees = Arc::new(trees);
            let results = of.action_cache(name);
            let complete = Complete::new(results, Arc::clone(&cas), Arc::clone(&trees));
            Stores { cas, action_cache: Arc::new(complete), records: of.records(name), trees }
        });
        let stores = instances.get(&InstanceName::default());
        let files = FaultyFiles {
            files: disk.local_files(&InstanceName::default()),
            pins: AtomicUsize::default(),
            failures: AtomicU32::default(),
            are_elsewhere: AtomicBool::default(),
            gate: Semaphore::new(Semaphore::MAX_PERMITS),
        };
        let bases = Bases::start(
            disk.scratch().join("trees"),
            disk.external_entries(),
            0,
            memory_bytes,
            &tasks,
        )
        .unwrap();
        Self { bases, files: Arc::new(files), stores, disk, tasks, folder }
    }

    async fn put(&self, content: impl Into<Vec<u8>>) -> Digest {
        let content = content.into();
        let digest = Digest::of(FUNCTION, &content);
        self.stores.cas.put(digest, content.into()).await.unwrap();
        digest
    }

    /// A root with a file for each of these contents, named `f00000`, `f00001` and so on.
    async fn tree(&self, contents: &[String]) -> Arc<Subtree> {
        let mut directory = reapi::Directory::default();
        for (index, content) in contents.iter().enumerate() {
            self.put(content.as_bytes()).await;
            directory.files.push(node(&format!("f{index:05}"), content));
        }
        let root = self.put(directory.encode_to_vec()).await;
        self.stores.trees.subtree(root).await.unwrap()
    }

    async fn overlay_plan(&self, tree: &Arc<Subtree>) -> Result<Option<OverlayPlan>, Error> {
        let sources = Sources {
            instance: &InstanceName::default(),
            stores: &self.stores,
            links: Some(&*self.files),
            replicas: None,
            file_options: FileOptions::default(),
            concurrency: 4,
        };
        self.bases.overlay_plan(tree, sources).await
    }

    /// The number of base folders on disk.
    fn folders(&self) -> usize {
        std::fs::read_dir(self.disk.scratch().join("trees")).unwrap().count()
    }
}

fn node(name: &str, content: &str) -> reapi::FileNode {
    let digest = Some(Digest::of(FUNCTION, content.as_bytes()).to_proto());
    reapi::FileNode { name: name.into(), digest, ..reapi::FileNode::default() }
}

fn contents(of: &str, count: usize) -> Vec<String> {
    (0..count).map(|index| format!("{of} {index}")).collect()
}

async fn until(mut is_met: impl FnMut() -> bool) {
    for _ in 0..3000 {
        if is_met() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("condition was not met in time");
}

fn read(overlay_plan: &OverlayPlan, name: &str) -> String {
    std::fs::read_to_string(overlay_plan.base.tree().join(name)).unwrap()
}

#[tokio::test]
async fn stages_equal_trees_once_and_layers_similar_ones() {
    let fixture = Fixture::new(1 << 30);
    let tree = fixture.tree(&contents("x", 100)).await;
    let all = futures::future::join_all((0..16).map(|_| fixture.overlay_plan(&tree))).await;
    let all: Vec<_> = all.into_iter().map(|overlay_plan| overlay_plan.unwrap().unwrap()).collect();
    assert!(
        all.iter()
            .all(|overlay_plan| overlay_plan.layer.is_empty()
                && read(overlay_plan, "f00007") == "x 7")
    );
    assert_eq!((fixture.folders(), fixture.files.pins.load(Ordering::Relaxed)), (1, 100));
    let mut changed = contents("x", 100);
    changed[7] = "new".into();
    let above = fixture.overlay_plan(&fixture.tree(&changed).await).await.unwrap().unwrap();
    assert_eq!((above.layer.entries(), above.base.tree()), (1, all[0].base.tree()));
    // A very different tree gets its own base, which later trees reuse.
    changed[..60].fill("many".into());
    let other = fixture.overlay_plan(&fixture.tree(&changed).await).await.unwrap().unwrap();
    assert!(other.layer.is_empty());
    changed[99] = "one more".into();
    let above = fixture.overlay_plan(&fixture.tree(&changed).await).await.unwrap().unwrap();
    assert_eq!((above.layer.entries(), above.base.tree()), (1, other.base.tree()));
    assert_eq!(fixture.disk.stats().externals, 2);
}

#[tokio::test]
async fn instances_do_not_share_bases() {
    let fixture = Fixture::new(1 << 30);
    let tree = fixture.tree(&contents("x", 10)).await;
    let _overlay_plan = fixture.overlay_plan(&tree).await.unwrap().unwrap();
    let other = "other".parse::<InstanceName>().unwrap();
    let stores = &fixture.stores;
    let links = &*fixture.files;
    let file_options = FileOptions::default();
    let sources = Sources {
        instance: &other,
        stores,
        links: Some(links),
        replicas: None,
        file_options,
        concurrency: 4,
    };
    let _other = fixture.bases.overlay_plan(&tree, sources).await.unwrap().unwrap();
    assert_eq!(fixture.folders(), 2);
}

#[tokio::test]
async fn waiter_stages_base_after_first_caller_is_cancelled() {
    let fixture = Fixture::new(1 << 30);
    let tree = fixture.tree(&contents("x", 10)).await;
    fixture.files.gate.forget_permits(Semaphore::MAX_PERMITS);
    let mut first = Box::pin(fixture.overlay_plan(&tree));
    let mut second = Box::pin(fixture.overlay_plan(&tree));
    tokio::select! {
        _ = &mut first => panic!("it waits for its files"),
        _ = &mut second => panic!("it waits for the first"),
        () = until(|| fixture.files.pins.load(Ordering::Relaxed) > 0) => {}
    }
    drop(first);
    fixture.files.gate.add_permits(100);
    let overlay_plan = second.await.unwrap().unwrap();
    assert_eq!(read(&overlay_plan, "f00009"), "x 9");
    until(|| fixture.folders() == 1 && fixture.disk.stats().externals == 1).await;
}

#[tokio::test]
async fn waiter_stages_base_after_first_caller_fails() {
    let fixture = Fixture::new(1 << 30);
    let tree = fixture.tree(&contents("x", 10)).await;
    fixture.files.failures.store(1, Ordering::Relaxed);
    let (first, second) = tokio::join!(fixture.overlay_plan(&tree), fixture.overlay_plan(&tree));
    assert!(matches!(first, Err(Error::Fault { .. })), "{first:?}");
    assert_eq!(read(&second.unwrap().unwrap(), "f00009"), "x 9");
    let again = fixture.overlay_plan(&tree).await.unwrap().unwrap();
    assert_eq!(read(&again, "f00000"), "x 0");
}

#[tokio::test]
async fn failed_base_releases_its_space() {
    let fixture = Fixture::new(1 << 30);
    let tree = fixture.tree(&contents("x", 100)).await;
    fixture.files.failures.store(1, Ordering::Relaxed);
    assert!(fixture.overlay_plan(&tree).await.is_err());
    until(|| fixture.folders() == 0 && fixture.disk.stats().external_bytes == 0).await;
}

#[tokio::test]
async fn base_of_copies_is_counted_and_staged_once() {
    let fixture = Fixture::new(1 << 30);
    let tree = fixture.tree(&contents("x", 100)).await;
    fixture.files.are_elsewhere.store(true, Ordering::Relaxed);
    for _ in 0..2 {
        let overlay_plan = fixture.overlay_plan(&tree).await.unwrap().unwrap();
        assert_eq!(read(&overlay_plan, "f00042"), "x 42");
    }
    assert_eq!((fixture.folders(), fixture.files.pins.load(Ordering::Relaxed)), (1, 100));
    let stats = fixture.disk.stats();
    // One external entry for the base, and one for the copies.
    assert!(stats.externals == 2 && stats.external_bytes >= tree.totals().bytes, "{stats:?}");
}

#[tokio::test]
async fn evicted_base_remains_while_in_use() {
    // Memory for 100 nodes of 80 bytes, so the second tree of 60 evicts the first.
    let fixture = Fixture::with_memory(1 << 30, 100 * 80);
    let one = contents("x", 60);
    let other = contents("y", 60);
    let one = fixture.tree(&one).await;
    let other = fixture.tree(&other).await;
    let used = fixture.overlay_plan(&one).await.unwrap().unwrap();
    let _other = fixture.overlay_plan(&other).await.unwrap().unwrap();
    assert_eq!((read(&used, "f00059"), fixture.folders()), ("x 59".into(), 2));
    drop(used);
    until(|| fixture.folders() == 1 && fixture.disk.stats().externals == 1).await;
    let large = fixture.tree(&contents("z", 101)).await;
    assert!(fixture.overlay_plan(&large).await.unwrap().is_none(), "it alone would be too much");
}

#[tokio::test]
async fn missing_blob_is_reported_and_partial_base_removed() {
    let fixture = Fixture::new(1 << 30);
    let mut directory = reapi::Directory::default();
    fixture.put("there").await;
    directory.files = vec![node("a", "there"), node("b", "not there")];
    let root = fixture.put(directory.encode_to_vec()).await;
    let tree = fixture.stores.trees.subtree(root).await.unwrap();
    let missing = Digest::of(FUNCTION, b"not there");
    match fixture.overlay_plan(&tree).await {
        Err(Error::Missing(digests)) => assert_eq!(digests, [missing]),
        other => panic!("{other:?}"),
    }
    until(|| fixture.folders() == 0 && fixture.disk.stats().externals == 0).await;
    fixture.put("not there").await;
    assert!(fixture.overlay_plan(&tree).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_evicts_base_only_when_unpinned() {
    const BLOB: usize = 64 << 10;
    let fixture = Fixture::new(64 * BLOB as u64);
    let tree = fixture.tree(&contents("x", 10)).await;
    let overlay_plan = fixture.overlay_plan(&tree).await.unwrap().unwrap();
    for number in 0..200_u8 {
        fixture.put(vec![number; BLOB]).await;
    }
    assert_eq!((read(&overlay_plan, "f00003"), fixture.folders()), ("x 3".into(), 1));
    let digest = Digest::of(FUNCTION, b"x 3");
    assert!(fixture.stores.cas.find_missing(&[digest]).await.unwrap().is_empty(), "it is pinned");
    drop(overlay_plan);
    for number in 0..200_u8 {
        fixture.put(vec![number; BLOB + 1]).await;
    }
    until(|| fixture.folders() == 0 && fixture.disk.stats().externals == 0).await;
    let digests: Vec<_> = tree.directory().files.iter().map(|file| file.digest).collect();
    assert_eq!(fixture.stores.cas.find_missing(&digests).await.unwrap(), digests);
    // It can be made again.
    let tree = fixture.tree(&contents("x", 10)).await;
    assert_eq!(read(&fixture.overlay_plan(&tree).await.unwrap().unwrap(), "f00003"), "x 3");
    assert!(fixture.disk.stats().taken_bytes <= 64 * BLOB as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn bases_stay_correct_under_concurrent_eviction() {
    const LIMIT: u64 = 2 << 20;
    let fixture = Arc::new(Fixture::new(LIMIT));
    let mut workers = tokio::task::JoinSet::new();
    for worker in 0..6_usize {
        let fixture = Arc::clone(&fixture);
        workers.spawn(async move {
            let mut staged = 0;
            for round in 0..60 {
                let mut contents = contents("x", 40);
                contents[worker] = format!("{}", round % 7);
                contents[10..10 + round % 30].fill(format!("{}", round % 3));
                let tree = fixture.tree(&contents).await;
                // Blobs may be evicted before they are pinned, and the store may be full.
                let Ok(Some(overlay_plan)) = fixture.overlay_plan(&tree).await else { continue };
                staged += 1;
                fixture.put(vec![round as u8; 50_000 + worker]).await;
                let in_layer = |index: usize| {
                    let positions =
                        overlay_plan.layer.blobs.iter().flat_map(|blob| &blob.positions);
                    positions.filter(|position| position.1 == index).count() > 0
                };
                for (index, content) in contents.iter().enumerate() {
                    if !in_layer(index) {
                        assert_eq!(read(&overlay_plan, &format!("f{index:05}")), *content);
                    }
                }
            }
            staged
        });
    }
    let staged: usize = workers.join_all().await.into_iter().sum();
    assert!(staged > 100, "{staged}");
    let stats = fixture.disk.stats();
    assert!(stats.taken_bytes <= LIMIT && stats.evictions > 0 && stats.damaged == 0, "{stats:?}");
    // The store's accounting matches the folders on disk.
    until(|| fixture.folders() as u64 == fixture.disk.stats().externals).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_store_yields_no_base() {
    const LIMIT: u64 = 16 << 20;
    let fixture = Fixture::new(LIMIT);
    let tree = fixture.tree(&contents("x", 10)).await;
    let all = fixture.disk.external_entries().take(LIMIT - 4096, Box::new(|| {})).await.unwrap();
    let pin = all.pin().unwrap();
    assert!(fixture.overlay_plan(&tree).await.unwrap().is_none());
    until(|| fixture.folders() == 0 && fixture.disk.stats().external_bytes == LIMIT - 4096).await;
    drop((pin, all));
    let tree = fixture.tree(&contents("x", 10)).await;
    assert!(fixture.overlay_plan(&tree).await.unwrap().is_some());
}

#[tokio::test]
async fn removes_leftover_bases_at_startup() {
    let fixture = Fixture::new(1 << 30);
    let folder = fixture.folder.path().join("left");
    std::fs::create_dir_all(folder.join("1/tree/d")).unwrap();
    let bases =
        Bases::start(folder.clone(), fixture.disk.external_entries(), 0, 1 << 20, &fixture.tasks)
            .unwrap();
    until(|| std::fs::read_dir(&folder).unwrap().count() == 0).await;
    assert!(bases.has_whiteouts && Path::new(&bases.folder).exists());
}
