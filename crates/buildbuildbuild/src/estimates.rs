//! Starts schedulers, and carries what each has learned to the next, in one object in the bucket or in `--cache_dir`.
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
/// A scheduler that hands over writes the object while its successor starts, so that reads it again after this time.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(5);
const LAST_SAVE_WITHIN: Duration = Duration::from_secs(2);

/// Makes schedulers whose history is kept in `store`.
pub(crate) fn schedulers(limits: Limits, store: Arc<dyn ObjectStore>) -> MakeScheduler {
    Arc::new(move |tasks: &TaskGroup| {
        let scheduler = Scheduler::start(tasks, limits);
        let keeper =
            Keeper { scheduler: Arc::clone(&scheduler), store: Arc::clone(&store), saved: None };
        tasks.spawn("estimates", keeper.run(tasks.stop()));
        scheduler
    })
}

struct Keeper {
    scheduler: Arc<Scheduler>,
    store: Arc<dyn ObjectStore>,
    /// The version of the history that is stored. `None` until the object was read, which a write would otherwise replace.
    saved: Option<u64>,
}

impl Keeper {
    async fn run(mut self, stop: Stop) {
        stop.until_requested(async {
            self.load().await;
            sleep(READ_AGAIN_AFTER).await;
            self.load().await;
            loop {
                sleep(SAVE_EVERY).await;
                if self.saved.is_none() {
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
        self.saved.get_or_insert(0);
    }

    async fn save(&mut self) {
        let Some(saved) = self.saved else { return };
        let Some(history) = self.scheduler.history_after(saved).await else { return };
        let version = history.version();
        let Ok(bytes) = bbb_sync::spawn_blocking(move || history.encode()).await else { return };
        match self.store.put(&OBJECT.into(), bytes.into()).await {
            Ok(_) => self.saved = Some(version),
            Err(error) => {
                tracing::info!(%error, "Failed to store the scheduler's estimates; will retry");
            }
        }
    }
}
