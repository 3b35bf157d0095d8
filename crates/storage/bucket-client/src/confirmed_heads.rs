//! An `ObjectStore` wrapper that keeps a proxy's 404 from counting as a missing object. If a HEAD
//! gets a 404 of unknown origin, the wrapper repeats it as a GET, whose response has a body with
//! the store's error code.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use futures::stream::BoxStream;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, path::Path,
};

use crate::{answers::ServerFault, retry::cause};

/// Wraps the whole store and not its HTTP client, because the second request needs its own
/// signature.
#[derive(Debug)]
pub(crate) struct ConfirmedHeads {
    pub(crate) inner: Arc<dyn ObjectStore>,
}

#[async_trait]
impl ObjectStore for ConfirmedHeads {
    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        let as_get = options.head.then(|| GetOptions { head: false, ..options.clone() });
        match (self.inner.get_opts(key, options).await, as_get) {
            (Err(error), Some(as_get))
                if cause(&error).is_some_and(ServerFault::is_bare_not_found) =>
            {
                // If the object exists, the caller drops its body unread.
                self.inner.get_opts(key, as_get).await
            }
            (answer, _) => answer,
        }
    }

    async fn put_opts(
        &self,
        key: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.inner.put_opts(key, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(key, options).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(keys)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}

impl fmt::Display for ConfirmedHeads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}
