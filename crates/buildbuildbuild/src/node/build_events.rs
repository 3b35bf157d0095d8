//! Starts the Build Event Service of a node: connects `bbb-build-events` to the node's stores, row
//! archive and cluster. See `docs/concepts/history.md`.

use std::{io, sync::Arc, time::Duration};

use anyhow::Context as _;
use bbb_build_events::{
    BuildMaintenance, Builds, Ingest, MaintenanceHost, Redaction, Retention, Spool,
};
use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_flags::Settings;
use bbb_membership::ClusterView;
use bbb_row_archive::RowWriter;
use bbb_rows::AnyRow;
use bbb_store::Instances;
use object_store::{local::LocalFileSystem, prefix::PrefixStore};
use tokio::{sync::watch, time::sleep};

use crate::node::{data::NodeStores, task_groups::TaskGroups};

/// The folder in `--cache_dir` in which events wait while the bucket is slow or down. It counts
/// against `--cache_size` with the rest of `insight`.
const SPOOL_FOLDER: &str = "insight/spool";
/// The spool may take 1/N of `--cache_size`, up to [`MAX_SPOOL_BYTES`].
const SPOOL_SHARE: u64 = 20;
const MAX_SPOOL_BYTES: u64 = 512 << 20;
/// How often the blobs of stored builds are marked as used on a node without a bucket.
const RENEW_ON_DISK_EVERY: Duration = Duration::from_secs(3600);
const ARCHIVE_RETRY_AFTER: Duration = Duration::from_secs(2);

/// The writing and the reading side of build events.
#[derive(Clone)]
pub(crate) struct BuildEvents {
    pub(crate) ingest: Ingest,
    pub(crate) builds: Builds,
    pub(crate) redaction: Arc<Redaction>,
}

impl BuildEvents {
    /// Starts the background tasks. It sends no request and creates no file.
    pub(super) fn start(
        settings: &Settings,
        NodeStores { insight, redaction, .. }: &NodeStores,
        instances: &Arc<Instances>,
        cluster: Option<watch::Receiver<Arc<ClusterView>>>,
        memory_bytes: u64,
        groups: &TaskGroups,
    ) -> anyhow::Result<Self> {
        let spool = settings.bucket.is_some().then(|| spool(settings)).transpose()?;
        // A quarter of the memory is for the streams that arrive, the rest for stored builds.
        let stream_bytes = memory_bytes / 4;
        let builds =
            Builds::with_spool(Arc::clone(&insight.objects), spool, memory_bytes - stream_bytes);
        let host = Arc::new(NodeHost {
            name: settings.node_name.clone(),
            archive: insight.recorder.is_on().then(|| insight.row_writer.clone()),
            instances: Arc::clone(instances),
            cluster,
        });
        let maintenance = BuildMaintenance::start(
            builds.clone(),
            host,
            retention(settings),
            &groups.event_maintenance,
        );
        Ok(Self {
            ingest: Ingest::new(maintenance, Arc::clone(redaction), stream_bytes, &groups.services),
            builds,
            redaction: Arc::clone(redaction),
        })
    }
}

fn spool(settings: &Settings) -> anyhow::Result<Spool> {
    let files = LocalFileSystem::new_with_prefix(&settings.cache_dir)
        .context("cannot use the folder for spooled build events (--cache_dir); check its permissions and free space")?;
    let files = files.with_fsync(true).with_automatic_cleanup(true);
    Ok(Spool {
        objects: Arc::new(PrefixStore::new(files, SPOOL_FOLDER)),
        max_bytes: MAX_SPOOL_BYTES.min(settings.cache_size_bytes / SPOOL_SHARE),
    })
}

/// How long builds are kept, and how often the CAS blobs that they refer to are marked as used so
/// that they last as long. `renew_every` is `None` if the blobs last anyway.
fn retention(settings: &Settings) -> Retention {
    let keep = settings.events.keep;
    let renew_every = match &settings.bucket {
        // A blob is sure to stay only for half of `--expire_after` from its last use, so it needs
        // renewal if builds are kept longer. Under `--bucket_size` it can be evicted sooner, so it
        // is renewed as often as on a disk.
        Some(bucket) => {
            let by_age =
                bucket.expire_after.filter(|after| *after / 2 < keep).map(|after| after / 4);
            by_age.into_iter().chain(bucket.size_bytes.and(Some(RENEW_ON_DISK_EVERY))).min()
        }
        None => Some(RENEW_ON_DISK_EVERY),
    };
    Retention { keep, renew_every }
}

/// Gives the background maintenance of stored build events access to this node's row archive and
/// CAS.
struct NodeHost {
    name: String,
    /// `None` with `--insight_keep=0`.
    archive: Option<RowWriter>,
    instances: Arc<Instances>,
    cluster: Option<watch::Receiver<Arc<ClusterView>>>,
}

#[dyn_async]
impl MaintenanceHost for NodeHost {
    /// In a cluster, only the leader makes the periodic passes over all stored builds.
    fn sweeps(&self) -> bool {
        self.cluster.as_ref().is_none_or(|view| {
            let view = view.borrow();
            view.leader().id == *view.me()
        })
    }

    /// Bypasses the recorder, which drops rows under load and holds them in memory for seconds.
    async fn record(&self, mut rows: Vec<AnyRow>) {
        let Some(archive) = &self.archive else { return };
        for row in &mut rows {
            match row {
                AnyRow::Invocation(row) => row.node.clone_from(&self.name),
                AnyRow::Target(row) => row.node.clone_from(&self.name),
                AnyRow::Test(row) => row.node.clone_from(&self.name),
                _ => {}
            }
        }
        archive.append(rows).await;
        while archive.flush().await.is_err() {
            sleep(ARCHIVE_RETRY_AFTER).await;
        }
    }

    async fn renew(&self, instance: &InstanceName, digests: &[Digest]) -> io::Result<()> {
        // Looking a blob up counts as a use, which delays its expiry or eviction.
        let missing = self.instances.get(instance).cas.find_missing(digests).await;
        missing.map(drop).map_err(io::Error::other)
    }
}
