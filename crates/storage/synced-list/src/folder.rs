//! A thin wrapper around an `ObjectStore` for the entries of a synced list and their disk copies.
//! It gives each request a timeout, treats "not found" as absence, and does not retry.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::TryStreamExt as _;
use object_store::{ObjectStore, ObjectStoreExt as _};
use tokio::time::{error::Elapsed, timeout};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a request failed. A write or delete may have happened all the same.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store did not answer in time.
    #[error("the store did not answer in time")]
    Timeout(#[from] Elapsed),
    /// The store's error, which can name the bucket.
    #[error(transparent)]
    Store(#[from] object_store::Error),
    /// An entry has no JSON form.
    #[error("cannot encode an entry")]
    Encoding(#[from] serde_json::Error),
}

/// A folder of small objects, in a bucket or on a disk.
#[derive(Clone, Debug)]
pub struct ObjectFolder(pub Arc<dyn ObjectStore>);

impl ObjectFolder {
    /// Returns `None` if the object does not exist.
    pub async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        unless_missing(async { Ok(self.0.get(&name.into()).await?.bytes().await?.into()) }).await
    }

    /// Writes an object, replacing any existing one.
    pub async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), Error> {
        timeout(REQUEST_TIMEOUT, self.0.put(&name.into(), bytes.into())).await??;
        Ok(())
    }

    /// When an object was written, by the store's clock.
    pub async fn last_modified(&self, name: &str) -> Result<SystemTime, Error> {
        Ok(timeout(REQUEST_TIMEOUT, self.0.head(&name.into())).await??.last_modified.into())
    }

    /// The names of all objects.
    pub async fn names(&self) -> Result<BTreeSet<String>, Error> {
        let listing = self.0.list(None).map_ok(|meta| meta.location.to_string());
        Ok(unless_missing(listing.try_collect()).await?.unwrap_or_default())
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        unless_missing(self.0.delete(&name.into())).await.map(drop)
    }
}

async fn unless_missing<T>(
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<Option<T>, Error> {
    match timeout(REQUEST_TIMEOUT, request).await? {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        answer => Ok(Some(answer?)),
    }
}
