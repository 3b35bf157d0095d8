//! Wraps the Azure client of `object_store` to work around two problems, with deletes and with
//! listings from an offset.
//!
//! The library sends every delete as a batch, and reports the failure of its entries only as text,
//! so this wrapper sends single deletes. Its listings rely on the parameter `startFrom`, which
//! emulators may ignore, so this wrapper also filters them.

use std::{fmt, future::ready, ops::Range};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use http::{Method, StatusCode};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result,
    azure::{AzureAuthorizer, MicrosoftAzure},
    client::{HttpClient, HttpRequest, HttpRequestBody},
    path::Path,
};
use reqwest::Url;

/// How many deletes of one stream run at once.
const CONCURRENT_DELETES: usize = 10;

/// A container of blobs.
#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) store: MicrosoftAzure,
    pub(super) http: HttpClient,
    pub(super) account: String,
    pub(super) url: Url,
}

impl Container {
    /// Sends Delete Blob.
    async fn delete_blob(self, key: Path) -> Result<Path> {
        let mut url = self.url;
        url.path_segments_mut()
            .map_err(|()| failed("the endpoint has no path"))?
            .extend(key.parts());
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = Method::DELETE;
        *request.uri_mut() = url.as_str().parse().map_err(failed)?;
        let credential = self.store.credentials().get_credential().await?;
        AzureAuthorizer::new(&credential, &self.account).try_authorize(&mut request)?;
        match self.http.execute(request).await.map_err(failed)?.status() {
            status if status.is_success() => Ok(key),
            StatusCode::NOT_FOUND => {
                Err(Error::NotFound { path: key.to_string(), source: "no such blob".into() })
            }
            status => Err(failed(format!("the server answers {status}"))),
        }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl ObjectStore for Container {
    async fn put_opts(
        &self,
        key: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.store.put_opts(key, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.store.put_multipart_opts(key, options).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        self.store.get_opts(key, options).await
    }

    async fn get_ranges(&self, key: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.store.get_ranges(key, ranges).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let container = self.clone();
        let deletes = keys.map_ok(move |key| container.clone().delete_blob(key));
        deletes.try_buffered(CONCURRENT_DELETES).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.store.list(prefix)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let listing = self.store.list_with_offset(prefix, offset);
        let offset = offset.clone();
        listing.try_filter(move |meta| ready(meta.location > offset)).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.store.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.store.copy_opts(from, to, options).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.store.rename_opts(from, to, options).await
    }
}

impl fmt::Display for Container {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

fn failed(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic { store: "MicrosoftAzure", source: source.into() }
}
