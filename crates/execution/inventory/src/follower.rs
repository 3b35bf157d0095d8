//! Each node's copy of the inventory. It is read again only when the leader has stored a new one,
//! so neither a cache hit nor an idle node makes a request to the bucket.

use std::{
    io,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use bbb_lifecycle::TaskGroup;
use object_store::ObjectStore;
use tokio::time::sleep;

use crate::{
    messages::{Leader, Report},
    stored::Saved,
    verdicts::Verdicts,
};

/// How often the leader is asked for its revision.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// Has the verdicts of the latest inventory that this node has read.
#[derive(Debug)]
pub struct Follower {
    store: Arc<dyn ObjectStore>,
    verdicts: RwLock<Arc<Verdicts>>,
}

impl Follower {
    /// Reads the inventory in `store`.
    ///
    /// # Errors
    /// If it cannot be read. A node that started anyway would serve outdated results.
    pub async fn open(store: Arc<dyn ObjectStore>) -> io::Result<Arc<Self>> {
        let verdicts = RwLock::new(read(&*store).await?);
        Ok(Arc::new(Self { store, verdicts }))
    }

    /// Follows the revisions of `leader` until `tasks` stops.
    pub fn follow(self: &Arc<Self>, leader: Arc<dyn Leader>, tasks: &TaskGroup) {
        let this = Arc::clone(self);
        tasks.spawn_until_stop("inventory follower", async move { this.run(&*leader).await });
    }

    /// The latest verdicts.
    pub fn verdicts(&self) -> Arc<Verdicts> {
        Arc::clone(&self.verdicts.read().unwrap_or_else(PoisonError::into_inner))
    }

    async fn run(&self, leader: &dyn Leader) {
        // What the leader said at the last read. The object may have had another revision, if an
        // earlier leader has written it late.
        let mut followed = self.verdicts().saved.revision;
        loop {
            sleep(ASK_EVERY).await;
            let Some(answer) = leader.exchange(Report::default()).await else { continue };
            if answer.revision == followed {
                continue;
            }
            match read(&*self.store).await {
                Ok(verdicts) => {
                    *self.verdicts.write().unwrap_or_else(PoisonError::into_inner) = verdicts;
                    followed = answer.revision;
                }
                Err(error) => {
                    tracing::debug!(%error, "Failed to read the inventory of the workers' tools");
                }
            }
        }
    }
}

async fn read(store: &dyn ObjectStore) -> io::Result<Arc<Verdicts>> {
    let saved = Saved::read(store).await?;
    Ok(bbb_sync::spawn_blocking(move || Arc::new(Verdicts::of(saved))).await?)
}
