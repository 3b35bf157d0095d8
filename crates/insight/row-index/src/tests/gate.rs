//! One client's access to a shared store, which a test can stop at any request.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use async_trait::async_trait;
use bbb_row_archive::Store;
use futures::{StreamExt as _, stream::BoxStream};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory,
    path::Path,
};
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(super) struct Gate {
    /// Counts all requests but listings.
    pub(super) requests: AtomicUsize,
    /// The request with this number notifies `reached` and waits for `resume`.
    pub(super) stop_at: Option<usize>,
    pub(super) reached: Notify,
    pub(super) resume: Notify,
    /// No request is ever answered.
    pub(super) hangs: bool,
    /// Writes are carried out and then reported as failed.
    pub(super) loses_answers: AtomicBool,
    /// The first row group of each file arrives damaged.
    pub(super) damages_reads: bool,
}

impl Gate {
    pub(super) fn before(self, objects: &Arc<InMemory>) -> (Arc<Self>, Store) {
        let gate = Arc::new(self);
        let gated = Gated { gate: Arc::clone(&gate), objects: Arc::clone(objects) };
        (gate, Store::new(Arc::new(gated)))
    }

    async fn pass<T>(self: Arc<Self>, request: T) -> T {
        if Some(self.requests.fetch_add(1, SeqCst)) == self.stop_at || self.hangs {
            self.reached.notify_one();
            self.resume.notified().await;
        }
        request
    }
}

#[derive(Debug)]
struct Gated {
    gate: Arc<Gate>,
    objects: Arc<InMemory>,
}

#[async_trait]
impl ObjectStore for Gated {
    async fn put_opts(
        &self,
        key: &Path,
        bytes: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let answer = self.objects.put_opts(self.gate.clone().pass(key).await, bytes, options).await;
        if self.gate.loses_answers.load(SeqCst) {
            return Err(Error::Generic { store: "gate", source: "the answer was lost".into() });
        }
        answer
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.objects.put_multipart_opts(self.gate.clone().pass(key).await, options).await
    }

    async fn get_opts(&self, key: &Path, mut options: GetOptions) -> Result<GetResult> {
        if let Some(object_store::GetRange::Bounded(range)) = &mut options.range
            && self.gate.damages_reads
            && range.start == "PAR1".len() as u64
        {
            *range = range.start + 1..range.end + 1;
        }
        self.objects.get_opts(self.gate.clone().pass(key).await, options).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let gate = Arc::clone(&self.gate);
        self.objects.delete_stream(keys.then(move |key| gate.clone().pass(key)).boxed())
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

impl fmt::Display for Gated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.objects.fmt(f)
    }
}
