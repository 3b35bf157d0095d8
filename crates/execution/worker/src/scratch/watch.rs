//! The background tasks that monitor disk usage, and the handle that `run` holds for each action.

use std::{
    collections::HashMap,
    future,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::{Duration, Instant},
};

use bbb_lifecycle::{Stop, TaskGroup};
use bbb_store::Error as Storage;
use bbb_sync::with_causes;
use tokio::{
    sync::{Notify, oneshot},
    time::{self, MissedTickBehavior},
};

use crate::{
    error::{Error, blocking},
    free_space::{DiskSample, RESERVE_BYTES},
    reclaim::Reclaimer,
};

use super::{
    Claim, Excess, WatchId,
    measure::{FolderUsage, measure},
    pace::{Due, Pace, to_blame},
};

/// The sampling interval while actions run.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);

/// The pause between two samples of a disk that is almost full.
const MIN_SAMPLE_PAUSE: Duration = Duration::from_millis(1);

/// Space for this many intervals of writing is kept free beyond the reserve: one until the next
/// sample, and one for a killed action to exit.
const SAMPLES_AHEAD: u64 = 2;

/// An action that wrote less is not killed for the store's limit, because that would not help.
const MIN_VICTIM_BYTES: u64 = RESERVE_BYTES;

/// After a kill, the next one waits until the victim's folder is emptied or this time has passed.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// Watches what the actions of a worker write.
#[derive(Debug)]
pub(crate) struct Watch(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    folder: PathBuf,
    reclaimer: Arc<Reclaimer>,
    running: Mutex<Running>,
    /// Signals that an action has started.
    action_started: Notify,
    /// The same signal for the task that detects a full disk.
    wake_detector: Notify,
}

#[derive(Debug, Default)]
struct Running {
    all: HashMap<WatchId, Entry>,
    last: WatchId,
}

#[derive(Debug)]
struct Entry {
    folder: PathBuf,
    began: Instant,
    claim: Arc<Claim>,
    /// The file system when it was last seen full while the action ran.
    full: Option<DiskSample>,
    /// Taken when the action is told to stop.
    end: Option<oneshot::Sender<Excess>>,
}

/// The registration of a running command.
#[derive(Debug)]
pub(crate) struct Watched {
    shared: Arc<Shared>,
    number: WatchId,
    folder: PathBuf,
    claim: Arc<Claim>,
    ended: oneshot::Receiver<Excess>,
}

impl Watch {
    /// Watches actions whose folders lie in `folder`, as a task of `tasks`.
    pub(crate) fn start(folder: PathBuf, reclaimer: Arc<Reclaimer>, tasks: &TaskGroup) -> Self {
        let shared = Arc::new(Shared {
            folder,
            reclaimer,
            wake_detector: Notify::new(),
            running: Mutex::default(),
            action_started: Notify::new(),
        });
        let round = Monitor { shared: Arc::clone(&shared), pace: Pace::default(), ending: None };
        tasks.spawn("scratch", round.run(tasks.stop()));
        let detector = Arc::clone(&shared);
        let stop = tasks.stop();
        tasks.spawn("full disk detector", async move {
            stop.until_requested(detector.detect_full_disk()).await;
        });
        Self(shared)
    }

    /// Starts watching the folder of a command.
    pub(crate) fn begin(&self, folder: &Path, claim: Arc<Claim>) -> Watched {
        let (end, ended) = oneshot::channel();
        let entry = Entry {
            folder: folder.to_owned(),
            began: Instant::now(),
            claim: Arc::clone(&claim),
            full: None,
            end: Some(end),
        };
        let number = {
            let mut running = self.0.running();
            running.last += 1;
            let number = running.last;
            running.all.insert(number, entry);
            number
        };
        self.0.action_started.notify_one();
        self.0.wake_detector.notify_one();
        let shared = Arc::clone(&self.0);
        let folder = folder.to_owned();
        Watched { shared, number, folder, claim, ended }
    }
}

