//! Estimates the object store's clock, by which all object ages are measured.
//!
//! That clock sets `Last-Modified` and is the only one that all nodes share. `object_store` does
//! not expose it, so the node periodically writes a small object and reads its timestamp.

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{
    answers::ServerFault,
    retry::{ErrorClass, Failure, cause, class_of, unless_full},
    stats::Request,
    store::BucketClient,
};
use bbb_lifecycle::Stop;
use bbb_sync::lock;
use object_store::{ObjectStoreExt as _, path::Path};
use tokio::{
    sync::Semaphore,
    time::{self, Instant},
};

use crate::{clock_jump::ClockPair, keys::ObjectKeys};

/// The content of the object that is written to get a timestamp.
const TIMESTAMP_OBJECT_CONTENT: &str = "what time is it?";

/// How long a reading is used.
const READING_TTL: Duration = Duration::from_secs(10 * 60);

/// A reading that took longer is too vague to be used.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(2);

/// How many slow readings in a row make a measurement fail.
const MAX_READINGS: usize = 3;

/// The server's clock.
#[derive(Debug)]
pub struct ServerClock {
    store: Arc<BucketClient>,
    keys: ObjectKeys,
    reading: Mutex<Option<Reading>>,
    /// Lets concurrent calls of [`Self::check`] share one measurement.
    measuring: Semaphore,
}

/// The server's time, and the local clocks at the same moment.
#[derive(Clone, Copy, Debug)]
struct Reading {
    server: SystemTime,
    taken: Instant,
    local: ClockPair,
}

impl ServerClock {
    /// A clock that shows the machine's own time until it is first measured.
    pub fn new(store: Arc<BucketClient>, keys: &ObjectKeys) -> Self {
        Self { store, keys: keys.clone(), reading: Mutex::default(), measuring: Semaphore::new(1) }
    }

    /// The server's time: within [`CLOCK_ERROR`](crate::policy::CLOCK_ERROR) after [`Self::check`],
    /// otherwise behind by the duration of any suspend.
    pub fn now(&self) -> SystemTime {
        self.reading()
            .map_or_else(bbb_sync::wall_clock, |reading| reading.server + reading.taken.elapsed())
    }

    /// The time since `last_modified`, by the server's clock.
    pub fn age(&self, last_modified: SystemTime) -> Duration {
        self.now().duration_since(last_modified).unwrap_or_default()
    }

    /// Sleeps until the server's clock shows `then`.
    pub async fn sleep_until(&self, then: SystemTime) {
        while let Ok(wait) = then.duration_since(self.now())
            && !wait.is_zero()
        {
            time::sleep(wait).await;
        }
    }

    /// Measures if there is no reading yet, or if a local clock has jumped since the last one.
    pub async fn check(&self) -> Result<(), Failure> {
        let is_valid = || self.reading().is_some_and(|reading| !reading.local.has_jumped());
        if is_valid() {
            return Ok(());
        }
        let _permit = self.measuring.acquire().await;
        if is_valid() { Ok(()) } else { self.measure().await }
    }

    /// Reads the server's clock. Fails if the bucket fails, or is too slow for a precise reading.
    pub async fn measure(&self) -> Result<(), Failure> {
        // All nodes write `meta/clock`, and some servers take one write a second to a key. So a
        // slow reading is repeated with random keys.
        if let Ok(is_precise) =
            time::timeout(MAX_ROUND_TRIP, self.read(&self.keys.meta("clock"))).await
            && is_precise?
        {
            return Ok(());
        }
        for _ in 1..MAX_READINGS {
            let key = self.keys.meta(&format!("probe/{:032x}", rand::random::<u128>()));
            let is_precise = self.read(&key).await?;
            // The collector removes the object if this fails.
            let _ = time::timeout(MAX_ROUND_TRIP, self.store.delete(&key)).await;
            if is_precise {
                return Ok(());
            }
        }
        let why =
            format!("the bucket is too slow: two small requests take over {MAX_ROUND_TRIP:?}");
        Err(Failure::unknown(why))
    }

    /// Writes `key` and reads its time. Returns `false` if that took too long to be of use.
    async fn read(&self, key: &Path) -> Result<bool, Failure> {
        let begun = Instant::now();
        let local = ClockPair::now();
        let server = self.server_time(key).await?;
        let is_precise = begun.elapsed() <= MAX_ROUND_TRIP;
        if is_precise {
            let reading = Reading { server, taken: Instant::now(), local };
            *lock(&self.reading) = Some(reading);
        }
        Ok(is_precise)
    }

    /// Writes `key` and returns its timestamp. If the bucket is full, uses the `Date` header of the
    /// refusal. A `file://` bucket has no such header, so the current estimate is kept.
    async fn server_time(&self, key: &Path) -> Result<SystemTime, Failure> {
        let refused_at = OnceLock::new();
        let put = || async {
            self.store.objects.store.put(key, TIMESTAMP_OBJECT_CONTENT.into()).await.inspect_err(
                |error| {
                    if class_of(error) == ErrorClass::Full {
                        refused_at
                            .get_or_init(|| cause::<ServerFault>(error).and_then(|it| it.date));
                    }
                },
            )
        };
        match unless_full(
            self.store.upload(Request::Put, TIMESTAMP_OBJECT_CONTENT.len() as u64, put).await,
        )? {
            Some(_) => Ok(self.store.head(key).await?.last_modified.into()),
            None => Ok(refused_at.into_inner().flatten().unwrap_or_else(|| self.now())),
        }
    }

    /// Measures regularly, to bound the drift.
    pub async fn run(&self, stop: &Stop) {
        let follow = async {
            loop {
                time::sleep(READING_TTL).await;
                if let Err(error) = self.measure().await {
                    tracing::debug!(%error, "Failed to read the bucket's clock");
                }
            }
        };
        stop.until_requested(follow).await;
    }

    fn reading(&self) -> Option<Reading> {
        *lock(&self.reading)
    }
}
