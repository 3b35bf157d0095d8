//! The runners of a worker, and the rule by which a call gets one.
//!
//! A runner belongs to the job of its latest call. It passes to another job once its hold is over,
//! and only if that job's call has exactly the secrets that the runner has had.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_digest::Digest;
use bbb_platform::run::CallOptions;
use bbb_reapi::status::Code;
use bbb_sandbox_api::{Network, User};
use bbb_scheduler::{CallGrant, MAX_IDLE_RUNNERS, MAX_RUNNERS, Owner, RunnerState};
use bbb_sync::{lock, unix_ms, wall_clock};
use bbb_worker::{
    Error,
    parts::{IdlePool, Need, PoolUsage, Worth},
};
use tokio::{sync::oneshot, time::Instant};

/// An idle runner ends after this long, as an idle Bazel server does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3 * 3600);

/// How many calls of its job a runner remembers.
const MAX_REMEMBERED_CALLS: usize = 64;

/// A runner that has had more values of secrets gets no further call.
const MAX_SECRETS: usize = 1024;

/// Names and values.
pub(crate) type SecretSet = BTreeSet<(String, String)>;

/// `R` is another type only in tests.
pub(crate) struct Pool<R> {
    /// In the order in which their latest calls began.
    entries: Mutex<Vec<Entry<R>>>,
    last_id: AtomicU64,
    hold: Duration,
}

/// Calls share a runner only if this is equal.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct RunnerKey {
    pub(crate) owner: Owner,
    pub(crate) image: Option<Digest>,
    /// See [`bbb_inventory::ToolUse::epoch`].
    pub(crate) host_tools: Option<u64>,
    pub(crate) user: User,
    pub(crate) network: Network,
}

/// A call that needs a runner.
pub(crate) struct Wanted<'a> {
    pub(crate) key: RunnerKey,
    pub(crate) id: &'a str,
    pub(crate) grant: &'a CallGrant,
    pub(crate) options: &'a CallOptions,
    pub(crate) secrets: SecretSet,
    /// What lists show of it.
    pub(crate) state: RunnerState,
}

/// What a call gets.
pub(crate) enum Found<R> {
    /// Its job's runner.
    Own(R),
    /// A runner with the files and processes of another job.
    OfAnotherJob(R),
    /// With the reason, if other jobs of the caller have runners here.
    Nothing(Option<&'static str>),
}

/// Why a call lacks the files of its job's earlier calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    Gone,
    Busy,
    OtherRunner,
    Damaged,
    TooManyProcesses,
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
pub(crate) struct BusyEntry<R> {
    pool: Arc<Pool<R>>,
    id: u64,
    /// The values of all secrets that the runner has had.
    pub(crate) secret_values: Vec<String>,
    pub(crate) loss: Option<Loss>,
    /// Whether the runner has another image or other tools than a new one would get.
    pub(crate) is_outdated: bool,
    /// Resolves when the caller is revoked.
    pub(crate) revoked: oneshot::Receiver<()>,
}

impl<R> Pool<R> {
    /// A pool in which a job holds its runner for this long after each call.
    pub(crate) fn new(hold: Duration) -> Self {
        Self { entries: Mutex::default(), last_id: AtomicU64::new(0), hold }
    }

    pub(crate) fn states(&self) -> Vec<RunnerState> {
        let state = |entry: &Entry<R>| RunnerState {
            is_held: entry.is_held(self.hold),
            ..entry.state.clone()
        };
        lock(&self.entries).iter().map(state).collect()
    }

