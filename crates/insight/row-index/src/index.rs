//! [`RowIndex`], the handle through which the web UI queries rows, and the snapshots (read
//! transactions) on which queries run.
//!
//! The [`Updater`] loads the row archive into SQLite in the background. A query first requests an
//! update and waits for it briefly, so that results are fresh without constant polling of the
//! bucket.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bbb_lifecycle::TaskGroup;
use bbb_row_archive::{Day, LookupKey, RowArchive, RowFilter, RowWriter, blocking, invocation_of};
use bbb_rows::{AnyRow, InstanceSet, Recorder, RowTable};
use object_store::memory::InMemory;
use rusqlite::Connection;
use serde::Serialize;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{Instant, timeout},
};

use crate::{
    batches::{BatchSource, RowBatch},
    build::{
        owners::Owners,
        repeated_ids::{self, InvocationAttempts},
    },
    database::Database,
    error::{Error, Result},
    restriction,
    sqlite::AsyncConnection,
    updater::{IndexStatus, UpdateProgress, Updater, UpdaterControl},
};

/// A query sees all that the row archive held this long before it.
const MAX_STALENESS: Duration = Duration::from_millis(500);

/// How long a round of the updater, which lists the archive and loads what is new, may hold up
/// queries. They are then answered from what the index has.
const MAX_UPDATE_WAIT: Duration = Duration::from_secs(5);

const MAX_CONCURRENT_QUERIES: usize = 8;

/// How long a query waits for a permit, and then for the row archive.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Where an index lies and how large it may grow.
#[derive(Clone, Debug)]
pub struct IndexSettings {
    /// The folder of its files. It is created when needed.
    pub folder: PathBuf,
    /// Past this size, the oldest days are left out.
    pub max_bytes: u64,
}

/// Answers questions about the rows in a row archive. Clones share one index.
#[derive(Clone, Debug)]
pub struct RowIndex {
    pub(crate) archive: RowArchive,
    database: Database,
    control: Arc<UpdaterControl>,
    pub(crate) progress: watch::Receiver<UpdateProgress>,
    queries: Arc<Semaphore>,
    /// One permit, for the statements that users type.
    pub(crate) sql_queries: Arc<Semaphore>,
    /// The instances that queries see; `None` for the whole cluster.
    instances: Option<Arc<InstanceSet>>,
    /// Whether the table `audit` is empty for queries.
    pub(crate) hides_audit: bool,
}

/// The size of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct TableCount {
    /// The table that was counted.
    pub table: RowTable,
    /// Its rows, in the day files and the segments.
    pub rows: u64,
    /// The size of its day files.
    pub bytes: u64,
}

/// One state of the index: a read transaction, and the permit of its query.
pub(crate) struct Snapshot {
    pub(crate) session: AsyncConnection,
    pub(crate) instances: Option<Arc<InstanceSet>>,
    archive: RowArchive,
    _permit: OwnedSemaphorePermit,
}

impl RowIndex {
    /// Starts the index. It touches neither disk nor bucket before the first query, unless its file
    /// exists already.
    pub fn start(archive: RowArchive, settings: &IndexSettings, tasks: &TaskGroup) -> Self {
        let database = Database::in_folder(&settings.folder);
        let control = Arc::default();
        let (sender, progress) = watch::channel(UpdateProgress::default());
        let updater = Updater::new(
            archive.clone(),
            database.clone(),
            settings.max_bytes,
            Arc::clone(&control),
        );
        tasks.spawn_until_stop("index", async move { updater.run(sender).await });
        let queries = Arc::new(Semaphore::new(MAX_CONCURRENT_QUERIES));
        Self {
            archive,
            database,
            control,
            progress,
            queries,
            sql_queries: Arc::new(Semaphore::new(1)),
            instances: None,
            hides_audit: false,
        }
    }

    /// The same index for a reader who may see only `instances`. Its answers have nothing of other
    /// instances, or of the cluster's nodes and bucket.
    #[must_use]
    pub fn restricted_to(&self, instances: InstanceSet) -> Self {
        Self { instances: Some(Arc::new(instances)), ..self.clone() }
    }

