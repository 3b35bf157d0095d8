//! A best-effort lease that lets one node at a time run the garbage collector.
//!
//! An object names the holder, and its age by the server's clock shows whether the holder is alive.
//! With conditional writes, only one node can take the lease over. Without them, a node writes,
//! waits and checks that it was the last writer. Two simultaneous holders are harmless.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{
    retry::Failure,
    store::{BucketClient, ReadRange},
};
use bbb_bucket_layout::keys::ObjectKeys;
use object_store::{PutPayload, UpdateVersion, path::Path};
use tokio::time::{self, Instant};

/// The read limit for the lease object.
const MAX_BYTES: u64 = 256;

/// How long a lease lasts without renewal.
pub(super) const LEASE_TTL: Duration = Duration::from_secs(20 * 60);

/// How often the holder renews the lease.
pub(super) const LEASE_RENEWAL_INTERVAL: Duration =
    LEASE_TTL.checked_div(4).expect("four is not zero");

/// How long to wait for others that write the lease at the same time.
const CONTENTION_WAIT: Duration = Duration::from_secs(3);

/// The lease, as one node sees it.
#[derive(Debug)]
pub(super) struct CollectorLease {
    store: Arc<BucketClient>,
    key: Path,
    /// This node's ID in the lease.
    node_id: String,
    /// Whether conditional writes work.
    has_conditional_writes: bool,
    /// When this node last wrote the lease; `None` if it does not hold it.
    held_since: Option<Instant>,
}

impl CollectorLease {
    pub(super) fn new(
        store: Arc<BucketClient>,
        keys: &ObjectKeys,
        has_conditional_writes: bool,
    ) -> Self {
        let node_id = uuid::Uuid::new_v4().simple().to_string();
        Self { store, key: keys.meta("lease"), node_id, has_conditional_writes, held_since: None }
    }

    /// Acquires or renews the lease as needed, and returns whether this node holds it. `now` is the
    /// server's time.
    ///
    /// # Errors
    /// If a bucket request fails.
    pub(super) async fn acquire_or_renew(&mut self, now: SystemTime) -> Result<bool, Failure> {
        if self.held_since.is_some_and(|since| since.elapsed() < LEASE_RENEWAL_INTERVAL) {
            return Ok(true);
        }
        self.held_since = None;
        let (version, is_ours) =
            match self.store.get(&self.key, ReadRange::All, MAX_BYTES, None).await {
                Err(Failure::Missing) => (None, false),
                Err(failure) => return Err(failure),
                Ok(found) => {
                    let is_ours = found.bytes == self.node_id.as_bytes();
                    let silent = now.duration_since(found.meta.last_modified.into());
                    if !is_ours && silent.unwrap_or_default() < LEASE_TTL {
                        return Ok(false);
                    }
                    let version =
                        UpdateVersion { e_tag: found.meta.e_tag, version: found.meta.version };
                    (Some(version), is_ours)
                }
            };
        if self.write(version, is_ours).await? {
            self.held_since = Some(Instant::now());
        }
        Ok(self.held_since.is_some())
    }

    /// This node's ID in the lease.
    pub(super) fn node_id(&self) -> &str {
        &self.node_id
    }

    /// Lets another node take over at once.
    pub(super) async fn release(&mut self) {
        if self.held_since.take().is_some()
            && let Err(error) = self.store.delete(&self.key).await
        {
            tracing::debug!(%error, "Failed to release the collector lease");
        }
    }

    /// Writes this node as the holder, and returns whether it holds the lease then. `version` is
    /// that of the object that was read, if there was one, and `is_ours` whether it named this
    /// node.
    async fn write(
        &mut self,
        version: Option<UpdateVersion>,
        is_ours: bool,
    ) -> Result<bool, Failure> {
        if self.has_conditional_writes {
            let written = match version {
                None => self.store.create(&self.key, self.payload()).await,
                Some(version) => self.store.replace(&self.key, self.payload(), version).await,
            };
            match written {
                Ok(()) => return Ok(true),
                Err(Failure::Conflict | Failure::Missing) => return Ok(false),
                // Folders support create-if-absent but not conditional replacement.
                Err(Failure::Refused(_)) => self.has_conditional_writes = false,
                Err(failure) => return Err(failure),
            }
        }
        self.store.put(&self.key, self.payload()).await?;
        if is_ours {
            return Ok(true);
        }
        time::sleep(CONTENTION_WAIT).await;
        let found = self.store.get(&self.key, ReadRange::All, MAX_BYTES, None).await?;
        Ok(found.bytes == self.node_id.as_bytes())
    }

    fn payload(&self) -> PutPayload {
        self.node_id.clone().into()
    }
}