    /// Registers a call, and gives it its job's runner, or else the free one that was used last.
    /// A step of a CI job gets nothing but the runner of the job's earlier steps.
    pub(crate) fn take(
        self: &Arc<Self>,
        wanted: Wanted<'_>,
    ) -> Result<(BusyEntry<R>, Found<R>), Loss> {
        let mut entries = lock(&self.entries);
        let is_fresh = wanted.options.is_fresh;
        if is_fresh {
            entries.retain(|entry| entry.idle.is_none() || !entry.is_own(&wanted));
            entries.iter_mut().filter(|entry| entry.is_own(&wanted)).for_each(Entry::leave_job);
        }
        let mut own = entries.iter().rposition(|entry| entry.is_own(&wanted));
        let loss = wanted.loss(own.map(|index| &entries[index]));
        if let Some(loss) = loss.filter(|_| wanted.options.is_of_ci) {
            return Err(loss);
        }
        if let Some(busy) = own.take_if(|_| loss == Some(Loss::Busy)) {
            // The job's next call returns to that runner, and need not be told of this one again.
            entries[busy].job.iter_mut().for_each(|job| job.remember(wanted.id));
        }
        let is_free = |entry: &Entry<R>| entry.obstacle(&wanted, self.hold).is_none();
        let warm = own.or_else(|| entries.iter().rposition(is_free).filter(|_| !is_fresh));
        let (_keeps_call, revoked) = oneshot::channel();
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let mut entry = Entry::new(id, &wanted, _keeps_call);
        let found = match warm {
            Some(index) => entry.follow(entries.remove(index), own.is_some(), &wanted),
            None => {
                let latest = entries.iter().rfind(|other| other.key.owner == wanted.key.owner);
                let why = latest.and_then(|other| other.obstacle(&wanted, self.hold));
                Found::Nothing(why.filter(|_| !is_fresh))
            }
        };
        if loss == Some(Loss::Busy) {
            entry.leave_job();
        }
        let secret_values = entry.secrets.iter().map(|(_, value)| value.clone()).collect();
        let pool = Arc::clone(self);
        let is_outdated = entry.key != wanted.key;
        entries.push(entry);
        Ok((BusyEntry { pool, id, secret_values, loss, is_outdated, revoked }, found))
    }

    /// What `of` returns for each idle runner and for whether its job holds it, the newest first.
    pub(crate) fn of_idle<T>(&self, mut of: impl FnMut(&mut R, bool) -> Option<T>) -> Vec<T> {
        let of_entry = |entry: &mut Entry<R>| {
            let is_held = entry.is_held(self.hold);
            of(&mut entry.idle.as_mut()?.0, is_held)
        };
        lock(&self.entries).iter_mut().rev().filter_map(of_entry).collect()
    }

    /// Notes the size of the idle runner that `is_meant` accepts, for lists.
    pub(crate) fn set_disk_bytes(&self, is_meant: impl Fn(&R) -> bool, bytes: u64) {
        for entry in lock(&self.entries).iter_mut() {
            if entry.idle.as_ref().is_some_and(|(runner, _)| is_meant(runner)) {
                entry.state.disk_bytes = bytes;
            }
        }
    }

    /// Removes the idle runner that `is_meant` accepts.
    pub(crate) fn remove_idle(&self, is_meant: impl Fn(&R) -> bool) -> Option<R> {
        let mut entries = lock(&self.entries);
        let has_it = |entry: &Entry<R>| entry.idle.as_ref().is_some_and(|(it, _)| is_meant(it));
        let index = entries.iter().position(has_it)?;
        entries.remove(index).idle.map(|(runner, _)| runner)
    }

    pub(crate) fn tokens(&self) -> Vec<String> {
        lock(&self.entries).iter().map(|entry| entry.token.clone()).collect()
    }

    /// The tokens of the runners with this network.
    pub(crate) fn tokens_with(&self, network: Network) -> Vec<String> {
        let entries = lock(&self.entries);
        entries
            .iter()
            .filter(|entry| entry.key.network == network)
            .map(|entry| entry.token.clone())
            .collect()
    }

    /// Ends the runners whose token `is_meant` accepts, also in the middle of a call.
    pub(crate) fn end_those_of(&self, is_meant: impl Fn(&str) -> bool) {
        lock(&self.entries).retain(|entry| !is_meant(&entry.token));
    }

    /// Ends the idle runners that have expired, and those above the limits on their number.
    pub(crate) fn trim(&self) {
        let mut entries = lock(&self.entries);
        entries
            .retain(|entry| entry.idle.as_ref().is_none_or(|(_, at)| at.elapsed() < IDLE_TIMEOUT));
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
            is_of_ci: options.is_of_ci,
            is_busy: true,
            called_ms: unix_ms(wall_clock()),
            ..wanted.state.clone()
        };
        let claim = Claim {
            job: options.job.clone(),
            checkout: Some(grant.checkout.clone()).filter(|checkout| !checkout.is_empty()),
            calls: [wanted.id.to_owned()].into(),
        };
        let key = wanted.key.clone();
        let token = grant.token.clone();
        let secrets = wanted.secrets.clone();
        Self { id, key, state, token, job: Some(claim), secrets, idle: None, _keeps_call }
    }

