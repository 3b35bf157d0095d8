//! Histories of writes, restarts and faults on real nodes over failing block devices, checked
//! against `docs/concepts/durability.md`: no wrong byte, no promised blob missing, no result
//! without its blob.
//!
//! A *history* is a sequence of steps, and a *promise* is an acknowledged write that must still be
//! readable. Nodes and blobs are named by their indices: `world.apply(0, Step::Write(5))` writes
//! blob 5 to the first node.
//!
//! Needs root. Each history runs in a child process with its own mount, PID and network namespaces,
//! so it leaves nothing behind. A seed fixes the steps, though not the timing of the nodes'
//! background work.

mod client;
mod promises;
mod steps;
mod volume;
mod world;

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use bbb_testing::Need;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tonic::Code;

use steps::{BLOB_LENS, BLOBS, NodeFlags, Step, Termination};
use volume::{Fault, shell};
use world::World;

/// Set in the child process: its folder.
const CHILD_DIR: &str = "BBB_HISTORY_CHILD_DIR";

/// The first seed.
const SEED: &str = "BBB_HISTORY_SEED";

/// For how long further seeds are run. Without it, there is one seed for each shape of cluster.
const SECONDS: &str = "BBB_HISTORY_SECONDS";

/// The length of a history; half of it without [`SECONDS`].
const STEPS: usize = 80;

/// The index of a blob that is read in several chunks.
const LARGE: usize = BLOB_LENS.len() - 1;

#[tokio::test(flavor = "multi_thread")]
async fn random_histories_keep_the_promises() {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number(SEED).unwrap_or(0);
    if let Some(dir) = child_dir() {
        return random_history(&dir, first).await;
    }
    let began = Instant::now();
    let should_run = |seed: &u64| match number(SECONDS) {
        Some(seconds) => *seed == first || began.elapsed().as_secs() < seconds,
        None => *seed < first + bbb_testing::short_or_long(2, 4),
    };
    let (passed, failed): (Vec<_>, Vec<_>) =
        (first..).take_while(should_run).partition(|seed| run_child(*seed));
    println!("{} seeds passed, {} failed", passed.len(), failed.len());
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}

