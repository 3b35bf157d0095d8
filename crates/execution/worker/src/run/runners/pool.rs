//! The runners of a worker, and the rule by which a call gets one.
//!
//! A runner belongs to the job of its latest call. It passes to another job once its hold is over,
//! and only if that job's call has exactly the secrets that the runner has had.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_digest::Digest;
use bbb_platform::run::CallOptions;
use bbb_sandbox_api::{Network, User};
use bbb_scheduler::{CallGrant, MAX_IDLE_RUNNERS, MAX_RUNNERS, RunnerState, SPARE};
use bbb_sync::lock;
use tokio::{sync::oneshot, time::Instant};

use super::{runner::Runner, saves::now_ms};
use crate::run::idle_memory::{IdlePool, Need, PoolUsage, Worth};

/// An idle runner ends after this long, as an idle Bazel server does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3 * 3600);

/// How many calls of its job a runner remembers.
const MAX_REMEMBERED_CALLS: usize = 64;

/// A runner that has had more values of secrets gets no further call.
const MAX_SECRETS: usize = 1024;

/// Names and values.
pub(super) type SecretSet = BTreeSet<(String, String)>;

/// `R` is another type only in tests.
pub(crate) struct Pool<R = Runner> {
    /// In the order in which their latest calls began.
    entries: Mutex<Vec<Entry<R>>>,
    last_id: AtomicU64,
    hold: Duration,
}

/// Calls share a runner only if this is equal.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct RunnerKey {
    /// See [`CallGrant::owner`]. That of a spare is followed by the key of its save.
    pub(super) owner: String,
    pub(super) image: Option<Digest>,
    pub(super) host_tools: Option<String>,
    pub(super) user: User,
    pub(super) network: Network,
}

/// A call that needs a runner.
pub(super) struct Wanted<'a> {
    pub(super) key: RunnerKey,
    pub(super) id: &'a str,
    pub(super) grant: &'a CallGrant,
    pub(super) options: &'a CallOptions,
    pub(super) secrets: SecretSet,
    /// What lists show of it.
    pub(super) state: RunnerState,
}

/// What a call gets.
pub(super) enum Found<R> {
    /// Its job's runner.
    Own {
        runner: R,
        has_previous_call: bool,
    },
    /// A runner with the files and processes of another job.
    OfAnotherJob(R),
    Nothing,
}

struct Entry<R> {
    id: u64,
    key: RunnerKey,
    state: RunnerState,
    /// That of the latest call.
    token: String,
    /// `None` if its latest call ran beside another one of the same job.
    job: Option<Claim>,
    /// All that its calls have had.
    secrets: SecretSet,
    /// `None` while a call has it. Otherwise it is suspended, since this time.
    idle: Option<(R, Instant)>,
    /// Dropping it ends the call.
    _keeps_call: oneshot::Sender<()>,
}

struct Claim {
    job: String,
    /// The checkout of all the job's calls; `None` if they had several.
    checkout: Option<String>,
    /// The ids of the latest ones.
    calls: VecDeque<String>,
}

/// A call's entry in the pool. Dropping it removes the entry, unless its runner is back.
pub(super) struct BusyEntry<R = Runner> {
    pool: Arc<Pool<R>>,
    id: u64,
    /// The values of all secrets that the runner has had.
    pub(super) secret_values: Vec<String>,
    /// Whether another call has the job's runner.
    pub(super) is_beside_another: bool,
    /// Resolves when the caller is revoked.
    pub(super) revoked: oneshot::Receiver<()>,
}

impl<R> Pool<R> {
    /// A pool in which a job holds its runner for this long after each call.
    pub(crate) fn new(hold: Duration) -> Self {
        Self { entries: Mutex::default(), last_id: AtomicU64::new(0), hold }
    }

    pub(super) fn states(&self) -> Vec<RunnerState> {
        let state =
            |it: &Entry<R>| RunnerState { is_held: it.is_held(self.hold), ..it.state.clone() };
        lock(&self.entries).iter().map(state).collect()
    }