impl Watched {
    /// Resolves when the action must be killed.
    pub(crate) async fn exceeded(&mut self) -> Excess {
        match (&mut self.ended).await {
            Ok(excess) => excess,
            // The sender is gone, so no kill can follow.
            Err(_) => future::pending().await,
        }
    }

    /// Returns a finished command's usage if the file system is full or was full during the run.
    ///
    /// # Errors
    /// If the folder cannot be read.
    pub(crate) async fn found_full(&self) -> Result<Option<Excess>, Error> {
        let seen = DiskSample::of(&self.shared.folder)?;
        let earlier = self.shared.running().all.get(&self.number).and_then(|it| it.full);
        let full = Some(seen).filter(DiskSample::is_full).or(earlier);
        if full.is_none() {
            return Ok(None);
        }
        Ok(Some(Excess { full, ..self.excess().await? }))
    }

    /// Measures the action and describes its usage as exceeding the limit.
    ///
    /// # Errors
    /// If the folder cannot be read.
    pub(crate) async fn excess(&self) -> Result<Excess, Error> {
        let folder = self.folder.clone();
        let taken = blocking("measure the folder of an action", move || {
            measure(&folder).map_err(|error| Error::fault("measure the folder of an action", error))
        })
        .await?;
        let limit_bytes =
            self.shared.reclaimer.store().map(|external_entries| external_entries.limit_bytes());
        Ok(Excess { taken, limit_bytes, full: None })
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.claim.close();
        self.shared.running().all.remove(&self.number);
    }
}

impl Shared {
    fn running(&self) -> MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_idle(&self) -> bool {
        self.running().all.is_empty()
    }

    /// The age of the oldest running action.
    fn oldest(&self, now: Instant) -> Option<Duration> {
        let began = self.running().all.values().map(|entry| entry.began).min();
        began.map(|began| now.saturating_duration_since(began))
    }

    /// Marks all running actions whenever the disk is full. A command can fill the disk, fail a write and clean up
    /// within milliseconds, so the sampling rate rises as free space falls. Measuring and evicting must not delay it.
    async fn detect_full_disk(&self) {
        loop {
            if self.is_idle() {
                self.wake_detector.notified().await;
            }
            let seen = DiskSample::of(&self.folder).ok();
            if let Some(full) = seen.filter(DiskSample::is_full) {
                self.note_full(full);
            }
            let pause = seen.map_or(SAMPLE_EVERY, |seen| seen.time_to_fill());
            time::sleep(pause.clamp(MIN_SAMPLE_PAUSE, SAMPLE_EVERY)).await;
        }
    }

    fn note_full(&self, seen: DiskSample) {
        self.running().all.values_mut().for_each(|entry| entry.full = Some(seen));
    }

    fn older_than(&self, age: Duration) -> Vec<(WatchId, PathBuf)> {
        let running = self.running();
        let old = running.all.iter().filter(|(_, entry)| entry.began.elapsed() >= age);
        old.map(|(number, entry)| (*number, entry.folder.clone())).collect()
    }

    /// Measures the actions that have run for at least `age`.
    async fn measure(&self, age: Duration) -> Result<Vec<(WatchId, FolderUsage)>, Error> {
        let folders = self.older_than(age);
        blocking("measure what actions write", move || {
            let taken = |folder: &Path| match measure(folder) {
                Ok(taken) => Some(taken),
                // The action has probably ended. Skip it in any case.
                Err(error) => {
                    tracing::debug!(folder = %folder.display(), %error, "Failed to measure an action's folder");
                    None
                }
            };
            let measured = folders.into_iter();
            Ok(measured.filter_map(|(number, folder)| Some((number, taken(&folder)?))).collect())
        })
        .await
    }

    fn claim(&self, number: WatchId) -> Option<Arc<Claim>> {
        self.running().all.get(&number).map(|entry| Arc::clone(&entry.claim))
    }
}

/// The state of the monitoring task.
struct Monitor {
    shared: Arc<Shared>,
    pace: Pace,
    /// The last killed action and the time of the kill.
    ending: Option<(Weak<Claim>, Instant)>,
}

