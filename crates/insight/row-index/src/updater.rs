//! The background task that keeps the SQLite index in sync with the row archive. Each round lists
//! the archive, loads the days that have changed, and drops the oldest days if the index is too
//! large. Queries request rounds and wait for them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_row_archive::{Day, DayFile, RowArchive, Segment, Tombstones, blocking};
use bbb_rows::Timestamp;
use rusqlite::{Connection, OptionalExtension as _};
use serde::Serialize;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use crate::{
    database::Database,
    error::{Error, Result},
    load::{DayLoad, ListedDay, LoadedDay, delete_day},
    sqlite::AsyncConnection,
};

/// The time between rounds without queries. It bounds how long an index keeps rows that
/// `buildbuildbuild forget` has erased from the archive.
const IDLE_ROUND_EVERY: Duration = Duration::from_secs(5 * 60);

/// A round starts on no further day after this long, so that queries are answered during a rebuild.
const ROUND_BUDGET: Duration = Duration::from_secs(1);

/// How long a full listing is reused, for each page that it had. Rounds in between list only new
/// segments.
const REUSE_LISTING_PER_PAGE: Duration = Duration::from_secs(5);
const KEYS_PER_PAGE: usize = 1000;

/// How far back such a round looks, for slow writes and clocks. Segments that are later still wait
/// for a full listing.
const LISTING_OVERLAP_US: i64 = 30_000_000;

/// How often days that did not fit are tried again. Compaction makes the index smaller.
const RETRY_OLD_DAYS_EVERY: Duration = Duration::from_secs(3600);

/// Whether the index is complete. Pages show a banner if it is not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct IndexStatus {
    /// Days that are still to be loaded. The latest are loaded first.
    pub days_to_load: usize,
    /// Why answers may lack rows.
    pub error: Option<String>,
}

/// The outcome of the last round.
#[derive(Clone, Debug, Default)]
pub(crate) struct UpdateProgress {
    pub(crate) started: Option<Instant>,
    /// The number of requests for a full listing that came before the round.
    pub(crate) relistings: u64,
    pub(crate) status: IndexStatus,
    /// Earlier days do not fit on the disk.
    pub(crate) first_day: Day,
}

/// Connects queries with the updater.
#[derive(Debug, Default)]
pub(crate) struct UpdaterControl {
    pub(crate) round_requested: Notify,
    /// Counts the requests for a full listing.
    pub(crate) relistings: AtomicU64,
    pub(crate) is_corrupt: AtomicBool,
    /// Whether a query has given up waiting for the running round.
    pub(crate) is_slow: AtomicBool,
}

pub(crate) struct Updater {
    archive: RowArchive,
    database: Database,
    max_bytes: u64,
    control: Arc<UpdaterControl>,
    session: Option<AsyncConnection>,
    loaded: BTreeMap<Day, LoadedDay>,
    listed: BTreeMap<Day, ListedDay>,
    /// Days that are not tried again before the next full listing.
    damaged: BTreeMap<Day, String>,
    tombstones: Arc<Tombstones>,
    /// From then on, a round makes a full listing.
    listing_expires: Instant,
    /// When the last listing of segments began, full or not.
    segments_listed_at: Timestamp,
    /// Earlier days do not fit on the disk. The default leaves none out.
    first_day: Day,
    /// When a day was last given up for lack of space.
    last_shrunk_at: Instant,
}

impl Updater {
    pub(crate) fn new(
        archive: RowArchive,
        database: Database,
        max_bytes: u64,
        control: Arc<UpdaterControl>,
    ) -> Self {
        Self {
            archive,
            database,
            max_bytes,
            control,
            session: None,
            loaded: BTreeMap::new(),
            listed: BTreeMap::new(),
            damaged: BTreeMap::new(),
            tombstones: Arc::default(),
            listing_expires: Instant::now(),
            segments_listed_at: Timestamp::default(),
            first_day: Day::default(),
            last_shrunk_at: Instant::now(),
        }
    }