    /// Registers a call, and gives it its job's runner, or else the free one that was used last.
    pub(super) fn take(self: &Arc<Self>, wanted: Wanted<'_>) -> (BusyEntry<R>, Found<R>) {
        let mut entries = lock(&self.entries);
        let is_fresh = wanted.options.is_fresh;
        if is_fresh {
            entries.retain(|entry| entry.idle.is_none() || !entry.is_own(&wanted));
            entries.iter_mut().filter(|entry| entry.is_own(&wanted)).for_each(Entry::leave_job);
        }
        let own = entries.iter().rposition(|entry| entry.is_own(&wanted));
        let mut busy_own = own.map(|index| &mut entries[index]).filter(|it| it.idle.is_none());
        let is_beside_another = busy_own.is_some();
        // The job's next call returns to that runner, and need not be told of this one again.
        busy_own.iter_mut().flat_map(|it| &mut it.job).for_each(|job| job.remember(wanted.id));
        let is_free = |entry: &Entry<R>| {
            entry.key == wanted.key
                && entry.secrets == wanted.secrets
                && entry.idle.is_some()
                && !entry.is_held(self.hold)
        };
        let own = own.filter(|_| !is_beside_another);
        let warm = own.or_else(|| entries.iter().rposition(is_free).filter(|_| !is_fresh));
        let warm = warm.map(|index| entries.remove(index));
        let (_keeps_call, revoked) = oneshot::channel();
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let mut entry = Entry::new(id, &wanted, _keeps_call);
        let found = warm.map_or(Found::Nothing, |warm| entry.follow(warm, own.is_some(), &wanted));
        if is_beside_another {
            entry.leave_job();
        }
        let secret_values = entry.secrets.iter().map(|(_, value)| value.clone()).collect();
        entries.push(entry);
        (BusyEntry { pool: Arc::clone(self), id, secret_values, is_beside_another, revoked }, found)
    }

    /// What `of` returns for each idle runner.
    pub(super) fn of_idle<T>(&self, of: impl Fn(&R) -> Option<T>) -> Vec<T> {
        lock(&self.entries).iter().filter_map(|entry| of(&entry.idle.as_ref()?.0)).collect()
    }

    /// Notes the size of the idle runner that `is_meant` accepts, for lists.
    pub(super) fn set_disk_bytes(&self, is_meant: impl Fn(&R) -> bool, bytes: u64) {
        for entry in lock(&self.entries).iter_mut() {
            if entry.idle.as_ref().is_some_and(|(runner, _)| is_meant(runner)) {
                entry.state.disk_bytes = bytes;
            }
        }
    }

    /// Removes the idle runner that `is_meant` accepts.
    pub(super) fn remove_idle(&self, is_meant: impl Fn(&R) -> bool) -> Option<R> {
        let mut entries = lock(&self.entries);
        let has_it = |entry: &Entry<R>| entry.idle.as_ref().is_some_and(|(it, _)| is_meant(it));
        let index = entries.iter().position(has_it)?;
        entries.remove(index).idle.map(|(runner, _)| runner)
    }

    pub(super) fn tokens(&self) -> Vec<String> {
        lock(&self.entries).iter().map(|entry| entry.token.clone()).collect()
    }

    /// The tokens of the runners with this network.
    pub(super) fn tokens_with(&self, network: Network) -> Vec<String> {
        let entries = lock(&self.entries);
        entries.iter().filter(|it| it.key.network == network).map(|it| it.token.clone()).collect()
    }

    /// Ends the runners whose token `is_meant` accepts, also in the middle of a call.
    pub(super) fn end_those_of(&self, is_meant: impl Fn(&str) -> bool) {
        lock(&self.entries).retain(|entry| !is_meant(&entry.token));
    }

    /// Ends the idle runners that have expired, and those above the limits on their number.
    pub(super) fn trim(&self) {
        let mut entries = lock(&self.entries);
        entries.retain(|it| it.idle.as_ref().is_none_or(|(_, at)| at.elapsed() < IDLE_TIMEOUT));
        loop {
            let idle = entries.iter().filter_map(|entry| entry.worth(self.hold));
            let free_count = idle.clone().filter(|worth| worth.need != Need::Held).count();
            if free_count <= MAX_IDLE_RUNNERS && idle.count() <= MAX_RUNNERS {
                return;
            }
            self.end_least(&mut entries);
        }
    }

    fn end_least(&self, entries: &mut Vec<Entry<R>>) {
        let idle =
            entries.iter().zip(0..).filter_map(|(it, index)| Some((it.worth(self.hold)?, index)));
        if let Some((_, index)) = idle.min() {
            entries.remove(index);
        }
    }

    fn update(&self, id: u64, change: impl FnOnce(&mut Entry<R>)) {
        lock(&self.entries).iter_mut().find(|entry| entry.id == id).map(change);
    }
}

impl<R: Send> IdlePool for Pool<R> {
    fn usage(&self) -> PoolUsage {
        let entries = lock(&self.entries);
        let bytes = |is_busy| {
            // A spare that is being warmed displaces no other process.
            let counted = entries.iter().filter(|entry| entry.state.is_busy == is_busy);
            let counted = counted.filter(|entry| !(is_busy && entry.is_spare()));
            counted.map(|entry| entry.state.memory_bytes).sum()
        };
        // To end a runner without processes would free nothing.
        let with_memory = entries.iter().filter(|entry| entry.state.memory_bytes > 0);
        let next_to_end = with_memory.filter_map(|entry| entry.worth(self.hold)).min();
        PoolUsage { idle_bytes: bytes(false), unreserved_bytes: bytes(true), next_to_end }
    }