    /// The same index for a reader who is no administrator, and so may not read the table `audit`.
    #[must_use]
    pub fn without_audit(self) -> Self {
        Self { hides_audit: true, ..self }
    }

    /// An index of `rows` in a row archive in memory, for tests and examples.
    pub async fn with_rows(folder: &Path, rows: Vec<AnyRow>, tasks: &TaskGroup) -> Result<Self> {
        let archive = RowArchive::new(Arc::new(InMemory::new()));
        let row_writer = RowWriter::new(archive.clone(), Recorder::off(), usize::MAX);
        row_writer.append(rows).await;
        row_writer.flush().await?;
        let index = Self::start(
            archive,
            &IndexSettings { folder: folder.to_owned(), max_bytes: u64::MAX },
            tasks,
        );
        index.sync().await?;
        Ok(index)
    }

    /// Waits until the index has all that the row archive holds now.
    pub async fn sync(&self) -> Result<()> {
        self.relist().await?;
        let is_over = |progress: &UpdateProgress| {
            progress.status.days_to_load == 0 || progress.status.error.is_some()
        };
        self.wait_for(is_over)
            .await?
            .status
            .error
            .map_or(Ok(()), |error| Err(Error::Unavailable(error)))
    }

    /// Whether answers are complete, as of the last query.
    pub fn status(&self) -> IndexStatus {
        let UpdateProgress { mut status, first_day, .. } = self.progress.borrow().clone();
        if self.control.is_slow.load(Ordering::SeqCst) {
            status.error.get_or_insert("the latest rows are still being read".into());
        }
        if first_day > Day::default() {
            status.error.get_or_insert(format!(
                "days before {first_day} do not fit into this node's index; raise --cache_size"
            ));
        }
        status
    }

    /// Runs read-only statements on one state of the index, on a blocking thread.
    pub async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        let snapshot = self.snapshot().await?;
        snapshot.session.run(|db| query(db)).await.inspect_err(|error| self.flag_if_corrupt(error))
    }

    /// The size of each table. A restricted index has none, because they are not known by instance.
    pub async fn counts(&self) -> Result<Vec<TableCount>> {
        if self.instances.is_some() {
            return Ok(Vec::new());
        }
        let hidden = self.hides_audit.then_some(RowTable::Audit);
        self.read(move |db| {
            let mut select = db.prepare(
                "SELECT (SELECT coalesce(sum(row_count), 0) FROM parts WHERE of_table = ?1),
                        (SELECT coalesce(sum(bytes), 0) FROM day_files WHERE of_table = ?1)",
            )?;
            let count = |&table: &RowTable| {
                let (rows, bytes): (i64, i64) =
                    select.query_row([table.name()], |row| row.try_into())?;
                Ok(TableCount { table, rows: rows.unsigned_abs(), bytes: bytes.unsigned_abs() })
            };
            RowTable::ALL.iter().filter(|table| Some(**table) != hidden).map(count).collect()
        })
        .await
    }

    /// Runs a query that reads from the row archive, and once more if that fails: a day file may
    /// have been replaced.
    pub(crate) async fn with_snapshot<T, F: Future<Output = Result<T>>>(
        &self,
        query: impl Fn(Snapshot) -> F,
    ) -> Result<T> {
        match query(self.snapshot().await?).await {
            Err(error @ (Error::RowArchive(_) | Error::Database(_))) => {
                self.flag_if_corrupt(&error);
            }
            result => return result,
        }
        let _ = timeout(QUERY_TIMEOUT, self.sync()).await;
        query(self.snapshot().await?).await
    }

    async fn snapshot(&self) -> Result<Snapshot> {
        self.wait_until_fresh().await;
        let permit = timeout(QUERY_TIMEOUT, Arc::clone(&self.queries).acquire_owned()).await;
        let Ok(Ok(permit)) = permit else {
            return Err(Error::Unavailable("too many queries are running".into()));
        };
        let session = match self.begin().await {
            Ok(session) => session,
            Err(error) => {
                self.flag_if_corrupt(&error);
                let _ = timeout(QUERY_TIMEOUT, self.relist()).await;
                self.begin().await?
            }
        };
        let instances = self.instances.clone();
        Ok(Snapshot { session, instances, archive: self.archive.clone(), _permit: permit })
    }

    async fn begin(&self) -> Result<AsyncConnection> {
        let database = self.database.clone();
        let instances = self.instances.clone();
        blocking(move || {
            // A reader would recreate a deleted write-ahead log, and hide its loss from the
            // updater.
            if !database.has_all_files() {
                return Err(Error::Unavailable("the local index could not be created".into()));
            }
            let db = database.reader()?;
            db.execute_batch("BEGIN")?;
            // SQLite takes the snapshot at the first read, not at `BEGIN`.
            db.query_row("SELECT count(*) FROM tombstones", [], |_| Ok(()))?;
            instances.iter().try_for_each(|instances| restriction::restrict(&db, instances))?;
            Ok(AsyncConnection::new(db))
        })
        .await
    }

    /// Waits for a recent round, unless days are still to be loaded or the row archive is slow.
    async fn wait_until_fresh(&self) {
        let requested_at = Instant::now();
        let is_fresh = |progress: &UpdateProgress| {
            progress.started.is_some_and(|started| started + MAX_STALENESS >= requested_at)
        };
        let last = self.progress.borrow().clone();
        if is_fresh(&last) {
            return;
        }
        self.control.round_requested.notify_one();
        if last.status.days_to_load > 0 || self.control.is_slow.load(Ordering::SeqCst) {
            return;
        }
        if timeout(MAX_UPDATE_WAIT, self.wait_for(is_fresh)).await.is_err() {
            self.control.is_slow.store(true, Ordering::SeqCst);
        }
    }

    /// Requests a round that lists the whole archive instead of only new segments, and waits for
    /// it.
    pub(crate) async fn relist(&self) -> Result<UpdateProgress> {
        let earlier = self.control.relistings.fetch_add(1, Ordering::SeqCst);
        self.control.round_requested.notify_one();
        self.wait_for(|progress| progress.relistings > earlier).await
    }

    async fn wait_for(
        &self,
        is_met: impl FnMut(&UpdateProgress) -> bool,
    ) -> Result<UpdateProgress> {
        let mut progress = self.progress.clone();
        let met = progress.wait_for(is_met).await.map(|met| met.clone());
        met.map_err(|_| Error::Unavailable("the node is stopping".into()))
    }

    fn flag_if_corrupt(&self, error: &Error) {
        self.control.is_corrupt.fetch_or(error.is_corruption(), Ordering::SeqCst);
    }
}