    /// Takes over the runner of `warm`, and what the calls before this one have done to it.
    fn follow(&mut self, warm: Self, is_own: bool, wanted: &Wanted<'_>) -> Found<R> {
        self.state.memory_bytes = warm.state.memory_bytes;
        self.state.disk_bytes = warm.state.disk_bytes;
        let Some((runner, _)) = warm.idle else { return Found::Nothing(None) };
        let Some(mut claim) = warm.job.filter(|_| is_own) else {
            return Found::OfAnotherJob(runner);
        };
        if !warm.secrets.is_subset(&self.secrets) {
            self.state.key = if self.secrets.is_subset(&warm.secrets) { warm.state.key } else { 0 };
        }
        self.secrets.extend(warm.secrets);
        self.state.job_calls = warm.state.job_calls.saturating_add(1);
        self.key = warm.key;
        claim.checkout = claim.checkout.filter(|checkout| *checkout == wanted.grant.checkout);
        claim.remember(wanted.id);
        self.job = Some(claim);
        Found::Own(runner)
    }

    /// Others with the same token may know a job's name. So a call with other secrets than the
    /// runner's must also come from the job's checkout.
    fn is_own(&self, wanted: &Wanted<'_>) -> bool {
        let Some(Claim { job, checkout, .. }) = &self.job else { return false };
        // A CI job goes on in its runner if a tag moves or the worker's tools are updated.
        let is_alike = self.key.owner == wanted.key.owner && self.key.network == wanted.key.network;
        (self.key == wanted.key || is_alike && (wanted.options.is_of_ci || self.is_spare()))
            && *job == wanted.options.job
            && self.secrets.len() <= MAX_SECRETS
            && (self.secrets == wanted.secrets || checkout.as_ref() == Some(&wanted.grant.checkout))
    }

    /// Why the runner cannot pass to the job of `wanted`.
    fn obstacle(&self, wanted: &Wanted<'_>, hold: Duration) -> Option<&'static str> {
        if self.key != wanted.key {
            Some("the runner of an earlier job has another image, other tools or another network")
        } else if self.secrets != wanted.secrets {
            Some("the runner of an earlier job has had other secrets")
        } else if self.idle.is_none() || self.is_held(hold) {
            Some("the runner of an earlier job is still busy or held")
        } else {
            None
        }
    }

    fn leave_job(&mut self) {
        self.job = None;
        (self.state.job_key, self.state.job_calls) = (0, 0);
    }

    fn is_held(&self, hold: Duration) -> bool {
        self.job.is_some()
            && !self.is_spare()
            && self.idle.as_ref().is_some_and(|(_, since)| since.elapsed() < hold)
    }

    /// `None` while it is busy.
    fn worth(&self, hold: Duration) -> Option<Worth> {
        let unless_held = if self.is_spare() { Need::Spare } else { Need::Warm };
        let need = if self.is_held(hold) { Need::Held } else { unless_held };
        Some(Worth { need, idle_since: self.idle.as_ref()?.1 })
    }

    fn is_spare(&self) -> bool {
        self.key.owner == Owner::Spare
    }
}

impl Wanted<'_> {
    /// What the call lacks, if this is the runner of its job.
    fn loss<R>(&self, own: Option<&Entry<R>>) -> Option<Loss> {
        if own.is_some_and(|own| own.idle.is_none()) {
            return Some(Loss::Busy);
        }
        let previous = self.options.previous_call.as_ref().filter(|_| !self.options.is_fresh)?;
        match own.and_then(|own| own.job.as_ref()) {
            Some(claim) => (!claim.calls.contains(previous)).then_some(Loss::OtherRunner),
            None => Some(Loss::Gone),
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self {
            Self::Gone => {
                "this job's runner has ended, is busy or has other tools, or another image or platform"
            }
            Self::Busy => "another call has this job's runner",
            Self::OtherRunner => "this job's previous call had another runner",
            Self::Damaged => "this job's runner has lost files or processes",
            Self::TooManyProcesses => "this job's runner cannot start another process",
        };
        write!(f, "{why}, so the files of its earlier steps are not here")
    }
}

impl From<Loss> for Error {
    fn from(loss: Loss) -> Self {
        let remedy = "Run the job again, or give --fresh to a step that needs no earlier one";
        Self::Refused(Code::FailedPrecondition, format!("{loss}. {remedy}"))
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
    pub(crate) fn state_updater(&self) -> impl Fn(&dyn Fn(&mut RunnerState)) + use<R> {
        let pool = Arc::clone(&self.pool);
        let id = self.id;
        move |change| pool.update(id, |entry| change(&mut entry.state))
    }

    /// Keeps a suspended runner for later calls, if the limits allow it.
    pub(crate) fn put_back(self, runner: R, memory_bytes: u64) {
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
        lock(&self.pool.entries).retain(|entry| entry.id != self.id || entry.idle.is_some());
    }
}

#[cfg(test)]
mod tests;
