//! Tests against third-party S3 servers: Garage, MinIO, SeaweedFS and moto. They are ignored by
//! default; `scripts/test servers emulators moto` installs the servers and runs them.

mod emulators;

use std::{
    assert_matches,
    net::{SocketAddr, TcpListener},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use bbb_store::{ActionResult, Encoding, ReadOptions, conformance::read_all};
use futures::{StreamExt as _, future, stream};
use tempfile::TempDir;
use tokio::time;

use super::{
    proxy::{Proxy, WireFaults},
    *,
};

// As in scripts/s3.sh.
const BUCKET: &str = "bbb";
const KEY: &str = "GK0123456789abcdef01234567";
const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// A server process, killed on drop.
struct Server {
    child: Child,
    address: SocketAddr,
    region: &'static str,
    folder: TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// Starts a server, which creates the file `ready` when it has its bucket.
fn spawn(kind: &str, folder: &Path, port: u16) -> Child {
    Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../scripts/s3-server"))
        .arg(kind)
        .arg(folder)
        .arg(port.to_string())
        .stdout(Stdio::null())
        .spawn()
        .unwrap()
}

fn start(kind: &str, region: &'static str) -> Server {
    let folder = tempfile::tempdir().unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let child = spawn(kind, folder.path(), address.port());
    let mut server = Server { child, address, region, folder };
    while !server.folder.path().join("ready").exists() {
        assert!(server.child.try_wait().unwrap().is_none(), "{kind} has ended");
        thread::sleep(Duration::from_millis(20));
    }
    server
}

fn garage() -> Server {
    start("garage", "garage")
}

fn minio() -> Server {
    start("minio", "us-east-1")
}

fn seaweedfs() -> Server {
    start("seaweedfs", "us-east-1")
}

fn moto() -> Server {
    start("moto", "us-east-1")
}

impl Server {
    fn settings(&self, address: SocketAddr) -> BucketSettings {
        BucketSettings {
            region: self.region.to_owned(),
            endpoint: Some(format!("http://{address}")),
            ..BucketSettings::new(format!("s3://{BUCKET}/a/prefix").parse().unwrap())
        }
    }

    async fn open(&self, settings: BucketSettings) -> Result<Arc<Bucket>, BucketError> {
        open(settings, SECRET).await
    }
}

async fn open(settings: BucketSettings, secret: &str) -> Result<Arc<Bucket>, BucketError> {
    let BucketLocation::S3 { bucket, .. } = &settings.location else { panic!("no S3") };
    let keys = environment(&[("AWS_ACCESS_KEY_ID", KEY), ("AWS_SECRET_ACCESS_KEY", secret)]);
    let objects = connect::s3(&keys, bucket, &settings)?;
    Bucket::open_over(objects, settings, &TaskGroup::new("test")).await
}

async fn serves(server: Server) {
    let settings = server.settings(server.address);
    let bucket = server.open(settings.clone()).await.unwrap();
    conforms(Arc::clone(&bucket)).await;
    big_blobs_of_all_forms(&bucket).await;
    // A node that comes later finds everything.
    let cas = bucket.cas(&instance("later"));
    let (digest, bytes) = text(20 << 20);
    put(&cas, digest, &bytes).await;
    drop(bucket);
    let later = server.open(settings).await.unwrap();
    let cas = later.cas(&instance("later"));
    assert!(cas.find_missing(&[digest]).await.unwrap().is_empty());
    // The index is loaded now. Its size depends on how the writes above fell into packs.
    let loaded_bytes = later.stats().bytes_in;
    let part = cas.get(digest, ReadOptions::part(10 << 20, Some(1000))).await.unwrap();
    assert!(read_all(part).await.unwrap() == bytes[10 << 20..][..1000]);
    assert!(later.stats().bytes_in - loaded_bytes < 5 << 20, "{:?}", later.stats());
    assert_eq!(later.stats().faults, 0, "{:?}", later.stats());
    sweep(&later).await;
    assert!(cas.find_missing(&[digest]).await.unwrap().is_empty());
}

/// Both nodes merge the index in the background, and a sweep yields to their commits.
async fn sweep(bucket: &Bucket) {
    while let Err(failure) = bucket.packs.internals().sweep().await {
        assert_matches!(failure, Failure::Conflict);
    }
}

async fn big_blobs_of_all_forms(bucket: &Arc<Bucket>) {
    let cas = bucket.cas(&instance("big"));
    for (digest, bytes) in [blob(33 << 20), text(33 << 20)] {
        put(&cas, digest, &bytes).await;
        for wanted in
            [ReadOptions::ALL, ReadOptions::ALL_ZSTD, ReadOptions::part(5 << 20, Some(9 << 20))]
        {
            let read = read_all(cas.get(digest, wanted).await.unwrap()).await.unwrap();
            let within = wanted.within(bytes.len() as u64);
            assert!(read == bytes[within.start as usize..within.end as usize], "{wanted:?}");
        }
    }
}

#[tokio::test]
#[ignore = "needs Garage: run by `scripts/test servers`"]
async fn garage_serves_the_tier() {
    serves(garage()).await;
}

#[tokio::test]
#[ignore = "needs MinIO: run by `scripts/test servers`"]
async fn minio_serves_the_tier() {
    serves(minio()).await;
}

#[tokio::test]
#[ignore = "needs SeaweedFS: run by `scripts/test emulators`"]
async fn seaweedfs_serves_the_tier() {
    serves(seaweedfs()).await;
}

#[tokio::test]
#[ignore = "needs moto: run by `scripts/test moto`"]
async fn moto_serves_the_tier() {
    serves(moto()).await;
}

async fn refuses(server: Server, checks_keys: bool) {
    let good = server.settings(server.address);
    let settings = BucketSettings { location: "no-such-bucket".parse().unwrap(), ..good.clone() };
    let error = server.open(settings).await.unwrap_err();
    // Garage does not reveal whether a bucket exists to a client without access.
    let is_expected = matches!(error, BucketError::NoBucket { .. } | BucketError::Refused { .. });
    assert!(is_expected && error.to_string().contains("--bucket"), "{error}");
    if checks_keys {
        let error = open(good.clone(), "wrong").await.unwrap_err();
        assert_matches!(error, BucketError::Refused { .. }, "{error}");
    }
    // The others take any region.
    if server.region == "garage" {
        let settings = BucketSettings { region: "elsewhere".to_owned(), ..good.clone() };
        let error = server.open(settings).await.unwrap_err();
        assert!(error.to_string().contains("--region"), "{error}");
    }
    let nobody = format!("http://127.0.0.1:{}", free_port());
    let settings = BucketSettings { endpoint: Some(nobody), ..good };
    let error = server.open(settings).await.unwrap_err();
    assert_matches!(error, BucketError::Unreachable { .. }, "{error}");
    let line = error.to_string();
    assert!(line.contains("--endpoint") && !line.contains('\n'), "{line}");
}

#[tokio::test]
#[ignore = "needs Garage: run by `scripts/test servers`"]
async fn garage_refuses_what_is_wrong() {
    refuses(garage(), /* checks_keys */ true).await;
}

#[tokio::test]
#[ignore = "needs MinIO: run by `scripts/test servers`"]
async fn minio_refuses_what_is_wrong() {
    refuses(minio(), /* checks_keys */ true).await;
}

#[tokio::test]
#[ignore = "needs SeaweedFS: run by `scripts/test emulators`"]
async fn seaweedfs_refuses_what_is_wrong() {
    refuses(seaweedfs(), /* checks_keys */ true).await;
}

#[tokio::test]
#[ignore = "needs moto: run by `scripts/test moto`"]
async fn moto_refuses_what_is_wrong() {
    refuses(moto(), /* checks_keys */ false).await;
}

/// Checks that network faults lose and corrupt nothing.
async fn survives_the_wire(server: Server) {
    let group = TaskGroup::new("proxy");
    let proxy = Proxy::start(server.address, &group).await;
    let settings = server.settings(proxy.address);
    let bucket = server.open(settings).await.unwrap();
    proxy.set(WireFaults {
        resets: 0.05,
        slow_down: 0.03,
        lost_answers: 0.06,
        cut_bodies: 0.08,
        wrong_bytes: 0.03,
    });
    let blobs: Vec<_> = (0..60)
        .map(|at| match at % 10 {
            0 => blob(18 << 20),
            1 => text(12 << 20),
            at => text(1 + at * 30_000),
        })
        .collect();
    let cas = bucket.cas(&instance(""));
    let results = bucket.action_cache(&instance(""));
    let puts = blobs.iter().map(|(digest, bytes)| {
        let cas = Arc::clone(&cas);
        let results = Arc::clone(&results);
        async move {
            cas.put(*digest, Source::from(bytes.clone())).await.unwrap();
            let result =
                ActionResult { stdout_raw: bytes[..1].to_vec(), ..ActionResult::default() };
            results.put(*digest, result).await.unwrap();
        }
    });
    stream::iter(puts).buffer_unordered(8).collect::<Vec<()>>().await;
    // Read both through the faulty proxy and directly.
    let direct = server.open(server.settings(server.address)).await.unwrap();
    for bucket in [&bucket, &direct] {
        let cas = bucket.cas(&instance(""));
        let results = bucket.action_cache(&instance(""));
        let digests: Vec<_> = blobs.iter().map(|(digest, _)| *digest).collect();
        assert!(cas.find_missing(&digests).await.unwrap().is_empty());
        for (digest, bytes) in &blobs {
            let read = read_all(cas.get(*digest, ReadOptions::ALL).await.unwrap()).await.unwrap();
            assert!(read == *bytes);
            assert_eq!(results.get(*digest).await.unwrap().unwrap().stdout_raw, bytes[..1]);
        }
    }
    let stats = bucket.stats();
    assert!(stats.faults > 10 && stats.retries > 10 && stats.damaged == 0, "{stats:?}");
    assert_eq!((direct.stats().faults, direct.stats().damaged), (0, 0));
}

#[tokio::test]
#[ignore = "needs Garage: run by `scripts/test servers`"]
async fn nothing_is_lost_between_us_and_garage() {
    survives_the_wire(garage()).await;
}

#[tokio::test]
#[ignore = "needs MinIO: run by `scripts/test servers`"]
async fn nothing_is_lost_between_us_and_minio() {
    survives_the_wire(minio()).await;
}

#[tokio::test]
#[ignore = "needs SeaweedFS: run by `scripts/test emulators`"]
async fn nothing_is_lost_between_us_and_seaweedfs() {
    survives_the_wire(seaweedfs()).await;
}

#[tokio::test]
#[ignore = "needs moto: run by `scripts/test moto`"]
async fn nothing_is_lost_between_us_and_moto() {
    survives_the_wire(moto()).await;
}

#[tokio::test]
#[ignore = "needs Garage: run by `scripts/test servers`"]
async fn a_server_that_is_killed_and_comes_back_has_what_was_acknowledged() {
    let mut server = garage();
    let bucket = server.open(server.settings(server.address)).await.unwrap();
    let cas = bucket.cas(&instance(""));
    let (digest, bytes) = blob(1 << 20);
    put(&cas, digest, &bytes).await;
    server.child.kill().unwrap();
    server.child.wait().unwrap();
    let restart = async {
        time::sleep(Duration::from_secs(3)).await;
        server.child = spawn("garage", server.folder.path(), server.address.port());
    };
    // The read retries until the server is back.
    let (read, ()) = future::join(cas.get(digest, ReadOptions::ALL), restart).await;
    let read = read.unwrap();
    assert_eq!(read.encoding, Encoding::Identity);
    assert!(read_all(read).await.unwrap() == bytes);
    assert!(bucket.stats().retries > 0);
}

#[tokio::test]
#[ignore = "needs Garage and MinIO: run by `scripts/test servers`"]
async fn a_head_is_enough_for_a_miss_on_garage_and_minio() {
    for server in [garage(), minio()] {
        let bucket = server.open(server.settings(server.address)).await.unwrap();
        // The error of a HEAD names that method unless a GET had to confirm it.
        let missing = bucket.objects().head(&bucket.key("absent")).await.unwrap_err();
        assert!(missing.to_string().contains("HEAD"), "{missing}");
    }
}
