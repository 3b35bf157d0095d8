//! Background tasks that measure how much running actions write, and signal the largest writer to
//! stop when the store or the disk is full. `SandboxRunner` registers each command and does the
//! killing.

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
    DiskExcess, MonitorId, SpaceClaim,
    measure::{FolderUsage, measure},
    pace::{MeasurementDue, MeasurementSchedule, choose_victim},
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
pub(crate) struct DiskMonitor(Arc<MonitorState>);

#[derive(Debug)]
struct MonitorState {
    folder: PathBuf,
    reclaimer: Arc<Reclaimer>,
    running: Mutex<RunningActions>,
    /// Signals that an action has started.
    action_started: Notify,
    /// The same signal for the task that detects a full disk.
    wake_detector: Notify,
}

#[derive(Debug, Default)]
struct RunningActions {
    all: HashMap<MonitorId, RunningAction>,
    last: MonitorId,
}

#[derive(Debug)]
struct RunningAction {
    folder: PathBuf,
    began: Instant,
    claim: Arc<SpaceClaim>,
    /// The file system when it was last seen full while the action ran.
    full: Option<DiskSample>,
    /// Taken when the action is signalled to stop.
    end: Option<oneshot::Sender<DiskExcess>>,
}

/// The registration of a running command.
#[derive(Debug)]
pub(crate) struct MonitoredAction {
    shared: Arc<MonitorState>,
    id: MonitorId,
    folder: PathBuf,
    claim: Arc<SpaceClaim>,
    ended: oneshot::Receiver<DiskExcess>,
}

impl DiskMonitor {
    /// Watches actions whose folders lie in `folder`, as a task of `tasks`.
    pub(crate) fn start(folder: PathBuf, reclaimer: Arc<Reclaimer>, tasks: &TaskGroup) -> Self {
        let shared = Arc::new(MonitorState {
            folder,
            reclaimer,
            wake_detector: Notify::new(),
            running: Mutex::default(),
            action_started: Notify::new(),
        });
        let sampler = Sampler {
            shared: Arc::clone(&shared),
            schedule: MeasurementSchedule::default(),
            last_kill: None,
        };
        tasks.spawn("scratch", sampler.run(tasks.stop()));
        let detector = Arc::clone(&shared);
        tasks.spawn_until_stop(
            "full disk detector",
            async move { detector.detect_full_disk().await },
        );
        Self(shared)
    }

    /// Starts watching the folder of a command.
    pub(crate) fn begin(&self, folder: &Path, claim: Arc<SpaceClaim>) -> MonitoredAction {
        claim.open();
        let (end, ended) = oneshot::channel();
        let entry = RunningAction {
            folder: folder.to_owned(),
            began: Instant::now(),
            claim: Arc::clone(&claim),
            full: None,
            end: Some(end),
        };
        let id = {
            let mut running = self.0.running();
            running.last += 1;
            let id = running.last;
            running.all.insert(id, entry);
            id
        };
        self.0.action_started.notify_one();
        self.0.wake_detector.notify_one();
        let shared = Arc::clone(&self.0);
        let folder = folder.to_owned();
        MonitoredAction { shared, id, folder, claim, ended }
    }
}

impl MonitoredAction {
    /// Resolves when the action must be killed.
    pub(crate) async fn exceeded(&mut self) -> DiskExcess {
        match (&mut self.ended).await {
            Ok(excess) => excess,
            // The sender is gone, so no kill can follow.
            Err(_) => future::pending().await,
        }
    }

    /// Returns a finished command's usage if the file system is full or was full while it ran.
    ///
    /// # Errors
    /// If the folder cannot be read.
    pub(crate) async fn excess_if_disk_was_full(&self) -> Result<Option<DiskExcess>, Error> {
        let disk = DiskSample::of(&self.shared.folder)?;
        let earlier = self.shared.running().all.get(&self.id).and_then(|it| it.full);
        let full = Some(disk).filter(DiskSample::is_full).or(earlier);
        if full.is_none() {
            return Ok(None);
        }
        Ok(Some(DiskExcess { full, ..self.excess().await? }))
    }

    /// Measures the action and describes its usage as exceeding the limit.
    ///
    /// # Errors
    /// If the folder cannot be read.
    pub(crate) async fn excess(&self) -> Result<DiskExcess, Error> {
        let folder = self.folder.clone();
        let usage = blocking("measure the folder of an action", move || {
            measure(&folder).map_err(|error| Error::fault("measure the folder of an action", error))
        })
        .await?;
        let limit_bytes =
            self.shared.reclaimer.store().map(|external_entries| external_entries.limit_bytes());
        Ok(DiskExcess { usage, limit_bytes, full: None })
    }
}

impl Drop for MonitoredAction {
    fn drop(&mut self) {
        self.claim.close();
        self.shared.running().all.remove(&self.id);
    }
}

impl MonitorState {
    fn running(&self) -> MutexGuard<'_, RunningActions> {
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

    /// Marks all running actions whenever the disk is full, so that their results are distrusted. A
    /// command can fill the disk, fail a write and clean up within milliseconds, so the sampling
    /// rate rises as free space falls. Measuring and evicting must not delay it.
    async fn detect_full_disk(&self) {
        loop {
            if self.is_idle() {
                self.wake_detector.notified().await;
            }
            let disk = DiskSample::of(&self.folder).ok();
            if let Some(full) = disk.filter(DiskSample::is_full) {
                self.mark_all_full(full);
            }
            let pause = disk.map_or(SAMPLE_EVERY, |disk| disk.time_to_fill());
            time::sleep(pause.clamp(MIN_SAMPLE_PAUSE, SAMPLE_EVERY)).await;
        }
    }

