//! Shared settings, which have no checksum.

use bbb_test_bucket::{Faults, Op, TestBucket};

use super::*;

#[tokio::test(start_paused = true)]
async fn corruption_in_transit_changes_no_setting_and_a_poll_takes_one_request() {
    let server = TestBucket::new(Arc::new(InMemory::new()), /* seed */ 1);
    let objects = ObjectClients::basic(Arc::clone(&server) as _);
    let group = TaskGroup::new("test");
    let bucket = Bucket::assemble(objects, settings(), &group);
    server.set(Faults { wrong_bytes: 0.05, ..Faults::default() });
    for year in 2000..2100 {
        let cutoff = format!("{year}-03-01T00:00:00Z");
        bucket.write_setting("cutoff", cutoff.clone().into()).await.unwrap();
        for _ in 0..2 {
            assert_eq!(bucket.read_setting("cutoff").await.unwrap().unwrap(), cutoff);
        }
    }
    server.set(Faults::default());
    let before = server.received(Op::Get);
    bucket.read_setting("cutoff").await.unwrap();
    assert_eq!(server.received(Op::Get), before + 1);
}
