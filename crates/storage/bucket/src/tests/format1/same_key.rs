//! A server that takes one write a second to each key.

use bbb_store::ActionResult;
use bbb_test_bucket::Faults;
use futures::{FutureExt as _, future::join_all};
use tokio::time::{Instant, sleep};

use super::*;

const CLIENTS: i32 = 80;

fn rate_limited_tier() -> Tier {
    let tier = tier(settings());
    let latency = Duration::from_millis(50);
    tier.faulty.set(Faults { one_write_a_second: true, latency, ..Faults::default() });
    tier
}

fn result(exit_code: i32) -> ActionResult {
    ActionResult { exit_code, ..ActionResult::default() }
}

#[tokio::test(start_paused = true)]
async fn concurrent_uploads_of_a_blob_are_one_request() {
    let tier = rate_limited_tier();
    let (digest, bytes) = blob(100);
    join_all((0..CLIENTS).map(|_| put(&tier.cas, digest, &bytes))).await;
    assert_eq!(tier.bucket.stats().put, 1);
    assert!(tier.bucket.format1.is_idle());
}

#[tokio::test(start_paused = true)]
async fn concurrent_results_of_an_action_all_succeed_and_the_last_wins() {
    let tier = rate_limited_tier();
    let action = blob(10).0;
    let results = &tier.results;
    let puts = (0..CLIENTS).map(|client| async move {
        sleep(Duration::from_millis(10) * client as u32).await;
        results.put(action, result(client)).await.unwrap();
        // An acknowledged result has replaced all earlier ones.
        assert!(results.get(action).await.unwrap().unwrap().exit_code >= client);
    });
    join_all(puts).await;
    assert!(tier.bucket.stats().put < 10, "{:?}", tier.bucket.stats());
    assert!(tier.bucket.format1.is_idle());
}

#[tokio::test(start_paused = true)]
async fn waiting_write_takes_over_from_a_cancelled_one() {
    let tier = rate_limited_tier();
    let action = blob(10).0;
    let [mut first, mut second] = [1, 2].map(|code| tier.results.put(action, result(code)));
    assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
    drop(first);
    second.await.unwrap();
    assert_eq!(tier.results.get(action).await.unwrap().unwrap().exit_code, 2);
}

#[tokio::test(start_paused = true)]
async fn waiting_writes_fail_within_the_deadline() {
    let tier = tier(settings());
    tier.faulty.set(Faults { outage: true, ..Faults::default() });
    let action = blob(10).0;
    let began = Instant::now();
    let puts = join_all((0..5).map(|code| tier.results.put(action, result(code)))).await;
    assert!(puts.iter().all(|put| matches!(put, Err(Error::Unavailable { .. }))), "{puts:?}");
    assert!(began.elapsed() <= settings().deadline);
}

#[tokio::test(start_paused = true)]
async fn many_nodes_start_together_and_upload_the_same_blob() {
    let faulty = rate_limited_tier().faulty;
    let expire_after = Some(Duration::from_secs(24 * 3600));
    let group = TaskGroup::new("test");
    let nodes = join_all((0..CLIENTS).map(|_| {
        let objects = ObjectClients::with_parts(Arc::clone(&faulty));
        Bucket::open_over(objects, BucketSettings { expire_after, ..settings() }, &group)
    }));
    let nodes: Vec<_> =
        nodes.await.into_iter().map(|node| node.unwrap().cas(&instance(""))).collect();
    let (digest, bytes) = blob(100);
    join_all(nodes.iter().map(|cas| put(cas, digest, &bytes))).await;
}
