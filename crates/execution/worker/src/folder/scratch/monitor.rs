//! Background tasks that measure how much running actions write, and signal the largest writer to
//! stop when the store or the disk is full. `SandboxRunner` registers each command and does the
//! killing.

use std::{
    collections::HashMap,
    future,
    path::PathBuf,
    sync::{Arc, Mutex, Weak},
    time::{Duration, Instant},
};

use bbb_lifecycle::{Stop, TaskGroup};
use bbb_staging::StagedInputs;
use bbb_store::Error as Storage;
use bbb_sync::{lock, with_causes};
use tokio::{
    sync::{Notify, oneshot},
    time::{self, MissedTickBehavior},
};

use crate::{
    error::{Error, blocking, blocking_io},
    folder::{
        cleanup::ActionFolder,
        free_space::{DiskSample, RESERVE_BYTES},
        reclaim::Reclaimer,
    },
};

use super::{
    DiskExcess, MonitorId, SpaceClaim,
    excess::allowed_bytes,
    measure::{FolderUsage, measure},
    pace::{MeasurementDue, MeasurementSchedule, choose_victim},
    unlinked::UnlinkedFiles,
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

/// The writes of all actions leave 1/N of the store to the latest blobs. These are the inputs of
/// queued actions and retries, and may be the only copies.
const SPARED_SHARE: u64 = 8;

/// After a kill, the next one waits until the victim's folder is emptied or this time has passed.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// Watches what the actions of a worker write.
#[derive(Clone, Debug)]
pub struct DiskMonitor(Arc<MonitorState>);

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
    folder: WatchedFolder,
    /// The space of its inputs that nobody else has reserved.
    unreserved_bytes: u64,
    began: Instant,
    claim: Arc<SpaceClaim>,
    /// The file system when it was last seen full while the action ran.
    full: Option<DiskSample>,
    /// Taken when the action is signalled to stop.
    end: Option<oneshot::Sender<DiskExcess>>,
}

/// An action's folder, and the space in it that the command has not written.
#[derive(Clone, Debug)]
struct WatchedFolder {
    path: PathBuf,
    input_bytes: u64,
}

impl WatchedFolder {
    /// What the command has written. Blocks.
    fn measure(&self) -> rustix::io::Result<FolderUsage> {
        let usage = measure(&self.path)?;
        Ok(FolderUsage { bytes: usage.bytes.saturating_sub(self.input_bytes), ..usage })
    }
}

/// The registration of a running command.
#[derive(Debug)]
pub struct MonitoredAction {
    shared: Arc<MonitorState>,
    id: MonitorId,
    folder: WatchedFolder,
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
    pub fn begin(&self, folder: &ActionFolder, inputs: Option<&StagedInputs>) -> MonitoredAction {
        let copies = inputs.filter(|inputs| !inputs.are_hard_links());
        let unreserved = copies.filter(|it| !it.are_pooled());
        let [input_bytes, unreserved_bytes] =
            [copies, unreserved].map(|it| it.map_or(0, StagedInputs::own_bytes));
        self.watch(folder, input_bytes, unreserved_bytes)
    }

    /// Starts watching a folder of which the store already counts `counted_bytes`.
    pub fn begin_beyond(&self, folder: &ActionFolder, counted_bytes: u64) -> MonitoredAction {
        self.watch(folder, counted_bytes, /* unreserved_bytes */ 0)
    }

    fn watch(
        &self,
        folder: &ActionFolder,
        input_bytes: u64,
        unreserved_bytes: u64,
    ) -> MonitoredAction {
        let claim = Arc::clone(folder.space_claim());
        let folder = WatchedFolder { path: folder.path().to_owned(), input_bytes };
        claim.open();
        let (end, ended) = oneshot::channel();
        let entry = RunningAction {
            folder: folder.clone(),
            unreserved_bytes,
            began: Instant::now(),
            claim: Arc::clone(&claim),
            full: None,
            end: Some(end),
        };
        let id = {
            let mut running = lock(&self.0.running);
            running.last += 1;
            let id = running.last;
            running.all.insert(id, entry);
            id
        };
        self.0.action_started.notify_one();
        self.0.wake_detector.notify_one();
        let shared = Arc::clone(&self.0);
        MonitoredAction { shared, id, folder, claim, ended }
    }
}

