//! Measures the index of bucket format 2: stores many tiny blobs in a folder, and then looks them
//! up as a new node.
//!
//! `cargo run --release -p bbb-bucket --example many_blobs FOLDER COUNT`

use std::{
    fs,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use bbb_bucket::{Bucket, BucketLocation, BucketSettings};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_lifecycle::TaskGroup;
use futures::{StreamExt as _, TryStreamExt as _, stream};

/// The index's share of `--memory=2GiB`.
const INDEX_BYTES: u64 = 64 << 20;

const CONCURRENT_WRITES: usize = 8192;
const LOOKUPS: u64 = 20_000;

fn content(number: u64) -> Vec<u8> {
    number.to_le_bytes().to_vec()
}

fn digest(number: u64) -> Digest {
    Digest::of(Function::Sha256, &content(number))
}

/// Prints what a step has taken, and the most memory that the process has had.
fn report(step: &str, began: Instant, requests: u64) -> anyhow::Result<()> {
    let status = fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default();
    println!("{step}: {:.2?}, {requests} requests, peak memory {}", began.elapsed(), peak.trim());
    Ok(())
}

async fn look_up(
    bucket: &Arc<Bucket>,
    step: &str,
    numbers: Range<u64>,
    missing: u64,
) -> anyhow::Result<()> {
    let digests: Vec<_> = numbers.map(digest).collect();
    let before = bucket.stats().requests();
    let began = Instant::now();
    let found = bucket.cas(&InstanceName::default()).find_missing(&digests).await?;
    ensure!(found.len() as u64 == missing, "{step}: {} are missing", found.len());
    report(step, began, bucket.stats().requests() - before)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let folder = arguments.next().context("usage: many_blobs FOLDER COUNT")?;
    let count: u64 = arguments.next().context("give the number of blobs")?.parse()?;
    ensure!(count >= LOOKUPS, "use at least {LOOKUPS} blobs");
    let location = BucketLocation::Folder(folder.into());
    let settings = BucketSettings { index_bytes: INDEX_BYTES, ..BucketSettings::new(location) };

    let group = TaskGroup::new("writer");
    let bucket = Bucket::open(settings.clone(), &group).await?;
    let cas = bucket.cas(&InstanceName::default());
    let began = Instant::now();
    let puts = stream::iter(0..count).map(|number| cas.put(digest(number), content(number).into()));
    puts.buffer_unordered(CONCURRENT_WRITES).try_collect::<()>().await?;
    report("writing", began, bucket.stats().requests())?;
    group.shut_down(Duration::from_secs(60)).await;
    drop((cas, bucket));

    let began = Instant::now();
    let bucket = Bucket::open(settings, &TaskGroup::new("reader")).await?;
    report("starting a new node", began, bucket.stats().requests())?;
    look_up(&bucket, "one stored blob", 0..1, 0).await?;
    look_up(&bucket, "20,000 stored blobs", 0..LOOKUPS, 0).await?;
    look_up(&bucket, "20,000 unknown blobs", count..count + LOOKUPS, LOOKUPS).await
}
