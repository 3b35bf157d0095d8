//! Concurrent random operations while the backing store fails, corrupts data and recovers. Checks
//! for wrong bytes, hangs and leaks.

use std::{path::Path, sync::atomic::Ordering};

use bbb_digest::Digest;
use bbb_store::{Error, ReadOptions, Result, conformance};
use bytes::Bytes;
use futures::{TryStreamExt as _, future};

use super::{
    prelude::*,
    rig::{Rig, until},
};

const LENS: [usize; 8] = [100, 1000, 70_000, 70_000, 1 << 20, 4 << 20, 5 << 20, 7 << 20];

/// A seeded pseudo-random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        // splitmix64, https://prng.di.unimi.it/splitmix64.c
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}

/// Runs one random operation on a blob. It may fail, but must not report the blob as missing.
async fn random_operation(
    rig: &Rig,
    rng: &mut Rng,
    (digest, bytes): &(Digest, Bytes),
) -> Result<()> {
    let len = bytes.len();
    let wanted = match rng.below(5) {
        0 => ReadOptions::ALL_ZSTD,
        1 => ReadOptions::part(rng.below(len) as u64, None),
        2 => ReadOptions::part(rng.below(len) as u64, Some(rng.below(len) as u64)),
        _ => ReadOptions::ALL,
    };
    match rng.below(8) {
        0 => rig.cas.put(*digest, bytes.clone().into()).await,
        1 => {
            let files = rig.files();
            match files.pin(*digest, rng.below(2) == 0).await {
                Ok(_) | Err(Error::Full { .. }) => Ok(()),
                Err(error) => Err(error),
            }
        }
        // A reader that leaves after a few pieces.
        2 => {
            let mut stream = rig.cas.get(*digest, wanted).await?.into_stream();
            for _ in 0..rng.below(4) {
                stream.try_next().await?;
            }
            Ok(())
        }
        // A read that is cancelled after its first poll.
        3 => {
            let get = rig.cas.get(*digest, wanted);
            tokio::pin!(get);
            let _ = futures::poll!(&mut get);
            Ok(())
        }
        _ => {
            let read = conformance::read_all(rig.cas.get(*digest, wanted).await?).await?;
            let range = wanted.within(len as u64);
            let expected = bytes.slice(range.start as usize..range.end as usize);
            // Ranges of large blobs are not verified, and this backing store corrupts data.
            if wanted.is_all() || len <= 4 << 20 {
                assert!(read == expected, "{wanted:?}");
            } else {
                assert_eq!(read.len(), expected.len());
            }
            Ok(())
        }
    }
}

/// The size of the files below a folder, each rounded up to whole blocks.
fn disk_usage(folder: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(folder) else { return 0 };
    let sizes = entries.map(|entry| {
        let entry = entry.unwrap();
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
            Ok(metadata) => metadata.len().max(1).div_ceil(4096) * 4096,
            Err(_) => 0,
        }
    });
    sizes.sum()
}

async fn run_with_random_faults(seed: u64) {
    println!("seed {seed}");
    let limit_bytes = 16 << 20;
    let rig = Rig::new(limit_bytes);
    let blobs: Vec<_> = LENS.iter().map(|len| rig.remote.add_blob(*len)).collect();
    let users = (0..24).map(|user| {
        let rig = &rig;
        let blobs = &blobs;
        async move {
            let mut rng = Rng(seed * 1000 + user);
            for _ in 0..30 {
                let blob = &blobs[rng.below(blobs.len())];
                match rng.below(40) {
                    0 => rig.remote.is_down.store(true, Ordering::SeqCst),
                    1 => rig.remote.corrupts_reads.store(true, Ordering::SeqCst),
                    2 | 3 => rig.remote.serves_zstd.store(rng.below(2) == 0, Ordering::SeqCst),
                    4..12 => {
                        rig.remote.is_down.store(false, Ordering::SeqCst);
                        rig.remote.corrupts_reads.store(false, Ordering::SeqCst);
                    }
                    _ => {}
                }
                match random_operation(rig, &mut rng, blob).await {
                    Ok(()) | Err(Error::Unavailable { .. }) => {}
                    Err(error) => panic!("{error:?}"),
                }
                assert!(rig.local.stats().taken_bytes <= limit_bytes);
            }
        }
    });
    let users = future::join_all(users);
    tokio::time::timeout(Duration::from_secs(300), users).await.expect("nothing hangs");
    rig.remote.is_down.store(false, Ordering::SeqCst);
    rig.remote.corrupts_reads.store(false, Ordering::SeqCst);
    rig.until_no_fetch_runs().await;
    until(|| rig.remote.open_streams.load(Ordering::SeqCst) == 0 && rig.temporary_files() == 0)
        .await;
    let cas = rig.dir.path().join("local/cas");
    until(|| rig.local.stats().taken_bytes == disk_usage(&cas)).await;
    for (digest, bytes) in &blobs {
        let blob = rig.cas.get(*digest, ReadOptions::ALL).await.unwrap();
        assert!(conformance::read_all(blob).await.unwrap() == bytes);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_faults_cause_no_corruption_hang_or_leak() {
    for seed in 1..=bbb_testing::seed_count(3) {
        run_with_random_faults(seed).await;
    }
}
