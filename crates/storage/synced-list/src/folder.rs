//! A thin wrapper around an `ObjectStore` for the entries of a synced list and their disk copies.
//! It gives each request a timeout and a few retries, and treats "not found" as absence.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_bucket_errors::{Poll, retried};
use bbb_sync::ReadsDiffer;
use futures::TryStreamExt as _;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt as _};
use tokio::time::{error::Elapsed, timeout};

/// The time for a request with its retries.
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
    /// An entry keeps being corrupted in transit.
    #[error(transparent)]
    Unconfirmed(#[from] ReadsDiffer),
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
        self.get_with(name, GetOptions::default()).await
    }

    /// As [`Self::get`], but the answer may be [`Poll::MAX_AGE`] old.
    pub async fn poll(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let mut options = GetOptions::default();
        options.extensions.insert(Poll);
        self.get_with(name, options).await
    }

    /// Writes an object, replacing any existing one.
    pub async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), Error> {
        let key = name.into();
        send(|| self.0.put(&key, bytes.clone().into())).await.map(drop)
    }

    /// When an object was written, by the store's clock.
    pub async fn last_modified(&self, name: &str) -> Result<SystemTime, Error> {
        let key = name.into();
        Ok(send(|| self.0.head(&key)).await?.last_modified.into())
    }

    /// The names of all objects.
    pub async fn names(&self) -> Result<BTreeSet<String>, Error> {
        let list = || self.0.list(None).map_ok(|meta| meta.location.to_string()).try_collect();
        Ok(unless_missing(send(list).await)?.unwrap_or_default())
    }

    async fn get_with(&self, name: &str, options: GetOptions) -> Result<Option<Vec<u8>>, Error> {
        let key = name.into();
        let get =
            || async { Ok(self.0.get_opts(&key, options.clone()).await?.bytes().await?.into()) };
        unless_missing(send(get).await)
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        let key = name.into();
        unless_missing(send(|| self.0.delete(&key)).await).map(drop)
    }
}

async fn send<T, F>(request: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = object_store::Result<T>>,
{
    Ok(timeout(REQUEST_TIMEOUT, retried(request)).await??)
}

fn unless_missing<T>(answer: Result<T, Error>) -> Result<Option<T>, Error> {
    match answer {
        Err(Error::Store(object_store::Error::NotFound { .. })) => Ok(None),
        answer => answer.map(Some),
    }
}
