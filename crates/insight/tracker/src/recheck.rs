//! The cluster's check of its own results: runs the actions of some cache hits, `warm` results and `reuse`s again, as plain
//! commands, and compares the outputs.
//!
//! A node checks one hit and one *urgent* result, which is warm or reused, at a time. Only the latter is also checked on a busy
//! cluster. A check replaces no cached result, and no action with the network, a device or a counted resource is checked.
//! If its run differs from the cached result, a second run on yet another worker tells which of them is the odd one.

mod reuse;
mod run;
#[cfg(test)]
mod tests;
mod warm;

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_platform::{ADMITTED_BY, EXTERNAL, names::POOL};
use bbb_reapi::{RequestMetadata, proto::reapi::ExecuteResponse};
use bbb_rows::{ActionRow, RecheckRow, Recorder, Timestamp, Verdict};
use bbb_scheduler::{
    Absence, ActionKey, Description, Dispatch, End, LayerUse, PRIORITIES, Platform, RegistryLogin,
    Restrictions, Stage, Submission, Watch,
};
use bbb_store::{ActionResult, Provenance, Scoped};
use bbb_sync::lock;
use prost::Message as _;
use quick_cache::sync::Cache;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

pub(crate) use self::reuse::Comparison;
pub use self::warm::WarmResult;
use self::{
    run::{Run, ran_as_asked, text_of},
    warm::WarmCounts,
};
use crate::{
    history::conflict,
    request::{ActionRequest, digest_text},
    result::is_test,
};

/// The most hits, and the most urgent results, that wait for a check. A further hit replaces the oldest.
const MAX_WAITING: usize = 64;
/// After this time a hit is not checked any more, so that checks keep no idle cluster from shrinking.
const MAX_WAIT: Duration = Duration::from_mins(10);
/// After this time the check of an urgent result queues like any action. A wrong tool does most harm on a busy cluster.
const MAX_URGENT_WAIT: Duration = Duration::from_secs(30);
/// How many checked actions are remembered, and not checked again.
const MAX_CHECKED: usize = 4096;
/// How often the scheduler's load is read, before and during a run.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the submission of an action that has run before.
pub trait Rerun: Send + Sync + 'static {
    /// `None` if the action is invalid, asks for the network or a device, or if a part of it is not stored.
    fn submission(&self, key: ActionKey) -> impl Future<Output = Option<Submission>> + Send;

    /// Opens the action to the workers that the policy gives to clients without a scope.
    fn route_without_scope(&self, submission: &mut Submission);
}

/// The results that wait for a check, and the count of each ending.
pub(crate) struct Rechecks {
    /// 0 while no task checks.
    pub(crate) every: AtomicUsize,
    hits: AtomicUsize,
    reuses: AtomicUsize,
    waiting: Mutex<VecDeque<Candidate>>,
    has_waiting: Notify,
    warm: Mutex<WarmCounts>,
    /// The oldest first.
    urgent: Mutex<VecDeque<Candidate>>,
    has_urgent: Notify,
    checked: Cache<(InstanceName, Digest), ()>,
    /// By index in [`ENDINGS`].
    counts: [AtomicU64; ENDINGS.len()],
}

const ENDINGS: [Ending; 8] = [
    Ending::Confirmed,
    Ending::Skipped,
    Ending::Differs(Verdict::Nondeterministic),
    Ending::Differs(Verdict::SuspectWriter),
    Ending::Differs(Verdict::SuspectWorker),
    Ending::Differs(Verdict::SuspectTool),
    Ending::Differs(Verdict::WrongReuse),
    Ending::Differs(Verdict::Inconclusive),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Confirmed,
    /// The action could not be run, or the slots were needed.
    Skipped,
    Differs(Verdict),
}

/// A result that waits for its check.
struct Candidate {
    at: Instant,
    key: ActionKey,
    metadata: RequestMetadata,
    writer: Provenance,
    cached: Run,
    /// A client's own plain run, which then is the first of the check.
    first: Option<Run>,
    registry_login: Option<Arc<RegistryLogin>>,
    /// The properties by which the policy has routed the action of a scope. `None` without a scope.
    routing: Option<Platform>,
}

