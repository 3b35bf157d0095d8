//! An object store in memory whose `Last-Modified` follows the runtime's clock, for tests in simulated time.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use bbb_sync::lock;
use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory,
    path::Path,
};
use tokio::time::Instant;

type Times = Mutex<HashMap<Path, SystemTime>>;

/// Objects in memory. It has only the requests that format 2 needs.
#[derive(Debug)]
pub struct Clocked {
    objects: InMemory,
    /// The server's time and the runtime's at creation.
    epoch: (SystemTime, Instant),
    times: Arc<Times>,
}

impl Clocked {
    /// An empty store whose clock shows `now`.
    pub fn new(now: SystemTime) -> Self {
        Self { objects: InMemory::new(), epoch: (now, Instant::now()), times: Arc::default() }
    }

    /// The server's time.
    pub fn now(&self) -> SystemTime {
        self.epoch.0 + self.epoch.1.elapsed()
    }
}

fn dated(times: &Times, meta: ObjectMeta) -> ObjectMeta {
    let written = lock(times).get(&meta.location).copied().unwrap_or(SystemTime::UNIX_EPOCH);
    // Servers have whole seconds.
    let seconds = written.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    ObjectMeta {
        last_modified: (SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).into(),
        ..meta
    }
}

fn unsupported() -> Error {
    Error::NotSupported { source: "format 2 does not need this request".into() }
}

#[async_trait]
impl ObjectStore for Clocked {
    async fn put_opts(
        &self,
        key: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let written = self.objects.put_opts(key, payload, options).await?;
        lock(&self.times).insert(key.clone(), self.now());
        Ok(written)
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        Err(unsupported())
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        let found = self.objects.get_opts(key, options).await?;
        Ok(GetResult { meta: dated(&self.times, found.meta), ..found })
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.objects.delete_stream(keys)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let times = Arc::clone(&self.times);
        self.objects.list(prefix).map_ok(move |meta| dated(&times, meta)).boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        Err(unsupported())
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(unsupported())
    }
}

impl fmt::Display for Clocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("clocked store")
    }
}
