//! Multipart uploads, by which format 1 writes big blobs and rewrites them to delay their expiry.
//! The object is invisible until the upload completes, and a dropped upload is aborted.

use std::{mem, sync::Arc};

use bbb_lifecycle::TaskGroup;
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use object_store::{
    MultipartId, MultipartUpload, ObjectMeta, ObjectStoreExt as _, PutPayload,
    multipart::{MultipartStore, PartId},
    path::Path,
};
use tokio::runtime::Handle;

use super::{
    retry::{ErrorClass, Failure, class_of},
    stats::{Request, add},
    store::BucketClient,
};

/// A part in flight. It yields the part's number, from 0, and its id if the upload is
/// `UploadState::Retryable`.
pub type PartInFlight = BoxFuture<'static, Result<(usize, Option<PartId>), Failure>>;

/// A multipart upload.
pub struct Upload {
    store: Arc<BucketClient>,
    key: Path,
    group: TaskGroup,
    state: UploadState,
    /// The number of the next part.
    next_part: usize,
}

enum UploadState {
    /// Parts can be retried.
    Retryable(Arc<dyn MultipartStore>, MultipartId),
    /// Parts cannot be retried.
    NotRetryable(Box<dyn MultipartUpload>),
    /// Completed or aborted.
    Closed,
}

impl Upload {
    /// Begins an upload. `group` runs the task that aborts it on drop.
    pub async fn begin(
        store: &Arc<BucketClient>,
        key: &Path,
        group: &TaskGroup,
    ) -> Result<Self, Failure> {
        let objects = &store.objects;
        let state = match &objects.parts {
            Some(parts) => {
                let begin = || parts.create_multipart(key);
                UploadState::Retryable(
                    Arc::clone(parts),
                    store.run(Request::Multipart, /* body_bytes */ 0, begin).await?,
                )
            }
            None => {
                let begin = || objects.store.put_multipart(key);
                UploadState::NotRetryable(
                    store.run(Request::Multipart, /* body_bytes */ 0, begin).await?,
                )
            }
        };
        let store = Arc::clone(store);
        let key = key.clone();
        let group = group.clone();
        Ok(Self { store, key, group, state, next_part: 0 })
    }

    /// Sends the next part.
    pub fn send(&mut self, part: Bytes) -> PartInFlight {
        let part_number = self.next_part;
        self.next_part += 1;
        let store = Arc::clone(&self.store);
        let key = self.key.clone();
        let len = part.len() as u64;
        match &mut self.state {
            UploadState::Retryable(parts, id) => {
                let parts = Arc::clone(parts);
                let id = id.clone();
                async move {
                    let send =
                        || parts.put_part(&key, &id, part_number, PutPayload::from(part.clone()));
                    Ok((part_number, Some(store.upload(Request::Part, len, send).await?)))
                }
                .boxed()
            }
            UploadState::NotRetryable(upload) => {
                store.counters.request(Request::Part);
                add(&store.counters.bytes_out, len);
                // Outside the future, because the order of these calls numbers the parts.
                let sending = upload.put_part(PutPayload::from(part));
                async move {
                    sending.await.map_err(Failure::of)?;
                    Ok((part_number, None))
                }
                .boxed()
            }
            UploadState::Closed => async { Err(Failure::Conflict) }.boxed(),
        }
    }

    /// Assembles the parts, in order, into a durable object. If the request fails, an existing
    /// object of `object_bytes` that satisfies `is_new` counts as success.
    pub async fn complete(
        mut self,
        parts: Vec<Option<PartId>>,
        object_bytes: u64,
        is_new: impl Fn(&ObjectMeta) -> bool,
    ) -> Result<(), Failure> {
        match &mut self.state {
            UploadState::Retryable(multipart, id) => {
                let parts: Vec<PartId> = parts.into_iter().flatten().collect();
                let complete = || async {
                    match multipart.complete_multipart(&self.key, id, parts.clone()).await {
                        Ok(_) => Ok(()),
                        // The upload may have completed and only the answer was lost. A retry would
                        // not find it.
                        Err(error) => match self.store.objects.store.head(&self.key).await {
                            Ok(meta) if meta.size == object_bytes && is_new(&meta) => Ok(()),
                            // The HEAD failed transiently, so the upload may still have completed.
                            // Return its error, which is retried, and not the final one.
                            Err(unknown) if !is_retried(&error) && is_retried(&unknown) => {
                                Err(unknown)
                            }
                            _ => Err(error),
                        },
                    }
                };
                self.store.run(Request::Multipart, /* body_bytes */ 0, complete).await?;
            }
            UploadState::NotRetryable(upload) => {
                self.store.counters.request(Request::Multipart);
                upload.complete().await.map_err(Failure::of)?;
            }
            UploadState::Closed => {}
        }
        self.state = UploadState::Closed;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let state = mem::replace(&mut self.state, UploadState::Closed);
        if matches!(state, UploadState::Closed) || Handle::try_current().is_err() {
            return;
        }
        let store = Arc::clone(&self.store);
        let key = self.key.clone();
        self.group.spawn("abort upload", async move {
            let aborted = match state {
                UploadState::Retryable(parts, id) => {
                    store.run(Request::Multipart, /* body_bytes */ 0, || parts.abort_multipart(&key, &id)).await
                }
                UploadState::NotRetryable(mut upload) => upload.abort().await.map_err(Failure::of),
                UploadState::Closed => Ok(()),
            };
            if let Err(error) = aborted
                && !matches!(error, Failure::Missing)
            {
                tracing::debug!(%key, %error, "Failed to abort a multipart upload; a lifecycle rule has to remove it");
            }
        });
    }
}

fn is_retried(error: &object_store::Error) -> bool {
    matches!(class_of(error), ErrorClass::Fault | ErrorClass::Throttled)
}
