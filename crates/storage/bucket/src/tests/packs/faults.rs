//! A server that is down, or takes one write a second to each key.

use std::{assert_matches, sync::Arc, time::Duration};

use bbb_bucket_client::ObjectClients;
use bbb_lifecycle::TaskGroup;
use bbb_store::Error;
use bbb_test_bucket::{Faults, TestBucket};
use futures::future::{join, join_all};
use object_store::memory::InMemory;
use tokio::time::{Instant, sleep};

use super::rig::*;
use crate::Bucket;

#[tokio::test(start_paused = true)]
async fn calls_are_unavailable_during_an_outage_and_then_recover() {
    let world = World::new(1);
    let [stored, new] = [(); 2].map(|()| blobs(1, 100_000));
    world.start(settings()).await.put_all(&stored).await;
    let node = world.start(settings()).await;
    node.link.set(Faults { outage: true, ..Faults::default() });
    let began = Instant::now();
    let put = node.cas.put(new[0].digest, new[0].bytes.clone().into());
    for failed in <[_; 2]>::from(join(node.read(&stored[0]), put).await) {
        assert_matches!(failed, Err(Error::Unavailable { .. }));
    }
    assert!(began.elapsed() <= settings().deadline + Duration::from_secs(1));
    // Retries hide an outage that ends before the deadline.
    let end = async {
        sleep(Duration::from_secs(40)).await;
        node.link.set(Faults::default());
    };
    join(node.read_all(&stored), end).await;
}

#[tokio::test(start_paused = true)]
async fn many_nodes_start_together_and_upload_the_same_blob() {
    let server = TestBucket::new(Arc::new(InMemory::new()), /* seed */ 7);
    let latency = Duration::from_millis(50);
    server.set(Faults { one_write_a_second: true, latency, ..Faults::default() });
    let group = TaskGroup::new("test");
    let nodes = join_all((0..80).map(|_| {
        Bucket::open_over(ObjectClients::basic(Arc::clone(&server) as _), expiring(DAY), &group)
    }));
    let blob = Blob::random(100);
    let puts = nodes.await.into_iter().map(async |node| {
        let cas = node.unwrap().cas(&Default::default());
        cas.put(blob.digest, blob.bytes.clone().into()).await.unwrap();
    });
    join_all(puts).await;
}