/// One node without a bucket, or one to three with a bucket, by the seed's remainder of four.
async fn random_history(dir: &Path, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let has_bucket = !seed.is_multiple_of(4);
    let nodes = (seed as usize % 4).max(1);
    let flags: Vec<_> = (0..nodes).map(|_| NodeFlags::random(&mut random)).collect();
    println!("bucket: {has_bucket}, {flags:?}");
    let mut world = World::start(dir, has_bucket, &flags);
    let mut written = vec![0];
    let steps = if env::var_os(SECONDS).is_some() { STEPS } else { STEPS / 2 };
    for _ in 0..steps {
        let step = Step::random(&mut random, has_bucket, written[written.len() - 1]);
        world.apply(random.random_range(0..nodes), step).await;
        if let Step::Write(blob) | Step::WriteResult(blob) = step {
            written.push(blob);
        }
        // Only samples, because a read also repairs and refreshes. Recent writes are the most
        // exposed.
        let recent = &written[written.len().saturating_sub(3)..];
        for blobs in [recent, &written] {
            let blob = *blobs.choose(&mut random).unwrap();
            let offset = if random.random() { 0 } else { random.random_range(0..1 << 20) };
            world.check(random.random_range(0..nodes), blob, offset).await;
        }
    }
    world.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blobs_lost_at_write_out_are_missing_and_can_be_uploaded_again() {
    let Some(dir) = isolated() else { return };
    let mut world = World::start(&dir, false, &[NodeFlags::default()]);
    // The device runs out of backing space: the store's folders still fit, but no large blob does.
    world.apply(0, Step::BreakDisk(Fault::PoolFull)).await;
    let [read, staged, restarted] = [0, 1, 2].map(|nth| LARGE + nth * BLOB_LENS.len());
    world.process(0).write(&world.blobs[read]).await.unwrap();
    let writes = [staged, restarted].map(Step::Write);
    for step in writes.into_iter().chain([Step::DropPageCache, Step::Heal]) {
        world.apply(0, step).await;
    }
    assert!(is_missing(&world, read).await);
    assert!(world.process(0).execute(&world.blobs[staged]).await.is_err());
    world.apply(0, Step::Restart(Termination::Sigterm, NodeFlags::default())).await;
    assert!(world.log(0).contains("failed to write to its device"));
    assert!(is_missing(&world, restarted).await);
    writes_again(&mut world, staged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_blob_is_dropped_with_its_result_and_can_be_uploaded_again() {
    let Some(dir) = isolated() else { return };
    let mut world = with_bad_blocks_in_a_blob(&dir, false).await;
    assert!(is_missing(&world, LARGE).await);
    let result = world.process(0).read_result(&world.blobs[LARGE]).await;
    assert_eq!(result.unwrap_err().code(), Code::NotFound);
    world.apply(0, Step::Heal).await;
    writes_again(&mut world, LARGE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_that_meets_bad_blocks_continues_from_the_bucket() {
    let Some(dir) = isolated() else { return };
    let world = with_bad_blocks_in_a_blob(&dir, true).await;
    world.process(0).read(&world.blobs[LARGE], 0).await.unwrap();
    assert!(world.log(0).contains("Failed to read a stored file"));
}

#[tokio::test(flavor = "multi_thread")]
async fn synced_writes_survive_a_power_loss() {
    let Some(dir) = isolated() else { return };
    let flags = NodeFlags { sync_writes: true, ..NodeFlags::default() };
    let mut world = World::start(&dir, false, &[flags]);
    for blob in 0..BLOBS / 3 {
        world.apply(0, Step::WriteResult(blob)).await;
    }
    world.apply(0, Step::Restart(Termination::PowerLoss { after_commit: false }, flags)).await;
    for bytes in &world.blobs[..BLOBS / 3] {
        world.process(0).read_result(bytes).await.unwrap();
        world.process(0).read(bytes, 0).await.unwrap();
    }
}

/// A node that has stored [`LARGE`] and its result, and whose device then fails before the end of
/// that blob.
async fn with_bad_blocks_in_a_blob(dir: &Path, has_bucket: bool) -> World {
    let mut world = World::start(dir, has_bucket, &[NodeFlags::default()]);
    world.apply(0, Step::WriteResult(LARGE)).await;
    world.process(0).read(&world.blobs[LARGE], 0).await.unwrap();
    world.apply(0, Step::DropPageCache).await;
    // The device fails beyond 1200 KiB of data, and the blob has 1.5 MB.
    world.apply(0, Step::BreakDisk(Fault::BadBlocks(1200))).await;
    world
}

async fn is_missing(world: &World, blob: usize) -> bool {
    let read = world.process(0).read(&world.blobs[blob], 0).await;
    read.is_err_and(|status| status.code() == Code::NotFound)
}

async fn writes_again(world: &mut World, blob: usize) {
    world.apply(0, Step::Write(blob)).await;
    world.apply(0, Step::DropPageCache).await;
    world.process(0).read(&world.blobs[blob], 0).await.unwrap();
}

/// In the parent, runs the current test in a child and returns none. In the child, returns its
/// folder.
fn isolated() -> Option<PathBuf> {
    let dir = child_dir();
    assert!(dir.is_some() || run_child(0), "the history failed");
    dir
}

/// Sets up the namespaces if this is the child process.
fn child_dir() -> Option<PathBuf> {
    let dir = env::var(CHILD_DIR).ok()?;
    shell(&format!("ip link set lo up; mount -t tmpfs none '{dir}'"));
    Some(dir.into())
}

/// Runs the current test in new namespaces, and prints its output if it fails.
fn run_child(seed: u64) -> bool {
    let needs = [Need::Root, Need::Program("ip"), Need::Program("mkfs.ext4")];
    let no_loops = (!Path::new("/dev/loop-control").exists()).then(|| "needs loop devices".into());
    if let Some(reason) = needs.into_iter().find_map(Need::obstacle).or(no_loops) {
        bbb_testing::skip(&reason);
        return true;
    }
    let dir = tempfile::tempdir().unwrap();
    let began = Instant::now();
    let output = Command::new("timeout")
        .args(["--signal=KILL", "300", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"])
        .arg(env::current_exe().unwrap())
        .args(["--exact", std::thread::current().name().unwrap(), "--nocapture"])
        .env(CHILD_DIR, dir.path())
        .env(SEED, seed.to_string())
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let has_passed = output.status.success() && stdout.contains("1 passed");
    if has_passed {
        let tally = stdout.lines().find_map(|line| line.strip_prefix("tally "));
        println!("seed {seed} passed in {:.1?} {}", began.elapsed(), tally.unwrap_or_default());
    } else {
        let stderr = String::from_utf8_lossy(&output.stderr);
        println!("seed {seed} FAILED ({}): {stderr}\n{stdout}", output.status);
    }
    has_passed
}
