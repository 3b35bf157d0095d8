//! Samples results into two bounded queues, and rechecks one result of each queue at a time.
//!
//! Cache hits wait for idle slots. Reused results and those of persistent workers are urgent: they
//! are also rechecked on a busy cluster.

use std::{
    collections::VecDeque,
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_reapi::RequestMetadata;
use bbb_rows::{RecheckRow, Recorder};
use bbb_scheduler::{ActionKey, Dispatch, Submission};
use bbb_store::{ActionResult, Provenance};
use bbb_sync::lock;
use bbb_tracker::{CacheObserver, ResultSummary, ReusableResult};
use quick_cache::sync::Cache;
use tokio::sync::Notify;

use crate::{
    candidate::Candidate,
    rerun::Rerun,
    verdict::{OUTCOMES, RecheckOutcome},
    warm::{PersistentResultCounts, WarmResult},
};

/// The most hits, and the most urgent results, that wait for a check. A further hit replaces the
/// oldest.
const MAX_WAITING: usize = 64;
/// How many checked actions are remembered, and not checked again.
const MAX_CHECKED: usize = 4096;

/// A node's rechecks. Pass this to the tracker as its observer, then call [`Rechecks::spawn`].
pub struct Rechecks {
    /// One in this many results is rechecked; 0 while rechecks are off.
    every: AtomicUsize,
    hits: AtomicUsize,
    reuses: AtomicUsize,
    queued_hits: Mutex<VecDeque<Candidate>>,
    has_queued_hits: Notify,
    warm: Mutex<PersistentResultCounts>,
    /// The oldest first.
    urgent: Mutex<VecDeque<Candidate>>,
    has_urgent: Notify,
    checked: Cache<(InstanceName, Digest), ()>,
    /// By index in [`OUTCOMES`].
    counts: [AtomicU64; OUTCOMES.len()],
}

impl Default for Rechecks {
    fn default() -> Self {
        Self {
            every: AtomicUsize::new(0),
            hits: AtomicUsize::new(0),
            reuses: AtomicUsize::new(0),
            queued_hits: Mutex::default(),
            has_queued_hits: Notify::new(),
            warm: Mutex::new(PersistentResultCounts::new()),
            urgent: Mutex::default(),
            has_urgent: Notify::new(),
            checked: Cache::new(MAX_CHECKED),
            counts: Default::default(),
        }
    }
}

impl CacheObserver for Rechecks {
    fn cache_hit(&self, key: &ActionKey, metadata: &RequestMetadata, result: &ActionResult) {
        if !self.count_and_sample(&self.hits)
            || self.checked.contains_key(&(key.instance.clone(), key.action))
        {
            return;
        }
        let Some(candidate) = Candidate::of_hit(key, metadata, result) else { return };
        let mut queued_hits = lock(&self.queued_hits);
        if queued_hits.len() == MAX_WAITING {
            queued_hits.pop_front();
        }
        queued_hits.push_back(candidate);
        self.has_queued_hits.notify_one();
    }

    fn reuse_served(&self, submission: &Submission, reusable: &ReusableResult) {
        if self.count_and_sample(&self.reuses) {
            self.queue_urgent(Candidate::of_reuse(submission, reusable));
        }
    }

    fn reuse_differed(
        &self,
        submission: &Submission,
        reusable: &ReusableResult,
        executed: ResultSummary,
    ) {
        let candidate = Candidate::of_reuse(submission, reusable);
        self.queue_urgent(Candidate { client_execution: Some(executed), ..candidate });
    }
}

impl Rechecks {
    /// Starts to recheck one in `every` results, or none if that is 0. `withdraw` gets the
    /// provenance of each result of a persistent worker or of reuse that proves wrong, to ban that
    /// shortcut. Stop `tasks` after the services, and before the scheduler and the row writer.
    pub fn spawn(
        self: &Arc<Self>,
        every: usize,
        reruns: impl Rerun,
        dispatch: Arc<dyn Dispatch>,
        recorder: Recorder,
        withdraw: impl Fn(&Provenance, &RecheckRow) + Send + Sync + 'static,
        tasks: &TaskGroup,
    ) {
        if every == 0 {
            return;
        }
        self.every.store(every, Ordering::Relaxed);
        let rechecks = Arc::clone(self);
        let stop = tasks.stop();
        tasks.spawn("rechecks", async move {
            stop.until_requested(rechecks.run(&reruns, &*dispatch, &recorder, &withdraw)).await;
        });
    }

    /// Counts a result in `seen`, and returns whether it belongs to the sample.
    fn count_and_sample(&self, seen: &AtomicUsize) -> bool {
        let every = self.every.load(Ordering::Relaxed);
        every > 0 && seen.fetch_add(1, Ordering::Relaxed).is_multiple_of(every)
    }

    /// Counts the result of a persistent worker, and queues it if a recheck is due.
    pub fn offer_warm(&self, warm: WarmResult<'_>) {
        let every = self.every.load(Ordering::Relaxed);
        let mut urgent = lock(&self.urgent);
        // Nothing is counted while the queue is full, so a due check falls on a later result.
        if every > 0 && urgent.len() < MAX_WAITING && lock(&self.warm).count(warm, every) {
            urgent.push_back(Candidate::of_persistent_worker(warm));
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

    /// The label and count of each outcome, for the metric `bbb_rechecks_total`.
    pub fn counts(&self) -> Vec<(&'static str, u64)> {
        let name = |outcome| match outcome {
            RecheckOutcome::Confirmed => "confirmed",
            RecheckOutcome::Skipped => "skipped",
            RecheckOutcome::Differs(verdict) => verdict.as_str(),
        };
        let counts = self.counts.iter().map(|count| count.load(Ordering::Relaxed));
        OUTCOMES.map(name).into_iter().zip(counts).collect()
    }

    /// Checks the results that wait. Never returns.
    async fn run(
        &self,
        reruns: &impl Rerun,
        dispatch: &dyn Dispatch,
        recorder: &Recorder,
        withdraw: &(impl Fn(&Provenance, &RecheckRow) + Sync),
    ) {
        let hits = async {
            loop {
                let Some(hit) = lock(&self.queued_hits).pop_back() else {
                    self.has_queued_hits.notified().await;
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

    /// Counts an outcome for the metric. `None` means that the action could not be executed, so it
    /// may be sampled again.
    fn count(&self, candidate: &Candidate, outcome: Option<RecheckOutcome>) {
        if outcome.is_some() {
            self.checked.insert(candidate.id(), ());
        }
        let outcome = outcome.unwrap_or(RecheckOutcome::Skipped);
        for (_, count) in OUTCOMES.iter().zip(&self.counts).filter(|(it, _)| **it == outcome) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl fmt::Debug for Rechecks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rechecks").field("every", &self.every).finish_non_exhaustive()
    }
}
