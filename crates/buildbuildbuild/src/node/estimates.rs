//! Saves the scheduler's estimates of what each action takes, so that they survive a restart or a
//! leader failover. They are one object in the bucket or in `--cache_dir`, which each new scheduler
//! loads.
//!
//! The object is a cache. Without it, the first builds run in the order of their submission.

use std::{sync::Arc, time::Duration};

use bbb_lifecycle::{Stop, TaskGroup};
use bbb_node_rpc::work::MakeScheduler;
use bbb_scheduler::{History, Scheduler, core::Limits};
use object_store::{ObjectStore, ObjectStoreExt as _};
use tokio::time::{sleep, timeout};

/// The folder of the object.
pub(crate) const FOLDER: &str = "scheduler/v1";
const OBJECT: &str = "estimates.pb";
/// A crash loses what was learned in this time.
const SAVE_EVERY: Duration = Duration::from_mins(1);
/// During a failover the old leader writes the object while the new one starts, so the new leader
/// reads it again after this time.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(5);
const LAST_SAVE_WITHIN: Duration = Duration::from_secs(2);

/// Returns a function that starts a scheduler, and a task that loads and saves its estimates in
/// `store`.
pub(crate) fn scheduler_factory(limits: Limits, store: Arc<dyn ObjectStore>) -> MakeScheduler {
    Arc::new(move |tasks: &TaskGroup| {
        let scheduler = Scheduler::start(tasks, limits);
        let saver = EstimatesSaver {
            scheduler: Arc::clone(&scheduler),
            store: Arc::clone(&store),
            saved_version: None,
        };
        tasks.spawn("estimates", saver.run(tasks.stop()));
        scheduler
    })
}

struct EstimatesSaver {
    scheduler: Arc<Scheduler>,
    store: Arc<dyn ObjectStore>,
    /// The version of the estimates (`History`) that was saved last; 0 before the first save.
    /// `None` until the object has been read. Nothing is saved until then, because that would
    /// overwrite unread estimates.
    saved_version: Option<u64>,
}

impl EstimatesSaver {
    async fn run(mut self, stop: Stop) {
        stop.until_requested(async {
            self.load().await;
            sleep(READ_AGAIN_AFTER).await;
            self.load().await;
            loop {
                sleep(SAVE_EVERY).await;
                if self.saved_version.is_none() {
                    self.load().await;
                }
                self.save().await;
            }
        })
        .await;
        if timeout(LAST_SAVE_WITHIN, self.save()).await.is_err() {
            tracing::info!("Storing the scheduler's latest estimates took too long");
        }
    }

    async fn load(&mut self) {
        match async { self.store.get(&OBJECT.into()).await?.bytes().await }.await {
            Ok(bytes) => match bbb_sync::spawn_blocking(move || History::decode(&bytes)).await {
                Ok(Some(history)) => _ = self.scheduler.restore(history).await,
                Ok(None) | Err(_) => {
                    tracing::info!("The stored estimates are damaged; learning them anew");
                }
            },
            Err(object_store::Error::NotFound { .. }) => {}
            Err(error) => {
                return tracing::info!(%error, "Failed to read the scheduler's estimates; will retry");
            }
        }
        self.saved_version.get_or_insert(0);
    }

    async fn save(&mut self) {
        let Some(saved_version) = self.saved_version else { return };
        let Some(history) = self.scheduler.history_after(saved_version).await else { return };
        let version = history.version();
        let Ok(bytes) = bbb_sync::spawn_blocking(move || history.encode()).await else { return };
        match self.store.put(&OBJECT.into(), bytes.into()).await {
            Ok(_) => self.saved_version = Some(version),
            Err(error) => {
                tracing::info!(%error, "Failed to store the scheduler's estimates; will retry");
            }
        }
    }
}