impl MonitoredAction {
    /// Resolves when the action must be killed.
    pub async fn exceeded(&mut self) -> DiskExcess {
        match (&mut self.ended).await {
            Ok(excess) => excess,
            // The sender is gone, so no kill can follow.
            Err(_) => future::pending().await,
        }
    }

    /// Returns a finished command's usage if the file system is full or was full while it ran. For
    /// a command that has failed, a disk that is almost full counts too.
    ///
    /// # Errors
    /// If the folder cannot be read.
    pub async fn excess_if_disk_was_full(
        &self,
        has_passed: bool,
    ) -> Result<Option<DiskExcess>, Error> {
        let disk = DiskSample::of(&self.shared.folder)?;
        let earlier = lock(&self.shared.running).all.get(&self.id).and_then(|it| it.full);
        let is_full = disk.is_full() || !has_passed && disk.is_below_reserve();
        let full = is_full.then_some(disk).or(earlier);
        if full.is_none() {
            return Ok(None);
        }
        let folder = self.folder.clone();
        let usage =
            blocking_io("measure the folder of an action", move || folder.measure()).await?;
        Ok(Some(DiskExcess::new(usage, self.shared.limit_bytes(), full)))
    }

    /// How much the action may write.
    pub fn allowed_bytes(&self) -> u64 {
        allowed_bytes(self.shared.limit_bytes())
    }
}

impl Drop for MonitoredAction {
    fn drop(&mut self) {
        self.claim.close();
        lock(&self.shared.running).all.remove(&self.id);
    }
}

impl MonitorState {
    fn limit_bytes(&self) -> Option<u64> {
        self.reclaimer.store().map(|store| store.limit_bytes())
    }

    fn is_idle(&self) -> bool {
        lock(&self.running).all.is_empty()
    }

    /// The age of the oldest running action.
    fn oldest(&self, now: Instant) -> Option<Duration> {
        let began = lock(&self.running).all.values().map(|entry| entry.began).min();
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
        lock(&self.running).all.values_mut().for_each(|entry| entry.full = Some(disk));
    }

    fn older_than(&self, age: Duration) -> Vec<(MonitorId, WatchedFolder)> {
        let running = lock(&self.running);
        let old = running.all.iter().filter(|(_, entry)| entry.began.elapsed() >= age);
        old.map(|(id, entry)| (*id, entry.folder.clone())).collect()
    }

    /// Measures the actions that have run for at least `age`.
    async fn measure(&self, age: Duration) -> Result<Vec<(MonitorId, FolderUsage)>, Error> {
        let folders = self.older_than(age);
        blocking("measure what actions write", move || {
            let unlinked = UnlinkedFiles::find();
            let usage = |folder: &WatchedFolder| match folder.measure() {
                Ok(usage) => {
                    let bytes = usage.bytes + unlinked.bytes_of(&folder.path);
                    Some(FolderUsage { bytes, ..usage })
                }
                // The action has probably ended. Skip it in any case.
                Err(error) => {
                    tracing::debug!(folder = %folder.path.display(), %error, "Failed to measure an action's folder");
                    None
                }
            };
            let measured = folders.into_iter();
            Ok(measured.filter_map(|(id, folder)| Some((id, usage(&folder)?))).collect())
        })
        .await
    }

    /// An action's claim, and what that must cover besides its writes.
    fn claim(&self, id: MonitorId) -> Option<(Arc<SpaceClaim>, u64)> {
        lock(&self.running)
            .all
            .get(&id)
            .map(|entry| (Arc::clone(&entry.claim), entry.unreserved_bytes))
    }
}

/// The state of the monitoring task.
struct Sampler {
    shared: Arc<MonitorState>,
    schedule: MeasurementSchedule,
    last_kill: Option<Kill>,
}

