//! Tests that the ages of builds are right on an object store whose clock is wrong.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, local::LocalFileSystem,
    path::Path,
};
use tokio::time::sleep;

use super::{
    rig::{HOUR, Node, encoded},
    upkeep::{folder, set_age},
};
use crate::{Outcome, script};

/// Longer than builds are kept.
const CLOCK_SKEW: Duration = Duration::from_secs(48 * 3600);

#[tokio::test(start_paused = true)]
async fn silence_and_expiry_are_measured_by_the_stores_own_clock() {
    let behind: fn(SystemTime) -> SystemTime = |time| time - CLOCK_SKEW;
    for clock in [behind, |time| time + CLOCK_SKEW] {
        let (_folder, files) = folder();
        let node = Node::start(&Arc::new(Skewed { files: Arc::clone(&files), clock }), None);
        let requests = encoded(script::build(1));
        node.send(&requests[..3]).await;
        assert_eq!(node.build().await.unwrap().outcome, Outcome::Running);
        // Two minutes: a build is abandoned after 90 s of silence.
        set_age(&files, HOUR / 30).await;
        assert_eq!(node.build().await.unwrap().outcome, Outcome::Abandoned);
        node.send(&requests[3..]).await;
        sleep(2 * HOUR).await;
        assert_eq!(node.build().await.unwrap().outcome, Outcome::Passed);
    }
}

#[derive(Debug)]
struct Skewed {
    files: Arc<LocalFileSystem>,
    clock: fn(SystemTime) -> SystemTime,
}

fn stamped(meta: ObjectMeta, clock: fn(SystemTime) -> SystemTime) -> ObjectMeta {
    ObjectMeta { last_modified: clock(meta.last_modified.into()).into(), ..meta }
}

#[async_trait::async_trait]
impl ObjectStore for Skewed {
    async fn put_opts(&self, key: &Path, bytes: PutPayload, how: PutOptions) -> Result<PutResult> {
        self.files.put_opts(key, bytes, how).await
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.files.put_multipart_opts(key, options).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        let result = self.files.get_opts(key, options).await?;
        Ok(GetResult { meta: stamped(result.meta, self.clock), ..result })
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.files.delete_stream(keys)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let clock = self.clock;
        self.files.list(prefix).map_ok(move |meta| stamped(meta, clock)).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.files.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.files.copy_opts(from, to, options).await
    }
}

impl fmt::Display for Skewed {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(formatter)
    }
}
