//! Tells every node which keys the garbage collector may be deleting, so that no node acknowledges
//! a write that a delete then removes. Most S3 servers have no conditional delete to prevent that
//! race.
//!
//! Collectors delete only in *windows*, ten seconds every five minutes. A collector publishes two
//! kinds of lists of key hashes:
//!
//! - `meta/doomed/WINDOW/HOLDER` announces, a minute ahead, the keys that it may delete in a
//!   window. `HOLDER` is the collector's ID.
//! - `meta/deleting/WINDOW/ID` names the keys of deletes in flight. It is written inside the window
//!   before the deletes are sent, and removed when the server has answered them. Without an answer
//!   it counts for [`MAX_DELETE_DELAY`].
//!
//! Nodes read both into a [`DeletionSchedule`] before and after each window. Where a node's
//! schedule says nothing about a window, every key is at risk.

use std::{
    collections::{HashSet, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{retry::Failure, store::BucketClient};
use bbb_bucket_layout::{
    clock::ServerClock,
    keys::{ANNOUNCED, IN_FLIGHT, ObjectKeys},
    policy::{CLOCK_ERROR, MAX_DELETE_DELAY},
};
use bbb_lifecycle::Stop;
use bbb_sync::lock;
use futures::TryStreamExt as _;
use object_store::{ObjectMeta, path::Path};
use tokio::{
    sync::{Notify, watch},
    time,
};

use super::window::DeletionWindow;
use crate::existence_cache::ObjectId;

/// How many keys a list holds.
pub(super) const MAX_KEYS_PER_LIST: usize = 16_384;

/// How often the lists are read while deletes are in flight, and after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How long a replaced schedule is retained: longer than the answer to a read can be under way.
const RETAINED_FOR: Duration = Duration::from_secs(60);

/// The lists as they were at one moment.
#[derive(Debug)]
pub(super) struct DeletionSchedule {
    /// The first window that was not over.
    window: DeletionWindow,
    /// The keys announced for that window; `None` while announcements could still arrive.
    announced: Option<HashSet<ObjectId>>,
    in_flight: HashSet<ObjectId>,
}

impl DeletionSchedule {
    /// Whether a delete may hit an object that was written at `written`, judged at `now`.
    fn may_delete(&self, id: ObjectId, written: SystemTime, now: SystemTime) -> bool {
        let is_announced = self.announced.as_ref().is_some_and(|ids| ids.contains(&id));
        // The first window whose announcements this schedule lacks.
        let first_unknown = if self.announced.is_some() { self.window.next() } else { self.window };
        self.in_flight.contains(&id)
            || is_announced && self.window.earliest_delete() <= now
            // An unknown window may delete any key, except one written before it: the collector's
            // last check sees that write.
            || first_unknown.earliest_delete() <= written
            || self.is_from_the_future(now)
    }

    /// Whether the server's clock was set back after the lists were read.
    fn is_from_the_future(&self, now: SystemTime) -> bool {
        DeletionWindow::ending_after(now + CLOCK_ERROR) < self.window
    }

    /// The time until the lists must be read again.
    fn valid_for(&self, now: SystemTime) -> Duration {
        if !self.in_flight.is_empty() || self.is_from_the_future(now) {
            return Duration::ZERO;
        }
        let due = if self.announced.is_some() {
            self.window.latest_delete()
        } else {
            self.window.read_from()
        };
        due.duration_since(now).unwrap_or_default()
    }
}

/// Publishes and follows the lists.
#[derive(Debug)]
pub(super) struct Deletions {
    store: Arc<BucketClient>,
    keys: ObjectKeys,
    clock: Arc<ServerClock>,
    schedule: watch::Sender<Arc<DeletionSchedule>>,
    /// Recent schedules, each with the time at which it was replaced.
    replaced: Mutex<VecDeque<(Arc<DeletionSchedule>, SystemTime)>>,
    /// Wakes the task that reads the lists, whose timer is late after a suspend.
    wake_reader: Notify,
}

impl Deletions {
    pub(super) fn new(
        store: &Arc<BucketClient>,
        keys: &ObjectKeys,
        clock: &Arc<ServerClock>,
    ) -> Self {
        let unread = DeletionSchedule {
            window: DeletionWindow::FIRST,
            announced: None,
            in_flight: HashSet::new(),
        };
        Self {
            store: Arc::clone(store),
            keys: keys.clone(),
            clock: Arc::clone(clock),
            schedule: watch::Sender::new(Arc::new(unread)),
            replaced: Mutex::default(),
            wake_reader: Notify::new(),
        }
    }

    /// The current schedule. Take it before a write, for [`Self::may_delete_write`].
    pub(super) fn schedule(&self) -> Arc<DeletionSchedule> {
        Arc::clone(&self.schedule.borrow())
    }

    /// Whether a delete may hit, or have hit, a write that began under `schedule` and has just
    /// ended.
    pub(super) fn may_delete_write(&self, schedule: &DeletionSchedule, key: &Path) -> bool {
        let now = self.clock.now();
        schedule.may_delete(ObjectId::of(key), now, now)
    }

    /// Whether a delete may hit, or have hit, an object that a read has just returned.
    pub(super) fn may_delete(&self, meta: &ObjectMeta) -> bool {
        let id = ObjectId::of(&meta.location);
        let now = self.clock.now();
        // Last-Modified is rounded down to seconds.
        let written = SystemTime::from(meta.last_modified) + Duration::from_secs(1);
        // The server may have answered the read under a schedule that has been replaced since.
        self.schedule().may_delete(id, written.min(now), now)
            || self
                .replaced()
                .iter()
                .any(|(old, until)| old.may_delete(id, written.min(*until), *until))
    }

    /// Waits until no delete of the key is in flight. An object that is alive after that is safe.
    pub(super) async fn wait_for_deletes(&self, key: &Path) {
        self.wake_reader.notify_one();
        let mut schedules = self.schedule.subscribe();
        // `self` holds the sender.
        let _ = schedules.wait_for(|schedule| !self.may_delete_write(schedule, key)).await;
    }

    /// Waits until the lists have been read once.
    pub(super) async fn loaded(&self) {
        let mut schedules = self.schedule.subscribe();
        let _ = schedules.wait_for(|schedule| schedule.window != DeletionWindow::FIRST).await;
    }

    /// Keeps the schedule up to date.
    pub(super) async fn run(&self, stop: &Stop) {
        let follow = async {
            loop {
                let valid_for = self.schedule().valid_for(self.clock.now());
                if !valid_for.is_zero() {
                    let _ = time::timeout(valid_for, self.wake_reader.notified()).await;
                    continue;
                }
                if let Err(error) = self.refresh().await {
                    tracing::debug!(%error, "Failed to read the lists of pending deletions");
                }
                time::sleep(POLL_INTERVAL).await;
            }
        };
        stop.until_requested(follow).await;
    }

    /// The key of a list in the folder [`ANNOUNCED`] or [`IN_FLIGHT`].
    pub(super) fn list_key(&self, folder: &str, window: DeletionWindow, name: &str) -> Path {
        self.window_folder(folder, window).join(name)
    }

    /// Writes a list.
    pub(super) async fn publish(&self, list: &Path, keys: &[Path]) -> Result<(), Failure> {
        let ids: Vec<u8> = keys.iter().flat_map(|key| ObjectId::of(key).0).collect();
        self.store.put(list, ids.into()).await
    }

    async fn refresh(&self) -> Result<(), Failure> {
        self.clock.check().await?;
        let now = self.clock.now();
        let window = DeletionWindow::ending_after(now);
        let mut announced = None;
        if window.read_from() <= now {
            announced = Some(self.read(self.window_folder(ANNOUNCED, window)).await?);
        }
        // Read the in-flight lists second. A collector removes its announcement even while its
        // deletes are unanswered, so the other order could miss a key in both.
        let in_flight = self.read(self.keys.meta(IN_FLIGHT)).await?;
        let old = self.schedule();
        if old.window != DeletionWindow::FIRST {
            self.replaced().push_back((old, self.clock.now()));
        }
        self.schedule.send_replace(Arc::new(DeletionSchedule { window, announced, in_flight }));
        Ok(())
    }

    /// Reads the lists in a folder that are younger than [`MAX_DELETE_DELAY`].
    async fn read(&self, folder: Path) -> Result<HashSet<ObjectId>, Failure> {
        let mut lists: Vec<_> = self.store.list(folder).try_collect().await?;
        lists.retain(|list| self.clock.age(list.last_modified.into()) < MAX_DELETE_DELAY);
        let limit_bytes = (MAX_KEYS_PER_LIST * ObjectId::LEN) as u64;
        let mut ids = HashSet::new();
        for list in lists {
            if let Some(bytes) = self.store.get_confirmed(&list.location, limit_bytes, None).await?
            {
                ids.extend(bytes.as_chunks().0.iter().copied().map(ObjectId));
            }
        }
        Ok(ids)
    }

    fn replaced(&self) -> MutexGuard<'_, VecDeque<(Arc<DeletionSchedule>, SystemTime)>> {
        let mut replaced = lock(&self.replaced);
        replaced.retain(|(_, until)| self.clock.age(*until) < RETAINED_FOR);
        replaced
    }

    fn window_folder(&self, folder: &str, window: DeletionWindow) -> Path {
        let opens = window.opens.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.keys.meta(&format!("{folder}/{}", opens.as_secs()))
    }
}