struct Kill {
    claim: Weak<SpaceClaim>,
    at: Instant,
    written_bytes: u64,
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
        let limit_bytes = self.shared.limit_bytes();
        let written_bytes = self.schedule.sample(disk);
        // One `fallocate` can take the whole disk. The cache must not make way for that.
        if written_bytes > allowed_bytes(limit_bytes)
            && self.kill_above_share(&self.shared.measure(Duration::ZERO).await?)
        {
            return Ok(());
        }
        let expected_bytes = written_bytes.saturating_mul(SAMPLES_AHEAD);
        let disk = self.shared.reclaimer.reclaim(disk, expected_bytes).await?;
        // Otherwise the evicted bytes would mask writes before the next sample.
        self.schedule.sample(disk);
        let shortfall = disk.shortfall(expected_bytes);
        let now = Instant::now();
        let Some(oldest) = self.shared.oldest(now) else { return Ok(()) };
        let due = self.schedule.due(now, oldest, limit_bytes.unwrap_or(u64::MAX), shortfall);
        let MeasurementDue::Measure(age) = due else { return Ok(()) };
        let measured = self.shared.measure(age).await?;
        self.schedule.measured(Instant::now(), now.elapsed());
        if self.kill_above_share(&measured) {
            return Ok(());
        }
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
        if self.pending_kill().is_none() {
            self.signal_kill(id, DiskExcess::new(usage, limit_bytes, full));
        }
        Ok(())
    }

    /// Stops the actions that have written more than one may. Returns whether there were any.
    fn kill_above_share(&mut self, measured: &[(MonitorId, FolderUsage)]) -> bool {
        let limit_bytes = self.shared.limit_bytes();
        let mut has_killed = false;
        for (id, usage) in measured.iter().filter(|(_, it)| it.bytes > allowed_bytes(limit_bytes)) {
            has_killed |=
                self.signal_kill(*id, DiskExcess::new(*usage, limit_bytes, None)).is_some();
        }
        has_killed
    }

    /// Reserves the measured usage in the store. Returns false if it does not all fit.
    async fn reserve(&self, measured: &[(MonitorId, FolderUsage)]) -> Result<bool, Error> {
        let Some(external_entries) = self.shared.reclaimer.store() else { return Ok(true) };
        let limit_bytes = external_entries.limit_bytes();
        let unfreed_bytes = self.pending_kill().map_or(0, |kill| kill.written_bytes);
        let written_bytes: u64 = measured.iter().map(|(_, usage)| usage.bytes).sum();
        if written_bytes + unfreed_bytes > limit_bytes - limit_bytes / SPARED_SHARE {
            return Ok(false);
        }
        let mut fits = true;
        // An action that is being killed for its share must not evict any more.
        let allowed_bytes = allowed_bytes(self.shared.limit_bytes());
        for (id, usage) in measured.iter().filter(|(_, it)| it.bytes <= allowed_bytes) {
            let Some((claim, input_bytes)) = self.shared.claim(*id) else { continue };
            match claim.reserve(usage.bytes.saturating_add(input_bytes), external_entries).await {
                Ok(()) => {}
                Err(Storage::Full { .. }) => fits = false,
                Err(error) => {
                    return Err(Error::storage("reserve space for an action's files", error));
                }
            }
        }
        Ok(fits)
    }

    /// The last kill, if its victim has yet to free its space.
    fn pending_kill(&self) -> Option<&Kill> {
        let is_pending =
            |kill: &&Kill| kill.claim.strong_count() > 0 && kill.at.elapsed() < KILL_TIMEOUT;
        self.last_kill.as_ref().filter(is_pending)
    }

    /// Signals an action to stop. `None` if it has ended, or was signalled before.
    fn signal_kill(&mut self, id: MonitorId, excess: DiskExcess) -> Option<()> {
        let mut running = lock(&self.shared.running);
        let entry = running.all.get_mut(&id)?;
        let end = entry.end.take()?;
        let claim = Arc::downgrade(&entry.claim);
        self.last_kill =
            Some(Kill { claim, at: Instant::now(), written_bytes: excess.usage.bytes });
        end.send(excess).ok()
    }
}

/// The action that wrote most, if it wrote at least `MIN_VICTIM_BYTES`.
fn largest_writer(measured: &[(MonitorId, FolderUsage)]) -> Option<MonitorId> {
    let (id, usage) = measured.iter().max_by_key(|(_, usage)| usage.bytes)?;
    (usage.bytes >= MIN_VICTIM_BYTES).then_some(*id)
}
