//! Prints how fast one thread hashes SHA-256: blob by blob, and in lanes.

use std::{hint::black_box, time::Instant};

use bbb_digest::{Digest, Function, Hasher, LANES, MIN_LANES};

const BLOB_LEN: usize = 64 << 10;

fn main() {
    let blob = vec![7; BLOB_LEN];
    println!("lanes are used: {}", Hasher::lanes_are_faster(Function::Sha256));
    let alone = best_speed(1, || {
        black_box(Digest::of(Function::Sha256, &blob));
    });
    println!("one blob: {alone:.0} MB/s");
    for count in [1, MIN_LANES, LANES] {
        let speed = best_speed(count, || {
            let mut hashers = vec![Hasher::for_lanes(Function::Sha256, 0); count];
            let mut inputs: Vec<_> = hashers.iter_mut().map(|hasher| (hasher, &blob[..])).collect();
            Hasher::update_side_by_side(&mut inputs);
            black_box(hashers);
        });
        println!("{count} in lanes: {speed:.0} MB/s");
    }
}

fn best_speed(blobs: usize, hash: impl Fn()) -> f64 {
    let speed = |_| {
        let began = Instant::now();
        hash();
        (blobs * BLOB_LEN) as f64 / 1e6 / began.elapsed().as_secs_f64()
    };
    (0..500).map(speed).fold(0.0, f64::max)
}
