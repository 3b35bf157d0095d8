//! [`RowArchive`], the folder of the object store that holds the rows. All requests of this crate
//! go through it, and get timeouts and retries here.

use std::{ops::Range, sync::Arc, time::Duration};

use bbb_bucket_errors::retried;
use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::{
    GetOptions, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt as _, path::Path,
};
use tokio::time::timeout;

use crate::error::{Error, Result};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The size of each part of a large upload. Some servers require equal parts.
const PART_BYTES: usize = 8 << 20;

/// The objects below `insight/v1` in the bucket, or in a local folder without one. Clones share one
/// client.
#[derive(Clone, Debug)]
pub struct RowArchive(Arc<dyn ObjectStore>);

impl RowArchive {
    /// Wraps a client that is rooted at `insight/v1`.
    pub fn new(objects: Arc<dyn ObjectStore>) -> Self {
        Self(objects)
    }

    /// Lists the objects of a folder that `parse` accepts, in no particular order.
    pub(crate) async fn list<T>(
        &self,
        folder: &str,
        after: Option<&Path>,
        parse: fn(&ObjectMeta) -> Option<T>,
    ) -> Result<Vec<T>> {
        let folder = Path::from(folder);
        let list = || async {
            let mut listing = match after {
                Some(after) => self.0.list_with_offset(Some(&folder), after),
                None => self.0.list(Some(&folder)),
            };
            let mut found = Vec::new();
            while let Some(meta) = with_timeout(listing.try_next()).await? {
                found.extend(parse(&meta));
            }
            Ok(found)
        };
        Ok(retried(list).await?)
    }

    pub(crate) async fn head(&self, key: &Path) -> Result<Option<ObjectMeta>> {
        if_present(retried(|| with_timeout(self.0.head(key))).await)
    }

    pub(crate) async fn get(&self, key: &Path) -> Result<Bytes> {
        Ok(retried(|| with_timeout(async { self.0.get(key).await?.bytes().await })).await?)
    }

    /// Reads a part of one version of an object.
    pub(crate) async fn get_range(
        &self,
        key: &Path,
        version: &str,
        range: Range<u64>,
    ) -> Result<Bytes> {
        let get = || async {
            let options = GetOptions { range: Some(range.clone().into()), ..GetOptions::default() };
            let response = with_timeout(self.0.get_opts(key, options)).await?;
            if version_of(&response.meta) != version {
                return Ok(None);
            }
            let bytes = with_timeout(response.bytes()).await?;
            if bytes.len() as u64 != range.end - range.start {
                return Err(fault(format!("{key} arrived truncated")));
            }
            Ok(Some(bytes))
        };
        retried(get).await?.ok_or_else(|| Error::Changed(key.to_string()))
    }

    pub(crate) async fn put(&self, key: &Path, bytes: Bytes) -> Result<()> {
        retried(|| with_timeout(self.0.put(key, bytes.clone().into()))).await?;
        Ok(())
    }

    pub(crate) async fn delete(&self, key: &Path) -> Result<()> {
        if_present(retried(|| with_timeout(self.0.delete(key))).await).map(drop)
    }

    /// Starts to write the successor of the version `old`, or a new object.
    pub(crate) fn replace(&self, key: Path, old: Option<String>) -> Replacement {
        Replacement { archive: self.clone(), key, old, buffer: Vec::new(), parts: None }
    }

    async fn expect_version(&self, key: &Path, version: Option<&str>) -> Result<()> {
        if self.head(key).await?.as_ref().map(version_of).as_deref() == version {
            Ok(())
        } else {
            Err(Error::Changed(key.to_string()))
        }
    }
}

/// An object that is being written. Readers see the old version until the commit.
pub(crate) struct Replacement {
    archive: RowArchive,
    key: Path,
    /// The version to replace; `None` if the object must not exist yet.
    old: Option<String>,
    buffer: Vec<u8>,
    /// `None` while the content fits into one part, which a single `put` writes.
    parts: Option<Box<dyn MultipartUpload>>,
}

impl Replacement {
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let Self { archive, key, buffer, parts, .. } = self;
        buffer.extend_from_slice(bytes);
        while buffer.len() > PART_BYTES {
            let upload = match parts {
                Some(upload) => upload,
                None => parts.insert(retried(|| with_timeout(archive.0.put_multipart(key))).await?),
            };
            let rest = buffer.split_off(PART_BYTES);
            with_timeout(upload.put_part(std::mem::replace(buffer, rest).into())).await?;
        }
        Ok(())
    }

    /// Publishes the object unless another writer has replaced the old version. The check and the
    /// write are two requests, so of two writers that commit at the same moment either may win.
    pub(crate) async fn commit(&mut self) -> Result<()> {
        let Self { archive, key, old, buffer, parts } = self;
        let rest = Bytes::from(std::mem::take(buffer));
        if let Some(upload) = parts {
            with_timeout(upload.put_part(rest.into())).await?;
            archive.expect_version(key, old.as_deref()).await?;
            with_timeout(upload.complete()).await?;
            return Ok(());
        }
        // A retry checks again, because the failed attempt may have taken long.
        let put = || async {
            match archive.expect_version(key, old.as_deref()).await {
                Ok(()) => {
                    with_timeout(archive.0.put(key, rest.clone().into())).await.map(|_| Ok(()))
                }
                failed => Ok(failed),
            }
        };
        retried(put).await?
    }

    pub(crate) async fn abort(&mut self) {
        if let Some(mut upload) = self.parts.take()
            && let Err(error) = with_timeout(upload.abort()).await
        {
            tracing::debug!(key = %self.key, %error, "Failed to abort an upload");
        }
    }
}

/// Identifies the content of an object. Servers differ in whether listings quote the ETag.
pub(crate) fn version_of(meta: &ObjectMeta) -> String {
    format!("{}/{}", meta.e_tag.as_deref().unwrap_or_default().trim_matches('"'), meta.size)
}

fn if_present<T>(response: object_store::Result<T>) -> Result<Option<T>> {
    match response {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        other => Ok(Some(other?)),
    }
}

async fn with_timeout<T>(
    request: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<T> {
    let response = timeout(REQUEST_TIMEOUT, request).await;
    response.map_err(|_| fault(format!("no answer in {REQUEST_TIMEOUT:?}")))?
}

fn fault(what: String) -> object_store::Error {
    object_store::Error::Generic { store: "row archive", source: what.into() }
}