    pub(crate) async fn run(mut self, progress: watch::Sender<UpdateProgress>) {
        loop {
            let is_requested =
                timeout(IDLE_ROUND_EVERY, self.control.round_requested.notified()).await.is_ok();
            if !is_requested && !self.database.exists() {
                continue;
            }
            let started = Instant::now();
            let relistings = self.control.relistings.load(Ordering::SeqCst);
            if relistings != progress.borrow().relistings {
                self.listing_expires = started;
            }
            let mut outcome = self.round().await;
            if outcome.as_ref().is_err_and(|error| self.recover(error)) {
                outcome = self.round().await;
            }
            let days_to_load = self.outdated_days().len();
            if outcome.is_ok() && days_to_load > 0 {
                self.control.round_requested.notify_one();
            }
            let error = outcome.err().map(|error| error.to_string());
            let status = IndexStatus {
                days_to_load,
                error: error.or_else(|| self.damaged.values().next().cloned()),
            };
            self.control.is_slow.store(false, Ordering::SeqCst);
            progress.send_replace(UpdateProgress {
                started: Some(started),
                relistings,
                status,
                first_day: self.first_day,
            });
        }
    }

    /// Prepares the round after a failed one. Returns whether it can succeed at once.
    fn recover(&mut self, error: &Error) -> bool {
        tracing::debug!(%error, "Failed to update the index");
        self.listing_expires = Instant::now();
        if matches!(error, Error::Database(_)) {
            // `loaded` may be ahead of the file, so read it again.
            self.session = None;
        }
        self.control.is_corrupt.fetch_or(error.is_corruption(), Ordering::SeqCst);
        !matches!(error, Error::RowArchive(bbb_row_archive::Error::Unavailable(_)))
    }

    async fn round(&mut self) -> Result<()> {
        let is_lost = self.control.is_corrupt.swap(false, Ordering::SeqCst)
            || (self.session.is_some() && !self.database.has_all_files());
        if is_lost || self.session.is_none() {
            self.open(is_lost).await?;
        }
        if Instant::now() < self.listing_expires {
            self.list_new_segments().await?;
        } else {
            self.list_all().await?;
        }
        let checksum = self.tombstones.checksum();
        // The index is rebuilt whenever the tombstones (the requests to forget) change, because
        // only a new file is sure to keep no trace of the erased rows.
        while !self.session()?.run(move |db| has_applied_tombstones(db, checksum)).await? {
            self.open(/* recreate */ true).await?;
        }
        while let Some(&day) = self.loaded.keys().find(|day| !self.listed.contains_key(day)) {
            self.unload(day).await?;
        }
        let started = Instant::now();
        for day in self.outdated_days().into_iter().rev() {
            if day < self.first_day {
                break;
            }
            self.load(day).await?;
            self.shrink().await?;
            if started.elapsed() > ROUND_BUDGET {
                break;
            }
        }
        Ok(())
    }

    /// Opens the SQLite file. With `recreate`, deletes it first.
    async fn open(&mut self, recreate: bool) -> Result<()> {
        let old = self.session.take();
        let database = self.database.clone();
        let opening = blocking(move || -> Result<_> {
            drop(old);
            if recreate {
                database.clear()?;
            }
            let db = database.writer()?;
            Ok((LoadedDay::all(&db)?, Some(AsyncConnection::new(db))))
        });
        (self.loaded, self.session) = opening.await?;
        Ok(())
    }

