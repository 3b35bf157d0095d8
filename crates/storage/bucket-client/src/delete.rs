//! Deletes many objects, as garbage collection does: in bulk where the server allows it, otherwise
//! one by one.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectStoreExt as _, path::Path};
use tokio::time;

use crate::{
    answers::ServerFault,
    retry::{ErrorClass, Failure, cause, class_of},
    stats::Request,
    store::{Backend, BucketClient, LIST_PAGE},
};

/// How many single deletes run at once.
const CONCURRENCY: usize = 32;

/// How long the server may take to delete one page of keys.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The outcome of [`BucketClient::delete_all`].
#[derive(Debug, Default)]
pub struct Deleted {
    /// How many of the objects are known to be gone.
    pub count: usize,
    /// The first failure.
    pub failure: Option<Failure>,
    /// Whether a request went unanswered, so that the server may still execute it.
    pub is_unconfirmed: bool,
}

impl BucketClient {
    /// Deletes objects without retries: a repeated delete could hit an object that was written
    /// meanwhile.
    pub async fn delete_all(&self, keys: &[Path]) -> Deleted {
        let mut deleted = Deleted::default();
        for page in keys.chunks(LIST_PAGE) {
            if time::timeout(PAGE_TIMEOUT, self.delete_page(page, &mut deleted)).await.is_err() {
                deleted.failure = Some(Failure::unknown(format!(
                    "the bucket did not answer within {PAGE_TIMEOUT:?}"
                )));
                deleted.is_unconfirmed = true;
                break;
            }
        }
        deleted
    }

    async fn delete_page(&self, keys: &[Path], deleted: &mut Deleted) {
        let bulk = self.objects.bulk.as_ref().filter(|_| !self.lacks_bulk_delete.load(Relaxed));
        let Some(bulk) = bulk else { return self.delete_each(keys, deleted).await };
        self.counters.request(Request::Delete);
        let answers = bulk.delete_stream(stream::iter(keys.to_vec()).map(Ok).boxed());
        match answers.try_collect::<Vec<_>>().await {
            Ok(gone) => deleted.count += gone.len(),
            // The server either lacks DeleteObjects or denies some keys. Single deletes show which.
            Err(error) if is_refusal(&error) => {
                self.delete_each(keys, deleted).await;
                if deleted.failure.is_none() && !self.lacks_bulk_delete.swap(true, Relaxed) {
                    let answer = cause::<ServerFault>(&error).map(ToString::to_string);
                    tracing::info!(
                        answer,
                        "Bulk delete refused; deleting objects one by one from now on"
                    );
                }
            }
            Err(error) => self.record_failure(error, deleted),
        }
    }

    async fn delete_each(&self, keys: &[Path], deleted: &mut Deleted) {
        let requests = stream::iter(keys.to_vec()).map(|key| async move {
            self.counters.request(Request::Delete);
            self.objects.store.delete(&key).await
        });
        let mut answers = requests.buffer_unordered(CONCURRENCY);
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => deleted.count += 1,
                Err(error) => self.record_failure(error, deleted),
            }
        }
    }

    fn record_failure(&self, error: object_store::Error, deleted: &mut Deleted) {
        // Only a timeout, a broken connection or a proxy's error leaves open whether a server still
        // deletes.
        deleted.is_unconfirmed |= match cause::<ServerFault>(&error) {
            Some(fault) => fault.may_still_run(),
            None if matches!(self.objects.backend, Backend::Files) => false,
            None => class_of(&error) == ErrorClass::Fault,
        };
        deleted.failure.get_or_insert_with(|| Failure::of(error));
    }
}

fn is_refusal(error: &object_store::Error) -> bool {
    matches!(class_of(error), ErrorClass::Refused | ErrorClass::Missing)
        || cause(error).is_some_and(ServerFault::is_bare_not_found)
}
