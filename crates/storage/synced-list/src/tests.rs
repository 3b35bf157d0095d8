//! A list in a bucket with faults. The users of this crate test their own rules.

use bbb_test_bucket::{Faults, TestBucket};
use object_store::memory::InMemory;

use super::*;

struct Texts;

impl ListRules for Texts {
    type Entry = String;

    fn parse(_name: &str, bytes: &[u8]) -> Option<String> {
        serde_json::from_slice(bytes).ok()
    }
}

async fn assert_shared_despite(faults: Faults) {
    let bucket = TestBucket::new(Arc::new(InMemory::new()), /* seed */ 1);
    bucket.set(faults);
    let [mut writer, mut reader] =
        [(); 2].map(|()| SyncedList::new(Texts, Arc::clone(&bucket) as _, None));
    for number in 0..200 {
        writer.put(number.to_string(), format!("distrust the writer {number}")).await.unwrap();
    }
    reader.pull().await.unwrap();
    assert_eq!(reader.entries(), writer.entries());
}

#[tokio::test(start_paused = true)]
async fn corruption_in_transit_changes_no_entry() {
    assert_shared_despite(Faults { wrong_bytes: 0.05, ..Faults::default() }).await;
}

#[tokio::test(start_paused = true)]
async fn a_few_failed_requests_fail_no_call() {
    let faults = Faults { errors: 0.03, slow_down: 0.03, lost_answers: 0.03, ..Faults::default() };
    assert_shared_despite(faults).await;
}
