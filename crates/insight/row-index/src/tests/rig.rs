//! The fixture of these tests: a row archive in memory with a writer and an index, and rows to fill
//! them with.

use std::{ops::Range, sync::Arc, time::Duration};

use bbb_lifecycle::TaskGroup;
use bbb_row_archive::{CompactionSchedule, DayFile, GroupLayout, RowArchive, RowWriter, Segment};
use bbb_rows::{
    ActionRow, AnyRow, BuildStatus, InvocationRow, Outcome, Recorder, RowTable, Timestamp,
};
use bytes::Bytes;
use object_store::{ObjectStoreExt as _, memory::InMemory};
use tempfile::TempDir;

use crate::{BuildFilter, Compactor, IndexSettings, RowIndex};

pub(super) const DAY_US: i64 = 86_400_000_000;

/// 2024-10-04.
pub(super) const START_US: i64 = 20_000 * DAY_US;

/// At this time, everything in the store is due and settled.
pub(super) const MUCH_LATER: Timestamp = Timestamp(100_000 * DAY_US);

pub(super) const HOURLY: CompactionSchedule = CompactionSchedule::hourly(Duration::MAX);

pub(super) struct Rig {
    pub(super) objects: Arc<InMemory>,
    pub(super) archive: RowArchive,
    pub(super) index: RowIndex,
    pub(super) folder: TempDir,
    pub(super) tasks: TaskGroup,
    pub(super) schedule: CompactionSchedule,
    row_writer: RowWriter,
}

impl Rig {
    pub(super) fn new() -> Self {
        Self::on(Arc::default(), u64::MAX)
    }

    /// A rig whose compactor extends no file, and fills one with a few thousand rows.
    pub(super) fn sealing() -> Self {
        Self { schedule: CompactionSchedule { file_bytes: 1000, ..HOURLY }, ..Self::new() }
    }

    /// Another node on the same store.
    pub(super) fn peer(&self) -> Self {
        Self::on(Arc::clone(&self.objects), u64::MAX)
    }

    pub(super) fn on(objects: Arc<InMemory>, max_bytes: u64) -> Self {
        let archive = RowArchive::new(Arc::clone(&objects) as _);
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("test");
        let settings = IndexSettings { folder: folder.path().into(), max_bytes };
        let index = RowIndex::start(archive.clone(), &settings, &tasks);
        let row_writer = RowWriter::new(archive.clone(), Recorder::off(), usize::MAX);
        Self { objects, archive, index, folder, tasks, schedule: HOURLY, row_writer }
    }

    pub(super) async fn write(&self, rows: impl IntoIterator<Item = impl Into<AnyRow>>) {
        self.row_writer.append(rows.into_iter().map(Into::into).collect()).await;
        self.row_writer.flush().await.unwrap();
    }

    pub(super) async fn pass(&self, now: Timestamp) {
        Compactor::new(self.archive.clone()).pass(self.schedule, now).await.unwrap();
    }

    /// Moves all rows from segments into day files.
    /// The first pass writes the files, and the second deletes the segments.
    pub(super) async fn compact(&self) {
        self.pass(MUCH_LATER).await;
        self.pass(MUCH_LATER).await;
        assert_eq!(self.segments().await, []);
    }

    pub(super) async fn segments(&self) -> Vec<Segment> {
        Segment::list(&self.archive, None).await.unwrap()
    }

    /// The rows of a table that another engine finds in the Parquet files.
    pub(super) async fn rows_in_files(&self, table: RowTable) -> usize {
        let mut rows = 0;
        for file in
            DayFile::list(&self.archive).await.unwrap().into_iter().filter(|it| it.table == table)
        {
            rows += file
                .footer(&self.archive)
                .await
                .unwrap()
                .groups
                .iter()
                .map(GroupLayout::rows)
                .sum::<usize>();
        }
        rows
    }

    pub(super) async fn get(&self, key: &str) -> Bytes {
        self.objects.get(&key.into()).await.unwrap().bytes().await.unwrap()
    }

    pub(super) async fn put(&self, key: &str, bytes: Vec<u8>) {
        self.objects.put(&key.into(), bytes.into()).await.unwrap();
    }

    pub(super) async fn synced(&self) -> &RowIndex {
        self.index.sync().await.unwrap();
        &self.index
    }

    pub(super) async fn count(&self, table: RowTable) -> u64 {
        self.synced().await.counts().await.unwrap()[table as usize].rows
    }

    /// Checks that rows, totals and count all show exactly these actions of the build `a`.
    pub(super) async fn assert_actions(&self, numbers: Range<u64>) {
        let expected = actions("a", numbers);
        assert_eq!(self.count(RowTable::Actions).await, expected.len() as u64);
        assert_eq!(self.index.actions_of("a").await.unwrap(), expected);
        let totals = self.index.build("a").await.unwrap().unwrap().totals;
        assert_eq!(totals.executed, expected.len() as u64);
    }

    /// The ids of the matching builds, the latest first and without separators. They are read in
    /// pages of two.
    pub(super) async fn ids(&self, filter: BuildFilter) -> String {
        let mut ids = String::new();
        let mut cursor = None;
        loop {
            let page = self.synced().await.builds(&filter, cursor.as_deref(), 2).await.unwrap();
            ids.extend(page.builds.into_iter().map(|build| build.row.invocation));
            cursor = page.next;
            if cursor.is_none() {
                return ids;
            }
        }
    }
}

pub(super) fn action(id: &str, number: u64) -> ActionRow {
    ActionRow {
        ts: Timestamp(START_US + number as i64),
        invocation: id.into(),
        target: format!("//\"é\\:t{}", number % 7),
        shape: 1 + number % 100,
        action: format!("{}/140", blake3::hash(&number.to_le_bytes())),
        outcome: Outcome::Executed,
        exit_code: number.is_multiple_of(3).then_some(0),
        exec_us: number % 1000,
        ..ActionRow::default()
    }
}

pub(super) fn actions(id: &str, numbers: Range<u64>) -> Vec<ActionRow> {
    numbers.map(|number| action(id, number)).collect()
}

/// A build that passed, `day` days after `START_US`.
pub(super) fn invocation(id: &str, user: &str, day: i64) -> InvocationRow {
    InvocationRow {
        ts: Timestamp(START_US + day * DAY_US + 1000),
        started: Timestamp(START_US + day * DAY_US),
        invocation: id.into(),
        user_name: user.into(),
        host: format!("{user}-laptop"),
        branch: format!("{user}/fix"),
        status: BuildStatus::Passed,
        ..InvocationRow::default()
    }
}
