//! Keeps a spare runner of each recent shared save on each idle worker.
//!
//! The node to which a worker reports a save adds its call to a list in the bucket or in
//! `--cache_dir`. The leader reads that list, and sends the workers one call for each spare that
//! they lack. The list is only a hint, because a worker checks that the latest save is of that
//! call.

mod list;

use std::{collections::HashMap, sync::Arc, time::Duration};

use bbb_grpc::execution::{Reruns, SavingCall};
use bbb_lifecycle::TaskGroup;
use bbb_node_rpc::work::SchedulerHandle;
use bbb_platform::names::WORKER;
use bbb_scheduler::{Absence, SPARE, Snapshot, Stage, Watch, WorkerState};
use object_store::ObjectStore;
use tokio::time::{Instant, sleep};

pub(super) use self::list::FOLDER;
use self::list::SaveList;

const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The wait after an attempt that has left no spare. It doubles with each further one.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_hours(1);

/// The leader's part.
struct SpareKeeper {
    scheduler: SchedulerHandle,
    reruns: Reruns,
    list: SaveList,
    /// By the name of the worker, and the key of the spare.
    attempts: HashMap<(String, u64), Attempt>,
}

/// The latest attempt to give one worker one spare.
struct Attempt {
    /// Set until its call has ended.
    call: Option<Watch>,
    started: Instant,
    backoff: Duration,
    /// Whether the warm command has failed, which it would do again.
    has_failed: bool,
    /// Tells the attachments of a worker apart.
    uptime: Option<Duration>,
    /// See [`latest_call_ms`].
    called_ms: u64,
}

/// Starts this node's tasks. Returns where the calls that have saved are to be sent.
pub(super) fn start(
    store: Arc<dyn ObjectStore>,
    scheduler: SchedulerHandle,
    reruns: Reruns,
    tasks: &TaskGroup,
) -> Arc<dyn bbb_tool_caches::SaveList> {
    let saving_calls = list::spawn_writer(Arc::clone(&store), tasks);
    let list = SaveList::new(store);
    let keeper = SpareKeeper { scheduler, reruns, list, attempts: HashMap::new() };
    tasks.spawn_until_stop("spares", keeper.run());
    Arc::new(saving_calls)
}

impl SpareKeeper {
    async fn run(mut self) {
        loop {
            sleep(LOOK_EVERY).await;
            let Some(snapshot) = self.scheduler.snapshot_if_leader().await else {
                self.attempts.clear();
                self.list.mark_outdated();
                continue;
            };
            self.follow_calls(&snapshot).await;
            let saves = self.list.latest(&snapshot).await;
            self.attempts.retain(|(worker, key), attempt| {
                snapshot.workers.iter().any(|attached| attached.offer.name == *worker)
                    && (attempt.call.is_some() || saves.iter().any(|save| save.spare_key() == *key))
            });
            let is_idle =
                |worker: &&WorkerState| worker.busy == 0 && worker.calls == 0 && takes_work(worker);
            for worker in snapshot.workers.iter().filter(is_idle) {
                if let Some(save) = saves.iter().find(|save| self.is_due(worker, save)) {
                    self.prepare(worker, save).await;
                }
            }
        }
    }

    /// Notes the calls that have ended, and cancels those that are in the way.
    async fn follow_calls(&mut self, snapshot: &Snapshot) {
        for ((name, _), attempt) in &mut self.attempts {
            let Some(state) = attempt.call.as_mut().map(Watch::current) else { continue };
            let worker = snapshot.workers.iter().find(|worker| worker.offer.name == *name);
            let is_needed =
                |worker: &WorkerState| worker.busy >= worker.offer.slots || worker.calls > 1;
            if state.stage.is_completed() {
                attempt.has_failed =
                    SavingCall::exit_code(&state.stage).is_some_and(|code| code != 0);
                attempt.call = None;
            } else if matches!(state.stage, Stage::Queued { .. })
                || worker.is_none_or(|worker| is_needed(worker) || !takes_work(worker))
            {
                // Only a scheduler that has stopped refuses.
                let _ = self.scheduler.dispatch().cancel(state.id).await;
            }
        }
    }

    /// A job that has taken a spare, or a restart of the worker, ends the backoff. A spare that
    /// has ended for lack of memory or disk space comes back ever more rarely.
    fn is_due(&self, worker: &WorkerState, save: &SavingCall) -> bool {
        let key = save.spare_key();
        let attempt = self.attempts.get(&(worker.offer.name.clone(), key));
        !worker.runners.iter().any(|runner| runner.key == key)
            && attempt.is_none_or(|attempt| {
                let backoff = if attempt.has_failed { MAX_BACKOFF } else { attempt.backoff };
                attempt.call.is_none()
                    && (attempt.is_outdated(worker) || attempt.started.elapsed() >= backoff)
            })
    }

    async fn prepare(&mut self, worker: &WorkerState, save: &SavingCall) {
        let name = (worker.offer.name.clone(), save.spare_key());
        let earlier = self.attempts.remove(&name).filter(|attempt| !attempt.is_outdated(worker));
        let mut attempt = Attempt {
            call: None,
            started: Instant::now(),
            backoff: earlier
                .map_or(FIRST_BACKOFF, |attempt| (2 * attempt.backoff).min(MAX_BACKOFF)),
            has_failed: false,
            uptime: worker.offer.uptime,
            called_ms: latest_call_ms(worker),
        };
        let submission = self.reruns.spare(save).await;
        if let Some(mut submission) =
            submission.filter(|submission| worker.offer.fits(&submission.requirement))
        {
            submission.requirement = submission.requirement.with([(WORKER, &*name.0)]);
            attempt.call = self.scheduler.dispatch().submit(submission).await.ok();
            attempt.call.iter_mut().for_each(|call| call.on_drop(Absence::Left));
        }
        self.attempts.insert(name, attempt);
    }
}

impl Attempt {
    fn is_outdated(&self, worker: &WorkerState) -> bool {
        self.uptime != worker.offer.uptime
            || !self.has_failed && self.called_ms < latest_call_ms(worker)
    }
}

const fn takes_work(worker: &WorkerState) -> bool {
    !worker.draining && worker.quarantine_reason.is_none()
}

/// When the latest call of a job began on this worker, in Unix milliseconds.
fn latest_call_ms(worker: &WorkerState) -> u64 {
    let of_jobs = worker.runners.iter().filter(|runner| runner.identity != SPARE);
    of_jobs.map(|runner| runner.called_ms).max().unwrap_or(0)
}
