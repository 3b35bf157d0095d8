//! [`DistrustedWriters`]: the identities, scopes and nodes whose earlier results and assets are
//! cache misses.
//!
//! Every node of a bucket obeys them, also one without a policy file.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_store::Provenance;
use bbb_sync::Backoff;
use object_store::ObjectStore;
use tokio::time::sleep;

use crate::{Error, access_store::AccessStore, entries::DistrustedWriter, sign_outs::SignOuts};

/// How often the first read is retried. The store itself does not retry, and a single fault must
/// not keep a node from starting.
const START_RETRIES: u32 = 8;
const START_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(4));

/// This node's copy of the list.
pub struct DistrustedWriters {
    access_store: Arc<AccessStore>,
    /// Whether [`Identities`](crate::Identities) keeps the copy current.
    is_refreshed_in_background: bool,
}

impl DistrustedWriters {
    /// Reads the list in `store`, for a node without a policy file. [`Self::refresh`] keeps it
    /// current. If `store` is a bucket, `disk` keeps a copy.
    ///
    /// # Errors
    /// If the store keeps failing.
    pub async fn open(
        store: Arc<dyn ObjectStore>,
        disk: Option<Arc<dyn ObjectStore>>,
    ) -> Result<Self, Error> {
        let access_store = Arc::new(AccessStore::new(store, disk, /* has_tokens */ false));
        let mut retries = 0;
        while let Err(error) = access_store.list_if_changed().await {
            if retries == START_RETRIES {
                return Err(error);
            }
            sleep(START_BACKOFF.jittered(retries)).await;
            retries += 1;
        }
        Ok(Self { access_store, is_refreshed_in_background: false })
    }

    pub(crate) const fn refreshed_in_background(access_store: Arc<AccessStore>) -> Self {
        Self { access_store, is_refreshed_in_background: true }
    }

    /// Catches up with the other nodes, unless that happens in the background.
    ///
    /// # Errors
    /// If the store fails. The known list stays in force.
    pub async fn refresh(&self) -> Result<(), Error> {
        if self.is_refreshed_in_background { Ok(()) } else { self.catch_up().await }
    }

    /// Reads the changes of other nodes now. On a node with a policy file, they include tokens.
    ///
    /// # Errors
    /// As [`Self::refresh`].
    pub async fn catch_up(&self) -> Result<(), Error> {
        self.access_store.list_if_changed().await
    }

    /// The time before which the results and assets of `writer` are not trusted; the Unix epoch if
    /// all are trusted.
    pub fn cutoff_for(&self, writer: &Provenance) -> SystemTime {
        let snapshot = self.access_store.snapshot();
        let cutoffs = snapshot.distrusted.iter().filter(|it| it.matches(writer));
        UNIX_EPOCH + Duration::from_nanos(cutoffs.map(|it| it.before_ns).max().unwrap_or(0))
    }

    /// The sessions that have ended, which are in the same store.
    pub fn sign_outs(&self) -> SignOuts {
        SignOuts(Arc::clone(&self.access_store))
    }

    /// All distrusted writers.
    pub fn all(&self) -> Vec<DistrustedWriter> {
        self.access_store.snapshot().distrusted.clone()
    }

    /// A lowercase message for each stored entry, including tokens, that was found deleted since
    /// the last call.
    pub fn take_losses(&self) -> Vec<String> {
        self.access_store.take_losses()
    }
}

impl fmt::Debug for DistrustedWriters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DistrustedWriters").finish_non_exhaustive()
    }
}
