//! Faults of one client of the shared bucket.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use bbb_dyn_async::dyn_async;
use bbb_row_archive::RowArchive;
use bbb_test_bucket::{Op, Request, Script, TestBucket};
use object_store::{GetRange, Result, memory::InMemory};
use tokio::sync::Notify;

/// A new client, and an archive that uses it.
pub(super) fn connect(objects: &Arc<InMemory>) -> (Arc<TestBucket>, RowArchive) {
    let client = TestBucket::new(Arc::clone(objects), /* seed */ 0);
    (Arc::clone(&client), RowArchive::new(client))
}

/// The request with the number `at` notifies `reached` and waits for `resume`. Listings do not
/// count.
#[derive(Debug, Default)]
pub(super) struct Stop {
    pub(super) at: usize,
    pub(super) requests: AtomicUsize,
    pub(super) reached: Notify,
    pub(super) resume: Notify,
}

#[dyn_async]
impl Script for Stop {
    async fn before(&self, request: &mut Request) -> Result<()> {
        if request.op != Op::List && self.requests.fetch_add(1, SeqCst) == self.at {
            self.reached.notify_one();
            self.resume.notified().await;
        }
        Ok(())
    }
}

/// The first row group of each file arrives damaged.
#[derive(Debug)]
pub(super) struct DamagedReads;

#[dyn_async]
impl Script for DamagedReads {
    async fn before(&self, request: &mut Request) -> Result<()> {
        // The first row group follows Parquet's magic bytes.
        if let Some(GetRange::Bounded(range)) = &mut request.range
            && range.start == "PAR1".len() as u64
        {
            *range = range.start + 1..range.end + 1;
        }
        Ok(())
    }
}
