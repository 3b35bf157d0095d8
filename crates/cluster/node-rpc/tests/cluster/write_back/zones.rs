//! A large blob that is pending in another zone is read through the bucket, which costs less.

use std::time::Duration;

use bbb_node_rpc::PeerTimeouts;
use bbb_test_bucket::Faults;
use bbb_tiers::WriteBackSettings;

use super::write;
use crate::rig::{Rig, blob, scaled_timeouts};

const LARGE_BYTES: usize = 300_000;

/// Each node has its own zone, and "b" holds the replicas of "a". None uploads of its own accord.
async fn three_zones(bounds: PeerTimeouts) -> Rig {
    let never = Duration::from_hours(1_000_000);
    let settings = WriteBackSettings { flush_every: never, ..WriteBackSettings::default() };
    let mut rig = Rig::with(&[], bounds).await;
    for (name, zone) in [("a", "east"), ("b", "north"), ("c", "west")] {
        rig.add_with(name, settings.clone()).await;
        rig.nodes.last_mut().unwrap().member.properties.zone = zone.into();
    }
    rig.meet();
    for name in ["a", "b", "c"] {
        rig.introduce(name).await;
    }
    rig
}

/// Writes a blob at "a" and reads it at "c". Returns how many of its bytes came from a peer.
async fn bytes_across_zones(rig: &Rig, len: usize) -> u64 {
    let blob = blob(len);
    let reader = rig.node("c");
    let before = reader.peers.stats().bytes;
    write(rig.node("a"), &blob).await;
    reader.read(&blob).await;
    reader.peers.stats().bytes - before
}

#[tokio::test]
async fn only_small_pending_blobs_cross_zones() {
    let rig = three_zones(scaled_timeouts(20)).await;
    assert_eq!(bytes_across_zones(&rig, 1000).await, 1000);
    assert_eq!(bytes_across_zones(&rig, LARGE_BYTES).await, 0);
}

#[tokio::test]
async fn a_large_one_crosses_while_the_bucket_refuses_it() {
    let through_bucket = Duration::from_millis(100);
    let rig = three_zones(PeerTimeouts { through_bucket, ..scaled_timeouts(20) }).await;
    rig.node("a").faulty.set(Faults { full: true, ..Faults::default() });
    assert_eq!(bytes_across_zones(&rig, LARGE_BYTES).await, LARGE_BYTES as u64);
}
