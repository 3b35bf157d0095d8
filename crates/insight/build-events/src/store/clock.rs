//! Measures the clock skew between this node and the bucket, by writing an object and reading its
//! modification time. Builds are abandoned and expired by the age of their objects, which a skewed
//! clock would falsify.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::atomic::{AtomicI64, Ordering::Relaxed},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_sync::unix_ms;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload, path::Path};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use crate::keys::CLOCK_SKEW_OBJECTS;

/// How long a measurement is used.
const VALID_FOR: Duration = Duration::from_secs(3600);
/// How soon a failed one is repeated.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// How long a page waits for one.
const MEASURE_WITHIN: Duration = Duration::from_secs(3);

/// An estimate of the bucket's clock. It equals the node's clock until the skew is first measured.
#[derive(Default)]
pub(super) struct StoreClock {
    /// How far the store's clock is ahead of the node's.
    ahead_ms: AtomicI64,
    /// When to measure again; `None` before the first attempt.
    due: Mutex<Option<Instant>>,
}

impl StoreClock {
    /// Measures the clock, unless that was done recently.
    pub(super) async fn check(&self, store: &dyn ObjectStore) {
        let mut due = self.due.lock().await;
        if due.is_some_and(|due| Instant::now() < due) {
            return;
        }
        let pause = match timeout(MEASURE_WITHIN, measure_ahead_ms(store)).await {
            Ok(Ok(ahead_ms)) => {
                self.ahead_ms.store(ahead_ms, Relaxed);
                VALID_FOR
            }
            _ => RETRY_AFTER,
        };
        *due = Some(Instant::now() + pause);
    }

    /// What the store's clock showed when the node's showed `local`.
    pub(super) fn at(&self, local: SystemTime) -> SystemTime {
        let millis = unix_ms(local).cast_signed().saturating_add(self.ahead_ms.load(Relaxed));
        UNIX_EPOCH + Duration::from_millis(millis.try_into().unwrap_or(0))
    }
}

async fn measure_ahead_ms(store: &dyn ObjectStore) -> object_store::Result<i64> {
    // A new name each time, because some stores take one write a second to a key.
    let path = Path::from(format!("{CLOCK_SKEW_OBJECTS}/{:016x}", RandomState::new().hash_one(())));
    store.put(&path, PutPayload::new()).await?;
    let written = SystemTime::now();
    let stamped = store.head(&path).await;
    // A sweep deletes an object that stays behind.
    let _ = store.delete(&path).await;
    Ok(stamped?.last_modified.timestamp_millis() - unix_ms(written).cast_signed())
}
