//! An `ObjectStore` on a folder (`--bucket=file://`), usually on a network share.
//!
//! An unmounted share looks like an empty folder, and a write would recreate the bucket on the disk
//! below the mount point. So every operation checks the bucket's [`FolderIdentity`], a marker file;
//! writes check it before and after.

mod identity;
mod leftovers;
pub(crate) mod mount;

use std::{fmt, io, sync::Arc};

use async_trait::async_trait;
use bbb_lifecycle::TaskGroup;
use futures::{
    StreamExt as _, TryFutureExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
    UploadPart, local::LocalFileSystem, path::Path,
};

pub(crate) use self::identity::FolderGone;
use self::identity::FolderIdentity;

/// The names that tell the bucket in `root` from another at that path. Empty unless a node has
/// started a bucket there; [`Folder::open`] makes a name for `doctor` too. Blocks.
pub fn bucket_names(root: &std::path::Path) -> io::Result<Vec<std::ffi::OsString>> {
    let names = root.join(identity::FOLDER);
    let has_bucket = root.join("v1/meta/version").try_exists()? || root.join("v2").try_exists()?;
    if !(has_bucket && names.try_exists()?) {
        return Ok(Vec::new());
    }
    names.read_dir()?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Warns about unsafe mount options and calls [`remove_leftovers`].
pub fn maintain(root: &std::path::Path, folders: &[&str], group: &TaskGroup) {
    mount::warn_about_options(root);
    remove_leftovers(root, folders, group);
}

/// Starts to remove partial uploads and empty folders below `folders` in the background.
pub fn remove_leftovers(root: &std::path::Path, folders: &[&str], group: &TaskGroup) {
    let folders = folders.iter().map(|folder| root.join(folder)).collect();
    group.spawn("folder leftovers", leftovers::run(folders, group.stop()));
}

/// The objects in a folder, for as long as the folder is the one that was opened.
#[derive(Clone, Debug)]
pub struct Folder {
    files: LocalFileSystem,
    identity: Arc<FolderIdentity>,
}

impl Folder {
    /// Opens or creates the bucket in `root`. Blocks.
    pub fn open(root: &std::path::Path) -> io::Result<Self> {
        let identity = Arc::new(FolderIdentity::open(root)?);
        let files = LocalFileSystem::new_with_prefix(root).map_err(io::Error::other)?;
        Ok(Self { files: files.with_fsync(true), identity })
    }
}

#[async_trait]
impl ObjectStore for Folder {
    async fn put_opts(
        &self,
        key: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.identity.check_around(self.files.put_opts(key, payload, options)).await
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let upload =
            self.identity.check_around(self.files.put_multipart_opts(key, options)).await?;
        Ok(Box::new(CheckedUpload { upload, identity: Arc::clone(&self.identity) }))
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        self.identity.check_after(self.files.get_opts(key, options)).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let folder = self.clone();
        let delete = move |key: Path| {
            let Self { files, identity } = folder.clone();
            async move {
                identity.check_around(files.delete(&key)).await?;
                Ok(key)
            }
        };
        keys.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let Self { files, identity } = self.clone();
        let prefix = prefix.cloned();
        let listing = async move {
            identity.check().await?;
            // A listing that an unmount has cut short must not pass for a whole one.
            let end = stream::once(async move { identity.check().await.err().map(Err) });
            Ok(files.list(prefix.as_ref()).chain(end.filter_map(std::future::ready)))
        };
        listing.try_flatten_stream().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.identity.check_after(self.files.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.identity.check_around(self.files.copy_opts(from, to, options)).await
    }
}

impl fmt::Display for Folder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}

#[derive(Debug)]
struct CheckedUpload {
    upload: Box<dyn MultipartUpload>,
    identity: Arc<FolderIdentity>,
}

#[async_trait]
impl MultipartUpload for CheckedUpload {
    fn put_part(&mut self, part: PutPayload) -> UploadPart {
        self.upload.put_part(part)
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.identity.check_around(self.upload.complete()).await
    }

    async fn abort(&mut self) -> Result<()> {
        self.upload.abort().await
    }
}
