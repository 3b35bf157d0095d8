//! When the uploader starts, and how many entries it puts at once.

use futures::future::join_all;

use super::*;

/// A node whose next flush is decades away.
async fn gathering(settings: WriteBackSettings) -> Rig {
    let settings = WriteBackSettings { flush_every: Duration::from_secs(1 << 32), ..settings };
    Rig::write_back(dir(), Remote::new(), 1 << 30, settings).await
}

#[tokio::test(flavor = "multi_thread")]
async fn small_blobs_wait_for_the_flush_and_are_put_together() {
    let rig = gathering(settings()).await;
    join_all((0..100).map(|_| rig.put(100))).await;
    let large = rig.put(2 << 20).await;
    until(|| rig.remote.has(large)).await;
    assert_eq!(rig.remote.puts.load(Ordering::SeqCst), 1);
    rig.remote.pause_calls();
    rig.tiers.pending_entries().unwrap().prepare_stop();
    until(|| rig.remote.running_puts.load(Ordering::SeqCst) == 100).await;
    rig.remote.resume_calls();
    until_written(&rig.tiers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn half_full_queue_is_flushed_early() {
    let rig = gathering(WriteBackSettings { limit_bytes: 1000, ..settings() }).await;
    let digests = [rig.put(300).await, rig.put(300).await];
    until_written(&rig.tiers).await;
    assert!(digests.iter().all(|digest| rig.remote.has(*digest)));
}
