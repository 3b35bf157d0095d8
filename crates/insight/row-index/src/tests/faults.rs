//! An object store for tests that wraps a shared one, and can pause, fail or damage the requests of one client.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use async_trait::async_trait;
use bbb_row_archive::RowArchive;
use futures::{StreamExt as _, stream::BoxStream};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory,
    path::Path,
};
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(super) struct Faults {
    /// Counts all requests but listings.
    pub(super) requests: AtomicUsize,
    /// The request with this number notifies `reached` and waits for `resume`.
    pub(super) stop_at: Option<usize>,
    pub(super) reached: Notify,
    pub(super) resume: Notify,
    /// No request is ever completed.
    pub(super) hangs: bool,
    /// Writes are carried out and then reported as failed.
    pub(super) loses_responses: AtomicBool,
    /// The first row group of each file arrives damaged.
    pub(super) damages_reads: bool,
}

impl Faults {
    pub(super) fn wrap(self, objects: &Arc<InMemory>) -> (Arc<Self>, RowArchive) {
        let faults = Arc::new(self);
        let faulty = FaultyStore { faults: Arc::clone(&faults), objects: Arc::clone(objects) };
        (faults, RowArchive::new(Arc::new(faulty)))
    }

    async fn intercept<T>(self: Arc<Self>, request: T) -> T {
        if Some(self.requests.fetch_add(1, SeqCst)) == self.stop_at || self.hangs {
            self.reached.notify_one();
            self.resume.notified().await;
        }
        request
    }
}

#[derive(Debug)]
struct FaultyStore {
    faults: Arc<Faults>,
    objects: Arc<InMemory>,
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(
        &self,
        key: &Path,
        bytes: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let result =
            self.objects.put_opts(self.faults.clone().intercept(key).await, bytes, options).await;
        if self.faults.loses_responses.load(SeqCst) {
            return Err(Error::Generic { store: "gate", source: "the answer was lost".into() });
        }
        result
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.objects.put_multipart_opts(self.faults.clone().intercept(key).await, options).await
    }

    async fn get_opts(&self, key: &Path, mut options: GetOptions) -> Result<GetResult> {
        if let Some(object_store::GetRange::Bounded(range)) = &mut options.range
            && self.faults.damages_reads
            // The first row group follows Parquet's magic bytes.
            && range.start == "PAR1".len() as u64
        {
            *range = range.start + 1..range.end + 1;
        }
        self.objects.get_opts(self.faults.clone().intercept(key).await, options).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let faults = Arc::clone(&self.faults);
        self.objects.delete_stream(keys.then(move |key| faults.clone().intercept(key)).boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.objects.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.objects.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.objects.copy_opts(from, to, options).await
    }
}

impl fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.objects.fmt(f)
    }
}