    async fn list_all(&mut self) -> Result<()> {
        let now = Timestamp::now();
        // Segments are listed first: one that is already deleted is in the files that are listed
        // afterwards.
        let (segments, tombstones) =
            tokio::try_join!(Segment::list(&self.archive, None), Tombstones::list(&self.archive))?;
        let files = DayFile::list(&self.archive).await?;
        let pages = 1 + (segments.len() + files.len()) / KEYS_PER_PAGE;
        self.listing_expires =
            Instant::now() + IDLE_ROUND_EVERY.min(REUSE_LISTING_PER_PAGE * pages as u32);
        self.tombstones = Arc::new(tombstones);
        if self.last_shrunk_at.elapsed() > RETRY_OLD_DAYS_EVERY {
            self.first_day = Day::default();
        }
        self.damaged.clear();
        self.listed.clear();
        for file in files {
            self.listed.entry(file.day).or_default().files.push(file);
        }
        self.add_listed(segments, now);
        Ok(())
    }

    async fn list_new_segments(&mut self) -> Result<()> {
        let now = Timestamp::now();
        let after = Timestamp(self.segments_listed_at.0 - LISTING_OVERLAP_US);
        self.add_listed(Segment::list(&self.archive, Some(after)).await?, now);
        Ok(())
    }

    fn add_listed(&mut self, segments: Vec<Segment>, now: Timestamp) {
        self.segments_listed_at = now;
        for segment in segments {
            let known = &mut self.listed.entry(segment.day).or_default().segments;
            if let Err(position) = known.binary_search(&segment) {
                known.insert(position, segment);
            }
        }
    }

    fn outdated_days(&self) -> Vec<Day> {
        let outdated = self.listed.range(self.first_day..).filter(|(day, listed)| {
            !self.damaged.contains_key(day)
                && self.loaded.get(day).is_none_or(|loaded| !loaded.is_current(listed))
        });
        outdated.map(|(&day, _)| day).collect()
    }

    async fn load(&mut self, day: Day) -> Result<()> {
        let load = DayLoad {
            session: self.session.as_ref().ok_or_else(closed)?,
            archive: &self.archive,
            tombstones: &self.tombstones,
            day,
            listed: &self.listed[&day],
            loaded: self.loaded.entry(day).or_default(),
            started: Instant::now(),
        };
        match load.run().await {
            Ok(()) => {}
            Err(Error::RowArchive(error @ bbb_row_archive::Error::Damaged(_))) => {
                self.damaged.insert(day, format!("{day}: {error}"));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Gives up the oldest days while the index is too large, but never today.
    async fn shrink(&mut self) -> Result<()> {
        while self.session()?.run(|db| used_bytes(db)).await? > self.max_bytes
            && let Some((&oldest, _)) = self.loaded.range(..Day::of(Timestamp::now())).next()
        {
            self.unload(oldest).await?;
            self.first_day = Day(oldest.0 + 1);
            self.last_shrunk_at = Instant::now();
        }
        Ok(())
    }

    async fn unload(&mut self, day: Day) -> Result<()> {
        let delete = move |db: &mut Connection| {
            let transaction = db.transaction()?;
            delete_day(&transaction, day)?;
            transaction.commit()
        };
        self.session()?.run(delete).await?;
        self.loaded.remove(&day);
        Ok(())
    }

    fn session(&self) -> Result<&AsyncConnection> {
        self.session.as_ref().ok_or_else(closed)
    }
}

fn closed() -> Error {
    Error::Unavailable("the local index is closed".into())
}

/// Whether the index was built with exactly the tombstones with this checksum. A new index adopts
/// them.
fn has_applied_tombstones(db: &Connection, checksum: u32) -> rusqlite::Result<bool> {
    match db
        .query_row("SELECT checksum FROM tombstones", [], |row| row.get::<_, u32>(0))
        .optional()?
    {
        Some(stored) => Ok(stored == checksum),
        None => db.execute("INSERT INTO tombstones VALUES (?)", [checksum]).map(|_| true),
    }
}

fn used_bytes(db: &Connection) -> rusqlite::Result<u64> {
    let pragma =
        |name| db.pragma_query_value(None, name, |row| row.get::<_, u32>(0)).map(u64::from);
    Ok((pragma("page_count")? - pragma("freelist_count")?) * pragma("page_size")?)
}