impl Monitor {
    async fn run(mut self, stop: Stop) {
        loop {
            tokio::select! {
                () = self.shared.action_started.notified() => {}
                () = stop.requested() => return,
            }
            let mut looks = time::interval_at(time::Instant::now() + SAMPLE_EVERY, SAMPLE_EVERY);
            looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while !self.shared.is_idle() {
                tokio::select! {
                    _ = looks.tick() => {}
                    () = stop.requested() => return,
                }
                if let Err(error) = self.sample().await {
                    // File system errors also surface in the actions themselves.
                    tracing::debug!(
                        error = with_causes(&error),
                        "Failed to check the disk usage of actions"
                    );
                }
            }
            self.pace.reset();
        }
    }

    async fn sample(&mut self) -> Result<(), Error> {
        let seen = DiskSample::of(&self.shared.folder)?;
        if seen.is_full() {
            self.shared.note_full(seen);
        }
        let expected_bytes = self.pace.sample(seen).saturating_mul(SAMPLES_AHEAD);
        let seen = self.shared.reclaimer.reclaim(seen, expected_bytes).await?;
        // Otherwise the evicted bytes would mask writes before the next sample.
        self.pace.sample(seen);
        let lack = seen.shortfall(expected_bytes);
        let now = Instant::now();
        let Some(oldest) = self.shared.oldest(now) else { return Ok(()) };
        let limit_bytes =
            self.shared.reclaimer.store().map(|external_entries| external_entries.limit_bytes());
        let due = self.pace.due(now, oldest, limit_bytes.unwrap_or(u64::MAX), lack);
        let Due::Measure(age) = due else { return Ok(()) };
        let measured = self.shared.measure(age).await?;
        self.pace.measured(Instant::now(), now.elapsed());
        let (victim, full) = if self.hold(&measured).await? {
            (to_blame(&measured, lack), Some(seen))
        } else {
            (most(&measured), None)
        };
        let Some(number) = victim else { return Ok(()) };
        let taken = measured.iter().find(|(of, _)| *of == number).map(|(_, taken)| *taken);
        let taken = taken.unwrap_or_default();
        self.end(number, Excess { taken, limit_bytes, full });
        Ok(())
    }

    /// Reserves the measured usage in the store. Returns false if it does not all fit.
    async fn hold(&self, measured: &[(WatchId, FolderUsage)]) -> Result<bool, Error> {
        let Some(external_entries) = self.shared.reclaimer.store() else { return Ok(true) };
        let mut fits = true;
        for (number, taken) in measured {
            let Some(claim) = self.shared.claim(*number) else { continue };
            match claim.hold(taken.bytes, external_entries).await {
                Ok(()) => {}
                Err(Storage::Full { .. }) => fits = false,
                Err(error) => {
                    return Err(Error::storage("reserve space for an action's files", error));
                }
            }
        }
        Ok(fits)
    }

    /// Signals an action to stop, unless an earlier kill is still in progress.
    fn end(&mut self, number: WatchId, excess: Excess) {
        let is_ending = |(claim, since): &(Weak<Claim>, Instant)| {
            claim.strong_count() > 0 && since.elapsed() < KILL_TIMEOUT
        };
        if self.ending.as_ref().is_some_and(is_ending) {
            return;
        }
        let mut running = self.shared.running();
        let Some(entry) = running.all.get_mut(&number) else { return };
        let Some(end) = entry.end.take() else { return };
        self.ending = Some((Arc::downgrade(&entry.claim), Instant::now()));
        // The action may have ended meanwhile.
        let _ = end.send(excess);
    }
}

/// The action that wrote most, if it wrote at least `MIN_VICTIM_BYTES`.
fn most(measured: &[(WatchId, FolderUsage)]) -> Option<WatchId> {
    let (number, taken) = measured.iter().max_by_key(|(_, taken)| taken.bytes)?;
    (taken.bytes >= MIN_VICTIM_BYTES).then_some(*number)
}
