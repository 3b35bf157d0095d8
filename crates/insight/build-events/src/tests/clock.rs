//! Tests that the ages of builds are right on an object store whose clock is wrong.

use std::sync::Arc;

use bbb_test_bucket::TestBucket;
use tokio::time::sleep;

use super::{
    maintenance::{folder, set_age},
    rig::{HOUR, Node, encoded},
};
use crate::{Outcome, script};

/// Longer than builds are kept.
const CLOCK_SKEW_S: i64 = 48 * 3600;

#[tokio::test(start_paused = true)]
async fn silence_and_expiry_are_measured_by_the_stores_own_clock() {
    for skew_s in [-CLOCK_SKEW_S, CLOCK_SKEW_S] {
        let (_folder, files) = folder();
        let skewed = TestBucket::new(Arc::clone(&files), /* seed */ 0);
        skewed.set_skew_s(skew_s);
        let node = Node::start(&skewed, None);
        let requests = encoded(script::build(1));
        node.send(&requests[..3]).await;
        assert_eq!(node.build().await.unwrap().outcome, Outcome::Running);
        // Two minutes: a build is abandoned after 90 s of silence.
        set_age(&files, HOUR / 30).await;
        assert_eq!(node.build().await.unwrap().outcome, Outcome::Abandoned);
        node.send(&requests[3..]).await;
        sleep(2 * HOUR).await;
        assert_eq!(node.build().await.unwrap().outcome, Outcome::Passed);
    }
}
