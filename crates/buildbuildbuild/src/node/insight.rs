//! Opens the storage of the build history: the row archive, the folder of build events, and the
//! SQLite row index. `docs/reference/tables.md` describes the data.

mod disk_usage;

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use bbb_flags::{Settings, test_timers::COMPACTION};
use bbb_row_archive::{CompactionSchedule, RowArchive, RowWriter};
use bbb_row_index::{Compactor, IndexSettings, RowIndex};
use bbb_rows::Recorder;

use bbb_bucket::{Bucket, BucketLocation};
use bbb_disk::Disk;
use bbb_lifecycle::TaskGroup;
use bbb_web::S3Server;
use object_store::ObjectStore;

use disk_usage::DiskUsage;

use super::folders::object_folder;

/// The folder in the bucket and in `--cache_dir`. The cache's garbage collection and eviction skip
/// it.
const FOLDER: &str = "insight";
const VERSION: &str = "v1";

/// The index may take 1/N of `--cache_size`, and so may the rows and events of a node without a
/// bucket.
const DISK_SHARE: u64 = 10;

/// The least memory for rows on their way to the store.
const MIN_MEMORY_BYTES: u64 = 8 << 20;

/// The storage of recorded data.
#[derive(Clone)]
pub(crate) struct Insight {
    /// The objects below `insight/v1`. Requests have no retries and no short timeouts.
    pub(crate) objects: Arc<dyn ObjectStore>,
    /// Off with `--insight_keep=0`.
    pub(crate) recorder: Recorder,
    pub(crate) row_writer: RowWriter,
    pub(crate) index: RowIndex,
}

impl Insight {
    /// Starts the background tasks. It sends no request and creates no file.
    pub(crate) fn start(
        settings: &Settings,
        bucket: Option<&Arc<Bucket>>,
        disk: &Arc<Disk>,
        memory_bytes: u64,
        tasks: &TaskGroup,
    ) -> anyhow::Result<Self> {
        let objects = object_folder(bucket, disk, &format!("{FOLDER}/{VERSION}"))
            .context("cannot use the folder for recorded rows (--cache_dir); check its permissions and free space")?;
        let store = RowArchive::new(Arc::clone(&objects));
        // The recorder and the row writer each get half of the memory.
        let buffer_bytes = usize::try_from(memory_bytes.max(MIN_MEMORY_BYTES) / 2)?;
        let (recorder, receiver) = Recorder::new(&settings.node_name, buffer_bytes);
        let recorder = if settings.insight_keep.is_zero() { Recorder::off() } else { recorder };
        let row_writer = RowWriter::new(store.clone(), recorder.clone(), buffer_bytes);
        if recorder.is_on() {
            row_writer.spawn_writer(receiver, tasks);
            Compactor::new(store.clone()).spawn(compaction_schedule(settings.insight_keep), tasks);
        }
        let folder = disk.dir().join(FOLDER);
        let max_bytes = settings.cache_size_bytes / DISK_SHARE;
        let index = RowIndex::start(
            store,
            &IndexSettings { folder: folder.join("index"), max_bytes },
            tasks,
        );
        DiskUsage { objects: folder.join(VERSION), folder, max_bytes }
            .spawn(disk.external_entries(), tasks);
        Ok(Self { objects, recorder, row_writer, index })
    }

    /// The row archive, if this node takes part in its compaction.
    pub(crate) fn compacted_archive(&self) -> Option<RowArchive> {
        self.recorder.is_on().then(|| RowArchive::new(Arc::clone(&self.objects)))
    }
}

/// The root of the objects as other tools name it: an `s3://` URL or a folder.
pub(crate) fn location(settings: &Settings) -> String {
    let root = match &settings.bucket {
        Some(flags) => flags.location.to_string(),
        None => settings.cache_dir.display().to_string(),
    };
    format!("{}/{FOLDER}/{VERSION}", root.trim_start_matches("file://"))
}

/// The server that other tools must contact to read the [`location`], if that is in an S3 bucket.
pub(crate) fn server(settings: &Settings) -> Option<S3Server> {
    let flags =
        settings.bucket.as_ref().filter(|it| matches!(it.location, BucketLocation::S3 { .. }))?;
    Some(S3Server {
        endpoint: flags.endpoint.clone().or_else(|| bbb_bucket::aws_endpoint().ok()?),
        region: flags.region.clone(),
        virtual_hosted_style: flags.virtual_hosted_style,
    })
}

/// Hourly compaction of the row archive. `COMPACTION` shortens the waits only in tests.
fn compaction_schedule(keep: Duration) -> CompactionSchedule {
    let hourly = CompactionSchedule::hourly(keep);
    CompactionSchedule {
        pass_every: COMPACTION.shorten(hourly.pass_every),
        compact_after: COMPACTION.shorten(hourly.compact_after),
        delete_segments_after: COMPACTION.shorten(hourly.delete_segments_after),
        ..hourly
    }
}
