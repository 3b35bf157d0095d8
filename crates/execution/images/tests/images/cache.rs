//! `UnpackedImages`: one unpacking for all, eviction by use, failures and restarts.

use std::{
    assert_matches, fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_dyn_async::dyn_async;
use bbb_images::{ImageError, PinnedImage, UnpackedImages};
use bbb_lifecycle::TaskGroup;
use bbb_registry::{Image, ImageRequest, ImageSource, PullError, PullProgress};
use bbb_store::Cas;
use bbb_testing::until;
use tokio::sync::watch;

use crate::layer::layer;

const LIMIT_BYTES: u64 = 20 << 20;

struct Rig {
    images: Arc<UnpackedImages>,
    disk: Arc<Disk>,
    tasks: TaskGroup,
    pulls: Arc<AtomicUsize>,
}

/// The source of an image with one layer.
struct OneLayer {
    tar: Vec<u8>,
    cas: Arc<dyn Cas>,
    pulls: Arc<AtomicUsize>,
}

#[dyn_async]
impl ImageSource for OneLayer {
    async fn resolve(&self, _: &ImageRequest) -> Result<Arc<Image>, PullError> {
        let digest = Digest::of(Function::Sha256, &self.tar);
        let pinned = format!("docker://test@sha256:{}", digest.hex());
        Ok(Arc::new(Image {
            entrypoint: None,
            manifest: digest,
            digest_reference: pinned,
            layers: vec![digest],
            environment: Vec::new(),
            documents: Vec::new(),
            unconfirmed: None,
        }))
    }

    async fn fetch_layers(
        &self,
        _: &ImageRequest,
        image: &Image,
        _: &watch::Sender<PullProgress>,
    ) -> Result<(), PullError> {
        self.pulls.fetch_add(1, Ordering::Relaxed);
        Ok(self.cas.put(image.layers[0], self.tar.clone().into()).await?)
    }
}

impl Rig {
    fn start(folder: &Path) -> Self {
        let tasks = TaskGroup::new("test");
        let disk =
            Disk::open(DiskSettings::new(folder.join("store"), LIMIT_BYTES), &tasks).unwrap();
        let images =
            UnpackedImages::start(folder.join("images"), disk.external_entries(), &tasks).unwrap();
        Self { images, disk, tasks, pulls: Arc::default() }
    }

    async fn get(&self, tar: Vec<u8>) -> Result<PinnedImage, ImageError> {
        let instance = InstanceName::default();
        let cas: Arc<dyn Cas> = self.disk.cas(&instance);
        let source: Arc<dyn ImageSource> =
            Arc::new(OneLayer { tar, cas: Arc::clone(&cas), pulls: Arc::clone(&self.pulls) });
        let pull = ImageRequest {
            instance,
            reference: "docker://test".into(),
            architecture: "amd64".into(),
            credentials: None,
        };
        let image = source.resolve(&pull).await.unwrap();
        self.images.get(&source, &pull, &image, &cas, &|_| {}).await
    }

    fn pulls(&self) -> usize {
        self.pulls.load(Ordering::Relaxed)
    }
}

/// An image that takes a little over `mebibytes` unpacked, and a quarter of that packed: each file
/// takes a block.
fn image(name: &str, mebibytes: usize) -> Vec<u8> {
    layer((0..mebibytes * 260).map(|number| format!("{name}/{number}=x")))
}

fn folders(folder: &Path) -> usize {
    fs::read_dir(folder.join("images")).unwrap().count()
}

#[tokio::test]
async fn many_requests_share_one_unpacking() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::start(folder.path());
    let pins =
        futures::future::try_join_all((0..20).map(|_| rig.get(layer(["a=1"])))).await.unwrap();
    assert!(pins.iter().all(|pin| pin.path() == pins[0].path()));
    assert_eq!(fs::read(rig.get(layer(["a=1"])).await.unwrap().path().join("a")).unwrap(), b"1");
    assert_eq!((rig.pulls(), folders(folder.path())), (1, 1));
}

#[tokio::test]
async fn the_least_recently_used_image_is_evicted_unless_it_is_pinned() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::start(folder.path());
    let path = async |name| {
        let path = rig.get(image(name, 5)).await.unwrap().path().to_owned();
        // Writing the marker counts as a use.
        until(|| path.with_file_name("complete").exists()).await;
        path
    };
    let pinned = rig.get(image("pinned", 5)).await.unwrap();
    let used = path("used").await;
    let unused = path("unused").await;
    assert_eq!(path("used").await, used);
    let new = path("new").await;
    assert_eq!([&used, &unused].map(|path| path.exists()), [true, false]);
    assert!([pinned.path(), &used, &new].iter().all(|path| path.join("etc/passwd").exists()));
    assert!(path("unused").await.join("unused/0").exists());
}

#[tokio::test]
async fn a_failure_leaves_nothing_and_is_not_repeated_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::start(folder.path());
    for _ in 0..2 {
        let broken = rig.get(layer(["a=1", "b=>absent"])).await.unwrap_err();
        assert_matches!(
            &broken,
            ImageError::Broken(why) if why.starts_with("layer 1 of 1"),
            "{broken}"
        );
        let large = rig.get(image("large", 11)).await.unwrap_err();
        assert_matches!(
            &large,
            ImageError::TooLarge(why) if why.contains("--cache_size"),
            "{large}"
        );
        assert_eq!((rig.pulls(), folders(folder.path())), (2, 0));
    }
}

#[tokio::test]
async fn a_restart_keeps_complete_images_and_removes_the_rest() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::start(folder.path());
    let mut paths = Vec::new();
    for entry in ["a=1", "a=2"] {
        paths.push(rig.get(layer([entry])).await.unwrap().path().to_owned());
    }
    until(|| paths.iter().all(|path| path.with_file_name("complete").exists())).await;
    rig.tasks.shut_down(Duration::from_secs(30)).await;
    drop(rig);
    // A blocking call of a cancelled task may still have the store open.
    until(|| fs::File::open(folder.path().join("store/LOCK")).unwrap().try_lock().is_ok()).await;
    fs::remove_file(paths[1].with_file_name("complete")).unwrap();
    let rig = Rig::start(folder.path());
    assert_eq!(rig.get(layer(["a=1"])).await.unwrap().path(), paths[0]);
    assert_eq!(rig.pulls(), 0);
    until(|| !paths[1].exists()).await;
}