    fn end_next(&self) {
        let next = self.usage().next_to_end;
        lock(&self.entries).retain(|entry| next.is_none() || entry.worth(self.hold) != next);
    }
}

impl<R> Entry<R> {
    /// The entry of a new runner.
    fn new(id: u64, wanted: &Wanted<'_>, _keeps_call: oneshot::Sender<()>) -> Self {
        let Wanted { grant, options, .. } = wanted;
        let state = RunnerState {
            key: grant.runner_key,
            job_key: grant.job_key,
            job_calls: 1,
            is_of_ci: options.keeps_edits,
            is_busy: true,
            called_ms: now_ms(),
            ..wanted.state.clone()
        };
        let claim = Claim {
            job: options.job.clone(),
            checkout: Some(grant.checkout.clone()).filter(|it| !it.is_empty()),
            calls: [wanted.id.to_owned()].into(),
        };
        let (key, token, secrets) =
            (wanted.key.clone(), grant.token.clone(), wanted.secrets.clone());
        Self { id, key, state, token, job: Some(claim), secrets, idle: None, _keeps_call }
    }

    /// Takes over the runner of `warm`, and what the calls before this one have done to it.
    fn follow(&mut self, warm: Self, is_own: bool, wanted: &Wanted<'_>) -> Found<R> {
        self.state.memory_bytes = warm.state.memory_bytes;
        self.state.disk_bytes = warm.state.disk_bytes;
        let Some((runner, _)) = warm.idle else { return Found::Nothing };
        let Some(mut claim) = warm.job.filter(|_| is_own) else {
            return Found::OfAnotherJob(runner);
        };
        if !warm.secrets.is_subset(&self.secrets) {
            self.state.key = if self.secrets.is_subset(&warm.secrets) { warm.state.key } else { 0 };
        }
        self.secrets.extend(warm.secrets);
        self.state.job_calls = warm.state.job_calls.saturating_add(1);
        let previous = &wanted.options.previous_call;
        let has_previous_call = previous.as_ref().is_none_or(|id| claim.calls.contains(id));
        claim.checkout = claim.checkout.filter(|checkout| *checkout == wanted.grant.checkout);
        claim.remember(wanted.id);
        self.job = Some(claim);
        Found::Own { runner, has_previous_call }
    }

    /// Others with the same token may know a job's name. So a call with other secrets than the
    /// runner's must also come from the job's checkout.
    fn is_own(&self, wanted: &Wanted<'_>) -> bool {
        let Some(Claim { job, checkout, .. }) = &self.job else { return false };
        self.key == wanted.key
            && *job == wanted.options.job
            && self.secrets.len() <= MAX_SECRETS
            && (self.secrets == wanted.secrets || checkout.as_ref() == Some(&wanted.grant.checkout))
    }

    fn leave_job(&mut self) {
        self.job = None;
        (self.state.job_key, self.state.job_calls) = (0, 0);
    }

    fn is_held(&self, hold: Duration) -> bool {
        self.job.as_ref().is_some_and(|claim| !claim.job.is_empty())
            && self.idle.as_ref().is_some_and(|(_, since)| since.elapsed() < hold)
    }

    /// `None` while it is busy.
    fn worth(&self, hold: Duration) -> Option<Worth> {
        let unless_held = if self.is_spare() { Need::Spare } else { Need::Warm };
        let need = if self.is_held(hold) { Need::Held } else { unless_held };
        Some(Worth { need, idle_since: self.idle.as_ref()?.1 })
    }

    fn is_spare(&self) -> bool {
        self.key.owner.starts_with(SPARE)
    }
}

impl Claim {
    fn remember(&mut self, call: &str) {
        self.calls.push_front(call.to_owned());
        self.calls.truncate(MAX_REMEMBERED_CALLS);
    }
}

impl<R> BusyEntry<R> {
    /// Returns a function that changes what lists show of the runner.
    pub(super) fn state_updater(&self) -> impl Fn(&dyn Fn(&mut RunnerState)) + use<R> {
        let (pool, id) = (Arc::clone(&self.pool), self.id);
        move |change| pool.update(id, |entry| change(&mut entry.state))
    }

    /// Keeps a suspended runner for later calls, if the limits allow it.
    pub(super) fn put_back(self, runner: R, memory_bytes: u64) {
        self.pool.update(self.id, |entry| {
            entry.state.is_busy = false;
            entry.state.memory_bytes = memory_bytes;
            entry.idle = Some((runner, Instant::now()));
        });
        self.pool.trim();
    }
}

impl<R> Drop for BusyEntry<R> {
    fn drop(&mut self) {
        lock(&self.pool.entries).retain(|it| it.id != self.id || it.idle.is_some());
    }
}

#[cfg(test)]
mod tests;
