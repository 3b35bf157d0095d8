//! The cluster's check of its own cache: runs the actions of some cache hits again, and compares the outputs.
//!
//! A node checks one hit at a time, and only while slots are idle. A check replaces no cached result and has no network.
//! If its run differs from the cached result, a second run on yet another worker tells which of them is the odd one.

#[cfg(test)]
mod tests;

use std::{
    collections::VecDeque,
    sync::{
        Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bbb_action_diff::TreeEntry;
use bbb_digest::{Digest, InstanceName};
use bbb_reapi::{RequestMetadata, proto::reapi::ExecuteResponse};
use bbb_rows::{ActionRow, RecheckRow, Recorder, Timestamp, Verdict};
use bbb_scheduler::{
    Absence, ActionKey, Description, Dispatch, End, PRIORITIES, Restrictions, Stage, Submission,
    Watch,
};
use bbb_store::{ActionResult, Provenance};
use bbb_sync::lock;
use prost::Message as _;
use quick_cache::sync::Cache;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::{
    history::conflict,
    request::{ActionRequest, digest_text},
    result::{self, is_test},
};

/// Receives the results of checks. No policy can give a client this scope, because of the control character.
const SCOPE: &str = "\trecheck";
/// The most hits that wait for a check. A further one replaces the oldest.
const MAX_WAITING: usize = 64;
/// After this time a hit is not checked any more, so that checks keep no idle cluster from shrinking.
const MAX_WAIT: Duration = Duration::from_mins(10);
/// How many checked actions are remembered, and not checked again.
const MAX_CHECKED: usize = 4096;
/// How often the scheduler's load is read, before and during a run.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the submission of an action that has run before.
pub trait Rerun: Send + Sync + 'static {
    /// `None` if the action is invalid, asks for the network or a device, or if a part of it is not stored.
    fn submission(&self, key: ActionKey) -> impl Future<Output = Option<Submission>> + Send;
}

/// The hits that wait for a check, and the count of each ending.
pub(crate) struct Rechecks {
    /// 0 while no task checks.
    pub(crate) every: AtomicUsize,
    hits: AtomicUsize,
    waiting: Mutex<VecDeque<Hit>>,
    has_waiting: Notify,
    checked: Cache<(InstanceName, Digest), ()>,
    /// By index in [`ENDINGS`].
    counts: [AtomicU64; ENDINGS.len()],
}

const ENDINGS: [Ending; 5] = [
    Ending::Confirmed,
    Ending::Skipped,
    Ending::Differs(Verdict::Nondeterministic),
    Ending::Differs(Verdict::SuspectWriter),
    Ending::Differs(Verdict::SuspectWorker),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Confirmed,
    /// The action could not be run, or the slots were needed.
    Skipped,
    Differs(Verdict),
}

struct Hit {
    at: Instant,
    key: ActionKey,
    metadata: RequestMetadata,
    writer: Provenance,
    cached: Run,
}

/// What one run of an action gave.
struct Run {
    worker: String,
    has_passed: bool,
    outputs: Vec<TreeEntry>,
}

impl Rechecks {
    pub(crate) fn new() -> Self {
        Self {
            every: AtomicUsize::new(0),
            hits: AtomicUsize::new(0),
            waiting: Mutex::default(),
            has_waiting: Notify::new(),
            checked: Cache::new(MAX_CHECKED),
            counts: Default::default(),
        }
    }

    /// Notes a cache hit, and queues it if it is its turn.
    pub(crate) fn offer(&self, request: &ActionRequest, result: &ActionResult) {
        let every = self.every.load(Ordering::Relaxed);
        if every == 0 || !self.hits.fetch_add(1, Ordering::Relaxed).is_multiple_of(every) {
            return;
        }
        let ActionKey { instance, action, restrictions } = &request.key;
        let writer = Provenance::of(result).unwrap_or_default();
        // A scope's own result can harm nobody else.
        let is_own = restrictions.scope.as_deref() == Some(&writer.scope);
        if is_own || writer.had_network || self.checked.contains_key(&(instance.clone(), *action)) {
            return;
        }
        let restrictions =
            Restrictions { scope: Some(SCOPE.into()), shares: false, no_network: true };
        let key = ActionKey { instance: instance.clone(), action: *action, restrictions };
        let metadata = request.metadata.clone();
        let cached = Run::of(*action, &metadata, result);
        let mut waiting = lock(&self.waiting);
        if waiting.len() == MAX_WAITING {
            waiting.pop_front();
        }
        waiting.push_back(Hit { at: Instant::now(), key, metadata, writer, cached });
        self.has_waiting.notify_one();
    }

    /// Each ending's name and count.
    pub(crate) fn counts(&self) -> Vec<(&'static str, u64)> {
        let name = |ending| match ending {
            Ending::Confirmed => "confirmed",
            Ending::Skipped => "skipped",
            Ending::Differs(verdict) => verdict.as_str(),
        };
        let counts = self.counts.iter().map(|count| count.load(Ordering::Relaxed));
        ENDINGS.map(name).into_iter().zip(counts).collect()
    }

    /// Checks the hits that wait. Never returns.
    pub(crate) async fn run(
        &self,
        reruns: &impl Rerun,
        dispatch: &dyn Dispatch,
        recorder: &Recorder,
    ) {
        loop {
            let Some(hit) = lock(&self.waiting).pop_back() else {
                self.has_waiting.notified().await;
                continue;
            };
            let id = (hit.key.instance.clone(), hit.key.action);
            if self.checked.contains_key(&id) {
                continue;
            }
            let ending = hit.check(reruns, dispatch, recorder).await.unwrap_or(Ending::Skipped);
            if ending != Ending::Skipped {
                self.checked.insert(id, ());
            }
            for (_, count) in ENDINGS.iter().zip(&self.counts).filter(|(it, _)| **it == ending) {
                count.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

impl Hit {
    /// Records a difference. `None` if a run did not take place.
    async fn check(
        &self,
        reruns: &impl Rerun,
        dispatch: &dyn Dispatch,
        recorder: &Recorder,
    ) -> Option<Ending> {
        let mut avoids = Vec::new();
        if !self.writer.is_uploaded {
            avoids.push(self.cached.worker.clone());
        }
        let first = self.run_again(reruns, dispatch, avoids.clone()).await?;
        if first.agrees_with(&self.cached) {
            return Some(Ending::Confirmed);
        }
        avoids.push(first.worker.clone());
        let second = self.run_again(reruns, dispatch, avoids).await?;
        let verdict = self.verdict(&first, &second);
        self.record(recorder, verdict, &first, second.worker);
        Some(Ending::Differs(verdict))
    }

    async fn run_again(
        &self,
        reruns: &impl Rerun,
        dispatch: &dyn Dispatch,
        avoids: Vec<String>,
    ) -> Option<Run> {
        loop {
            if self.at.elapsed() > MAX_WAIT {
                return None;
            }
            if free_slots(dispatch).await? > 0 {
                break;
            }
            sleep(LOAD_INTERVAL).await;
        }
        let RequestMetadata { target, mnemonic, .. } = self.metadata.clone();
        let submission = Submission {
            mergeable: false,
            priority: *PRIORITIES.end(),
            description: Description { target, mnemonic, ..Description::default() }.into(),
            avoids,
            ..reruns.submission(self.key.clone()).await?
        };
        let mut watch = dispatch.submit(submission).await.ok()?;
        watch.on_drop(Absence::Left);
        let id = watch.current().id;
        tokio::select! {
            result = result_of(&mut watch) => Some(Run::of(self.key.action, &self.metadata, &result?)),
            () = until_slots_are_needed(dispatch) => dispatch.cancel(id).await.ok().and(None),
        }
    }

    /// `first` differs from the cached result.
    fn verdict(&self, first: &Run, second: &Run) -> Verdict {
        if second.agrees_with(first) {
            return Verdict::SuspectWriter;
        }
        // A flaky test also fails once and then passes.
        let is_elsewhere = second.worker != first.worker && !is_test(&self.metadata.mnemonic);
        if is_elsewhere && second.agrees_with(&self.cached) {
            Verdict::SuspectWorker
        } else {
            Verdict::Nondeterministic
        }
    }

    fn record(&self, recorder: &Recorder, verdict: Verdict, first: &Run, second_worker: String) {
        let run = ActionRow {
            ts: Timestamp::now(),
            instance: self.key.instance.to_string(),
            target: self.metadata.target.clone(),
            mnemonic: self.metadata.mnemonic.clone(),
            digest_function: self.key.action.function().name().to_owned(),
            action: digest_text(self.key.action),
            worker: first.worker.clone(),
            ..ActionRow::default()
        };
        let conflict = conflict(&run, (&self.cached.worker, &self.cached.outputs), &first.outputs);
        let ActionRow { ts, instance, target, mnemonic, digest_function, action, worker, .. } = run;
        recorder.record(RecheckRow {
            ts,
            instance,
            verdict,
            target,
            mnemonic,
            digest_function,
            action,
            writer: self.writer.identity.clone(),
            writer_node: self.writer.node.clone(),
            uploaded: self.writer.is_uploaded,
            first_worker: worker,
            second_worker,
            paths: if first.has_passed { conflict.paths.clone() } else { String::new() },
            ..RecheckRow::default()
        });
        if verdict == Verdict::Nondeterministic && first.has_passed && self.cached.has_passed {
            recorder.record(conflict);
        }
    }
}

impl Run {
    fn of(action: Digest, metadata: &RequestMetadata, result: &ActionResult) -> Self {
        let mut row = ActionRow::default();
        let mut outputs = result::fill(&mut row, action.function(), result);
        let has_passed = result.exit_code == 0;
        if !has_passed || is_test(&metadata.mnemonic) {
            outputs.clear();
        }
        Self { worker: row.worker, has_passed, outputs }
    }

    fn agrees_with(&self, other: &Self) -> bool {
        self.has_passed == other.has_passed && self.outputs == other.outputs
    }
}

/// The slots that no action has or waits for; negative if actions wait. `None` if no scheduler answers or no worker exists.
async fn free_slots(dispatch: &dyn Dispatch) -> Option<i64> {
    let snapshot = dispatch.snapshot().await.ok()?;
    let workers = snapshot.workers.iter().filter(|worker| !worker.draining);
    let slots: i64 = workers.map(|worker| i64::from(worker.offer.slots)).sum();
    let free = if snapshot.queued > 0 { -1 } else { slots - snapshot.executing as i64 };
    (slots > 0).then_some(free)
}

async fn until_slots_are_needed(dispatch: &dyn Dispatch) {
    loop {
        sleep(LOAD_INTERVAL).await;
        if free_slots(dispatch).await.is_none_or(|free| free < 0) {
            return;
        }
    }
}

/// `None` unless the command has run to its end.
async fn result_of(watch: &mut Watch) -> Option<ActionResult> {
    let mut state = watch.current();
    while !state.stage.is_completed() {
        state = watch.changed().await?;
    }
    let Stage::Completed { end: End::Decided(response), .. } = &state.stage else { return None };
    let response = ExecuteResponse::decode(response.clone()).ok()?;
    response.result.filter(|_| response.status.is_none_or(|status| status.code == 0))
}