    fn mark_all_full(&self, disk: DiskSample) {
        self.running().all.values_mut().for_each(|entry| entry.full = Some(disk));
    }

    fn older_than(&self, age: Duration) -> Vec<(MonitorId, PathBuf)> {
        let running = self.running();
        let old = running.all.iter().filter(|(_, entry)| entry.began.elapsed() >= age);
        old.map(|(id, entry)| (*id, entry.folder.clone())).collect()
    }

    /// Measures the actions that have run for at least `age`.
    async fn measure(&self, age: Duration) -> Result<Vec<(MonitorId, FolderUsage)>, Error> {
        let folders = self.older_than(age);
        blocking("measure what actions write", move || {
            let usage = |folder: &Path| match measure(folder) {
                Ok(usage) => Some(usage),
                // The action has probably ended. Skip it in any case.
                Err(error) => {
                    tracing::debug!(folder = %folder.display(), %error, "Failed to measure an action's folder");
                    None
                }
            };
            let measured = folders.into_iter();
            Ok(measured.filter_map(|(id, folder)| Some((id, usage(&folder)?))).collect())
        })
        .await
    }

    fn claim(&self, id: MonitorId) -> Option<Arc<SpaceClaim>> {
        self.running().all.get(&id).map(|entry| Arc::clone(&entry.claim))
    }
}

/// The state of the monitoring task.
struct Sampler {
    shared: Arc<MonitorState>,
    schedule: MeasurementSchedule,
    /// The last killed action and the time of the kill.
    last_kill: Option<(Weak<SpaceClaim>, Instant)>,
}

impl Sampler {
    async fn run(mut self, stop: Stop) {
        loop {
            tokio::select! {
                () = self.shared.action_started.notified() => {}
                () = stop.requested() => return,
            }
            let mut ticks = time::interval_at(time::Instant::now() + SAMPLE_EVERY, SAMPLE_EVERY);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while !self.shared.is_idle() {
                tokio::select! {
                    _ = ticks.tick() => {}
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
            self.schedule.reset();
        }
    }

    async fn sample(&mut self) -> Result<(), Error> {
        let disk = DiskSample::of(&self.shared.folder)?;
        if disk.is_full() {
            self.shared.mark_all_full(disk);
        }
        let expected_bytes = self.schedule.sample(disk).saturating_mul(SAMPLES_AHEAD);
        let disk = self.shared.reclaimer.reclaim(disk, expected_bytes).await?;
        // Otherwise the evicted bytes would mask writes before the next sample.
        self.schedule.sample(disk);
        let shortfall = disk.shortfall(expected_bytes);
        let now = Instant::now();
        let Some(oldest) = self.shared.oldest(now) else { return Ok(()) };
        let limit_bytes =
            self.shared.reclaimer.store().map(|external_entries| external_entries.limit_bytes());
        let due = self.schedule.due(now, oldest, limit_bytes.unwrap_or(u64::MAX), shortfall);
        let MeasurementDue::Measure(age) = due else { return Ok(()) };
        let measured = self.shared.measure(age).await?;
        self.schedule.measured(Instant::now(), now.elapsed());
        // If the store has space for all that was written, only a full file system is a reason to
        // kill.
        let (victim, full) = if self.reserve(&measured).await? {
            (choose_victim(&measured, shortfall), Some(disk))
        } else {
            (largest_writer(&measured), None)
        };
        let Some(id) = victim else { return Ok(()) };
        let usage = measured.iter().find(|(of, _)| *of == id).map(|(_, usage)| *usage);
        let usage = usage.unwrap_or_default();
        self.signal_kill(id, DiskExcess { usage, limit_bytes, full });
        Ok(())
    }

    /// Reserves the measured usage in the store. Returns false if it does not all fit.
    async fn reserve(&self, measured: &[(MonitorId, FolderUsage)]) -> Result<bool, Error> {
        let Some(external_entries) = self.shared.reclaimer.store() else { return Ok(true) };
        let mut fits = true;
        for (id, usage) in measured {
            let Some(claim) = self.shared.claim(*id) else { continue };
            match claim.reserve(usage.bytes, external_entries).await {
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
    fn signal_kill(&mut self, id: MonitorId, excess: DiskExcess) {
        let is_ending = |(claim, since): &(Weak<SpaceClaim>, Instant)| {
            claim.strong_count() > 0 && since.elapsed() < KILL_TIMEOUT
        };
        if self.last_kill.as_ref().is_some_and(is_ending) {
            return;
        }
        let mut running = self.shared.running();
        let Some(entry) = running.all.get_mut(&id) else { return };
        let Some(end) = entry.end.take() else { return };
        self.last_kill = Some((Arc::downgrade(&entry.claim), Instant::now()));
        // The action may have ended meanwhile.
        let _ = end.send(excess);
    }
}

/// The action that wrote most, if it wrote at least `MIN_VICTIM_BYTES`.
fn largest_writer(measured: &[(MonitorId, FolderUsage)]) -> Option<MonitorId> {
    let (id, usage) = measured.iter().max_by_key(|(_, usage)| usage.bytes)?;
    (usage.bytes >= MIN_VICTIM_BYTES).then_some(*id)
}