impl Snapshot {
    /// The rows of a batch, or those that match `key`. The `invocation` of each is an
    /// `InvocationAttemptId`, which tells apart builds that were given the same id.
    pub(crate) async fn rows(
        &self,
        batch: RowBatch,
        key: Option<LookupKey>,
    ) -> Result<Vec<AnyRow>> {
        let filter = key.as_ref().map(|key| repeated_ids::stored_key(key).into());
        let mut rows = self.filtered_rows(batch, filter).await?;
        if let Some(LookupKey::Invocation(id)) = &key {
            rows.retain(|row| invocation_of(row) == Some(id));
        }
        Ok(rows)
    }

    /// As [`Self::rows`]. The invocations of `filter` select all their attempts.
    pub(crate) async fn filtered_rows(
        &self,
        batch: RowBatch,
        filter: Option<RowFilter>,
    ) -> Result<Vec<AnyRow>> {
        let find = move |db: &mut Connection| -> rusqlite::Result<_> {
            let attempts = InvocationAttempts::in_batch(db, batch)?;
            Ok((BatchSource::of(db, batch)?, Owners::in_batch(db, batch)?, attempts))
        };
        let (source, owners, attempts) = self.session.run(find).await?;
        let read = source.rows(&self.archive, batch.table, filter);
        let rows = timeout(QUERY_TIMEOUT, read).await;
        let mut rows =
            rows.map_err(|_| Error::Unavailable("the bucket does not answer".into()))??;
        let instances = self.instances.clone();
        blocking(move || {
            if let Some(instances) = instances {
                rows.retain(|row| restriction::is_visible(row, &instances));
            }
            owners.detach_non_owners(&mut rows);
            attempts.assign(&mut rows);
            repeated_ids::normalize_test_rows(&mut rows);
            Ok(rows)
        })
        .await
    }
}