impl Rechecks {
    pub(crate) fn new() -> Self {
        Self {
            every: AtomicUsize::new(0),
            hits: AtomicUsize::new(0),
            reuses: AtomicUsize::new(0),
            waiting: Mutex::default(),
            has_waiting: Notify::new(),
            warm: Mutex::new(WarmCounts::new()),
            urgent: Mutex::default(),
            has_urgent: Notify::new(),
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
        let is_own = restrictions.scope.as_deref() == Some(&writer.scope)
            || writer.reused.as_ref().is_some_and(|reused| !reused.scope.is_empty());
        // The policy may keep the actions of a scope away from members, until a client without a scope has the same.
        let is_of_scope = restrictions.scope.is_some() && !writer.scope.is_empty();
        if is_own
            || is_of_scope && !writer.worker_identity.is_empty()
            || writer.had_network
            || self.checked.contains_key(&(instance.clone(), *action))
        {
            return;
        }
        let key = key_of_check(&request.key);
        let metadata = request.metadata.clone();
        let cached = Run::of(*action, &metadata, result);
        let mut waiting = lock(&self.waiting);
        if waiting.len() == MAX_WAITING {
            waiting.pop_front();
        }
        waiting.push_back(Candidate {
            at: Instant::now(),
            key,
            metadata,
            writer,
            cached,
            first: None,
            registry_login: None,
            routing: is_of_scope.then(Platform::default),
        });
        self.has_waiting.notify_one();
    }

    /// Notes a warm result, and queues it if a check is due.
    pub(crate) fn offer_warm(&self, warm: WarmResult<'_>) {
        let every = self.every.load(Ordering::Relaxed);
        let mut urgent = lock(&self.urgent);
        // Nothing is counted while the queue is full, so a due check falls on a later result.
        if every > 0 && urgent.len() < MAX_WAITING && lock(&self.warm).count(warm, every) {
            urgent.push_back(Candidate::of_warm(warm));
            self.has_urgent.notify_one();
        }
    }

    fn queue_urgent(&self, candidate: Candidate) {
        let mut urgent = lock(&self.urgent);
        if self.every.load(Ordering::Relaxed) > 0 && urgent.len() < MAX_WAITING {
            urgent.push_back(candidate);
            self.has_urgent.notify_one();
        }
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

    /// Checks the results that wait. Never returns.
    pub(crate) async fn run(
        &self,
        reruns: &impl Rerun,
        dispatch: &dyn Dispatch,
        recorder: &Recorder,
        withdraw: &(impl Fn(&Provenance, &RecheckRow) + Sync),
    ) {
        let hits = async {
            loop {
                let Some(hit) = lock(&self.waiting).pop_back() else {
                    self.has_waiting.notified().await;
                    continue;
                };
                if !self.checked.contains_key(&hit.id()) {
                    self.count(&hit, hit.check(reruns, dispatch, recorder, withdraw).await);
                }
            }
        };
        let urgent = async {
            loop {
                let Some(result) = lock(&self.urgent).pop_front() else {
                    self.has_urgent.notified().await;
                    continue;
                };
                self.count(&result, result.check(reruns, dispatch, recorder, withdraw).await);
            }
        };
        tokio::join!(hits, urgent);
    }

    fn count(&self, candidate: &Candidate, ending: Option<Ending>) {
        if ending.is_some() {
            self.checked.insert(candidate.id(), ());
        }
        let ending = ending.unwrap_or(Ending::Skipped);
        for (_, count) in ENDINGS.iter().zip(&self.counts).filter(|(it, _)| **it == ending) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Candidate {
    fn of_warm(warm @ WarmResult { submission, result, tool, .. }: WarmResult<'_>) -> Self {
        let writer = Provenance {
            identity: submission.description.identity.clone(),
            scope: warm.scope().to_owned(),
            warm_tool: tool.to_owned(),
            ..Provenance::default()
        };
        let mut candidate = Self::of_submission(submission, result, writer);
        candidate.writer.node.clone_from(&candidate.cached.worker);
        candidate
    }

    fn of_submission(submission: &Submission, result: &ActionResult, writer: Provenance) -> Self {
        let Description { target, mnemonic, .. } = (*submission.description).clone();
        let metadata = RequestMetadata { target, mnemonic, ..RequestMetadata::default() };
        let cached = Run::of(submission.key.action, &metadata, result);
        let key = key_of_check(&submission.key);
        let registry_login = submission.registry_login.clone();
        let routing = (submission.requirement.iter())
            .filter(|pair| *pair == EXTERNAL || [ADMITTED_BY, POOL].contains(&pair.0));
        let routing = Platform::default().with(routing);
        let routing = (submission.key.restrictions.scope.is_some()).then_some(routing);
        Self {
            at: Instant::now(),
            key,
            metadata,
            writer,
            cached,
            first: None,
            registry_login,
            routing,
        }
    }

    fn id(&self) -> (InstanceName, Digest) {
        (self.key.instance.clone(), self.key.action)
    }

    fn is_urgent(&self) -> bool {
        !self.writer.warm_tool.is_empty() || self.writer.reused.is_some()
    }

    /// Records a difference. `None` if a run did not take place.
    async fn check(
        &self,
        reruns: &impl Rerun,
        dispatch: &dyn Dispatch,
        recorder: &Recorder,
        withdraw: &(impl Fn(&Provenance, &RecheckRow) + Sync),
    ) -> Option<Ending> {
        let mut avoids = Vec::new();
        // Such a result is best compared on its own worker, where nothing else differs.
        if !self.writer.is_uploaded && !self.is_urgent() {
            avoids.push(self.cached.worker.clone());
        }
        let first = match self.first.clone() {
            Some(first) => first,
            None => self.run_again(LayerUse::Never, self.at, reruns, dispatch, &avoids).await?,
        };
        if first.agrees_with(&self.cached) {
            return Some(Ending::Confirmed);
        }
        avoids.push(first.worker.clone());
        let again =
            |layer_use, avoids| self.run_again(layer_use, Instant::now(), reruns, dispatch, avoids);
        let second = again(LayerUse::Never, &avoids).await?;
        let verdict = match self.original() {
            Some(_) if !second.agrees_with(&first) => Verdict::Nondeterministic,
            Some(_) => reuse::verdict(&first, |layer_use| again(layer_use, &[])).await,
            None => self.verdict(&first, &second),
        };
        let row = self.record(recorder, verdict, &first, second.worker);
        if matches!(verdict, Verdict::SuspectTool | Verdict::WrongReuse) {
            withdraw(&self.writer, &row);
        }
        Some(Ending::Differs(verdict))
    }

    /// Runs the action plainly, or with [`LayerUse::Always`] the original of a reused result. `None`
    /// if it cannot start within [`MAX_WAIT`] of `since`.
    async fn run_again(
        &self,
        layer_use: LayerUse,
        since: Instant,
        reruns: &impl Rerun,
        dispatch: &dyn Dispatch,
        avoids: &[String],
    ) -> Option<Run> {
        let mut avoids = avoids.to_vec();
        let (key, routing) = match layer_use {
            LayerUse::Always => (self.original()?, Some(Platform::default())),
            _ => (self.key.clone(), self.routing.clone()),
        };
        while since.elapsed() <= MAX_WAIT {
            let is_overdue = self.is_urgent() && self.at.elapsed() > MAX_URGENT_WAIT;
            if free_slots(dispatch).await? <= 0 && !is_overdue {
                sleep(LOAD_INTERVAL).await;
                continue;
            }
            let RequestMetadata { target, mnemonic, .. } = self.metadata.clone();
            let mut submission = reruns.submission(key.clone()).await?;
            match &routing {
                Some(routing) => {
                    submission.requirement = submission.requirement.with(routing.iter());
                }
                None => reruns.route_without_scope(&mut submission),
            }
            let submission = Submission {
                mergeable: false,
                layer_use,
                priority: if is_overdue { 0 } else { *PRIORITIES.end() },
                description: Description { target, mnemonic, ..Description::default() }.into(),
                avoids: avoids.clone(),
                registry_login: self.registry_login.clone(),
                ..submission
            };
            let limit = submission.timeout.saturating_add(MAX_WAIT);
            let mut watch = dispatch.submit(submission).await.ok()?;
            watch.on_drop(Absence::Left);
            let id = watch.current().id;
            let result = tokio::select! {
                result = timeout(limit, result_of(&mut watch)) => result.ok()??,
                () = until_slots_are_needed(dispatch), if !is_overdue => {
                    dispatch.cancel(id).await.ok().filter(|_| self.is_urgent())?;
                    continue;
                }
            };
            let run = Run::of(self.key.action, &self.metadata, &result);
            // An action may need what an earlier one has left in a `--sandbox_cache`, as in Pants.
            let may_have_had_cache = !self.writer.is_uploaded && !self.is_urgent();
            if !run.has_passed && may_have_had_cache && text_of(&result, "sandbox_cache").is_some()
            {
                break;
            }
            if ran_as_asked(&result, layer_use) {
                return Some(run);
            }
            if avoids.contains(&run.worker) {
                break;
            }
            avoids.push(run.worker);
        }
        None
    }

    /// `first` differs from the cached result.
    fn verdict(&self, first: &Run, second: &Run) -> Verdict {
        if second.agrees_with(first) {
            return if self.is_urgent() { Verdict::SuspectTool } else { Verdict::SuspectWriter };
        }
        // A flaky test also fails once and then passes.
        let is_elsewhere = second.worker != first.worker && !is_test(&self.metadata.mnemonic);
        if is_elsewhere && second.agrees_with(&self.cached) {
            Verdict::SuspectWorker
        } else {
            Verdict::Nondeterministic
        }
    }

    fn record(
        &self,
        recorder: &Recorder,
        verdict: Verdict,
        first: &Run,
        second_worker: String,
    ) -> RecheckRow {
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
        let row = RecheckRow {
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
            reused_from: self.original().map(|key| digest_text(key.action)).unwrap_or_default(),
            ..RecheckRow::default()
        };
        recorder.record(row.clone());
        let is_same_action = row.reused_from.is_empty();
        let have_passed = first.has_passed && self.cached.has_passed;
        if verdict == Verdict::Nondeterministic && is_same_action && have_passed {
            recorder.record(conflict);
        }
        row
    }
}

/// The key under which the action of `key` runs again.
fn key_of_check(key: &ActionKey) -> ActionKey {
    let restrictions = Restrictions::of_check(Scoped::RECHECK);
    ActionKey { restrictions, ..key.clone() }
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
