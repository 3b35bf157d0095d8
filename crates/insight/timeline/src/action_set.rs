//! The action rows of one build, in a form small enough to keep hundreds of thousands in memory.
//! The web UI's action list and timeline are made from it.
//!
//! A cache miss and the execution that follows it are two rows, and are listed as one [`Action`].

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bbb_digest::{Digest, Function};
use bbb_rows::{ActionRow, CANCELLED, MissReason, Outcome, QueueCause, Reuse, Timestamp};
use serde::{Serialize, Serializer};

use crate::action_name::action_name;

/// One request for an action. The fields mean what the columns of [`ActionRow`] mean.
#[derive(Clone, Debug, Serialize)]
#[expect(missing_docs, reason = "the columns are documented")]
pub struct Action {
    #[serde(serialize_with = "hash_and_size")]
    pub digest: Digest,
    pub digest_function: &'static str,
    pub instance: Arc<str>,
    pub target: Arc<str>,
    pub mnemonic: Arc<str>,
    pub output: Box<str>,
    pub source: Box<str>,
    /// `None` once the request has ended. Until then, `total_us` is its age.
    pub progress: Option<Progress>,
    pub outcome: Outcome,
    pub miss_reason: MissReason,
    pub failed: bool,
    pub status: u64,
    pub exit_code: Option<i64>,
    pub worker: Arc<str>,
    pub queue_cause: QueueCause,
    /// When the request began, since the Unix epoch.
    pub start_us: i64,
    /// When the command began.
    pub exec_start_us: i64,
    pub queue_us: u64,
    pub fetch_us: u64,
    pub exec_us: u64,
    pub upload_us: u64,
    pub total_us: u64,
    pub saved_us: u64,
    pub max_rss_bytes: u64,
    #[serde(skip)]
    pub shape: u64,
    /// The standard output and error of a failed action, unless they are empty.
    #[serde(skip)]
    pub logs: Box<[(&'static str, Digest)]>,
    /// The cluster's message about a failed execution, as the row has it. This crate does not
    /// redact it.
    #[serde(skip)]
    pub message: Box<str>,
    /// Not redacted either.
    #[serde(skip)]
    pub circumstances: Arc<str>,
    /// Whether the request outlasted its build, and its times are cut at the build's end.
    #[serde(skip)]
    pub is_cut: bool,
    /// Whether it is a hit with the result of an earlier run that had read no changed input.
    #[serde(skip)]
    pub is_reused: bool,
}

/// How far an unfinished action is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    /// No worker has it.
    Queued,
    /// A worker fetches its inputs, or has them and waits for a slot.
    Preparing,
    /// The command runs, or the worker stores its outputs.
    Running,
}

impl Action {
    /// The target, or else the source, the first output, or the start of the hash.
    pub fn name(&self) -> String {
        let known =
            [&*self.target, &*self.source, &*self.output].into_iter().find(|name| !name.is_empty());
        known.map_or_else(|| self.short_hash(), str::to_owned)
    }

    /// What [`name`](Self::name) leaves out of the [`action_name`]; empty if that is nothing.
    pub fn detail(&self) -> String {
        let name = action_name(&self.source, &self.output);
        let is_repeated = self.target.rsplit([':', '/']).next() == Some(&name);
        if self.target.is_empty() || is_repeated { String::new() } else { name }
    }

    /// The name and its detail: `//app:app main.c`.
    pub fn title(&self) -> String {
        format!("{} {}", self.name(), self.detail()).trim_end().to_owned()
    }

    /// The folder of a test's outputs if it has several, such as `shard_1_of_3`.
    pub fn shard(&self) -> Option<&str> {
        let folder = self.output.rsplit('/').nth(1)?;
        (&*self.mnemonic == "TestRunner"
            && folder.contains("_of_")
            && (folder.starts_with("shard_") || folder.starts_with("run_")))
        .then_some(folder)
    }

    /// Enough of the hash to tell the actions of one build apart.
    pub fn short_hash(&self) -> String {
        self.digest.hex().as_str()[..12].to_owned()
    }

    /// The length of the action's bar in the timeline: the run time, or the total of a local
    /// execution that reports none.
    pub fn busy_us(&self) -> u64 {
        if self.outcome == Outcome::Uploaded && self.exec_us == 0 {
            self.total_us
        } else {
            self.exec_us
        }
    }

    /// When the request ended.
    pub fn end_us(&self) -> i64 {
        self.start_us.saturating_add_unsigned(self.total_us)
    }

    /// Whether the client cancelled the action, as Bazel does when another one fails.
    pub fn cancelled(&self) -> bool {
        self.status == CANCELLED
    }

    /// Whether the action did nothing but wait in the queue until it was cancelled.
    pub fn only_waited(&self) -> bool {
        let ran_before = matches!(self.queue_cause, QueueCause::Retry | QueueCause::Drain);
        self.cancelled()
            && self.queue_us > 0
            && self.fetch_us == 0
            && self.exec_us == 0
            && !ran_before
    }

    /// The part of the request that lies before `end_us`.
    fn until(&self, end_us: i64) -> Self {
        let total_us = end_us.saturating_sub(self.start_us).try_into().unwrap_or(0);
        if self.total_us <= total_us {
            return self.clone();
        }
        let mut left_us = total_us;
        let [queue_us, fetch_us, exec_us, upload_us] =
            [self.queue_us, self.fetch_us, self.exec_us, self.upload_us].map(|phase_us| {
                let part_us = phase_us.min(left_us);
                left_us -= part_us;
                part_us
            });
        Self { queue_us, fetch_us, exec_us, upload_us, total_us, is_cut: true, ..self.clone() }
    }
}

/// Converts rows into [`Action`]s, which share one copy of each repeated name.
pub struct ActionConverter {
    names: HashSet<Arc<str>>,
    rows_left: u64,
}

impl ActionConverter {
    /// A converter that stops after `max_rows`.
    pub fn new(max_rows: u64) -> Self {
        Self { names: HashSet::new(), rows_left: max_rows }
    }

    /// `None` beyond `max_rows`, and for a digest function that this release does not know.
    pub fn convert(&mut self, row: ActionRow) -> Option<Action> {
        self.rows_left = self.rows_left.checked_sub(1)?;
        let function = Function::from_name(&row.digest_function)?;
        let digest = |text: &str| bbb_action_diff::parse_digest(function.name(), text);
        let logs = [("stdout", &row.stdout), ("stderr", &row.stderr)].into_iter();
        let logs = logs.filter(|_| row.failed() || row.miss_reason == MissReason::NotCacheable);
        let logs = logs.filter_map(|(name, text)| Some((name, digest(text)?)));
        // The request for an uploaded result follows the execution, which the client also waited
        // for.
        let uploaded = row.outcome == Outcome::Uploaded;
        let total_us = if uploaded { row.total_us.max(row.exec_us) } else { row.total_us };
        // `row.ts` is the end of the request, and an `exec_started` of 0 is unknown.
        let exec_start_us = if uploaded || row.exec_started.0 == 0 {
            row.ts.0.saturating_sub_unsigned(row.upload_us.saturating_add(row.exec_us))
        } else {
            row.exec_started.0
        };
        Some(Action {
            digest: digest(&row.action)?,
            digest_function: function.name(),
            instance: self.intern(&row.instance),
            target: self.intern(&row.target),
            mnemonic: self.intern(&row.mnemonic),
            outcome: row.outcome,
            miss_reason: row.miss_reason,
            failed: row.failed() && !row.cancelled(),
            status: row.status,
            exit_code: row.exit_code,
            worker: self.intern(&row.worker),
            queue_cause: row.queue_cause,
            start_us: row.ts.0.saturating_sub_unsigned(total_us),
            exec_start_us,
            queue_us: row.queue_us,
            fetch_us: row.fetch_us,
            exec_us: row.exec_us,
            upload_us: row.upload_us,
            total_us,
            saved_us: row.saved_us,
            max_rss_bytes: row.max_rss_bytes,
            shape: row.shape,
            logs: logs.filter(|(_, digest)| row.failed() && !digest.is_empty()).collect(),
            output: row.output.into(),
            source: row.source.into(),
            progress: None,
            message: row.message.into(),
            circumstances: self.intern(&row.circumstances),
            is_cut: false,
            is_reused: row.reuse == Reuse::Served,
        })
    }

    fn intern(&mut self, name: &str) -> Arc<str> {
        self.names.get(name).cloned().unwrap_or_else(|| {
            let name = Arc::from(name);
            self.names.insert(Arc::clone(&name));
            name
        })
    }
}

/// The actions of a build, ordered by their end.
#[derive(Debug, Default)]
pub struct ActionSet {
    /// One entry for each request, except the failed lookups that an execution or a reuse followed.
    pub all: Vec<Action>,
    /// The number of rows that the set was made from. It only grows while a build runs.
    pub rows: u64,
}

impl ActionSet {
    /// Drops each failed lookup whose action then ran or was reused, so that it is listed once.
    pub fn new(mut all: Vec<Action>) -> Self {
        let rows = all.len() as u64;
        start_uploads_at_their_lookup(&mut all);
        let ended = all.iter().filter(|action| action.outcome.ran() || action.is_reused);
        let ended: HashSet<_> = ended.map(|action| action.digest).collect();
        all.retain(|action| action.outcome != Outcome::Miss || !ended.contains(&action.digest));
        all.sort_by_cached_key(Action::end_us);
        all.shrink_to_fit();
        Self { all, rows }
    }

    /// The recorded actions, followed by `unfinished`: executions under way, which have no row yet.
    /// A failed lookup is left out if its action is among the latter.
    pub fn and_unfinished<'a>(
        &'a self,
        unfinished: &'a [Action],
    ) -> impl Iterator<Item = &'a Action> {
        let digests: HashSet<_> = unfinished.iter().map(|action| action.digest).collect();
        let is_replaced = move |action: &Action| {
            action.outcome == Outcome::Miss && digests.contains(&action.digest)
        };
        self.all.iter().filter(move |action| !is_replaced(action)).chain(unfinished)
    }

    /// A copy that also has `unfinished`, with the oldest of them last.
    pub fn with_unfinished(&self, unfinished: &[Action]) -> Self {
        let mut all: Vec<_> = self.and_unfinished(unfinished).cloned().collect();
        all.sort_by_key(|action| (action.end_us(), Reverse(action.start_us)));
        Self { all, rows: self.rows }
    }

    /// The requests as far as a client that left at `end_us` has waited for them. `None` if it has
    /// waited for all.
    pub(crate) fn until(&self, end_us: i64) -> Option<Self> {
        self.all.last().filter(|last| last.end_us() > end_us)?;
        let mut all: Vec<_> = self.all.iter().map(|action| action.until(end_us)).collect();
        all.sort_by_cached_key(Action::end_us);
        Some(Self { all, rows: self.rows })
    }

    /// A copy in which each execution has the miss reason that `reason` gives for its end and hash,
    /// if any.
    pub fn with_reasons(&self, reason: impl Fn(Timestamp, &str) -> Option<MissReason>) -> Self {
        let mut all = self.all.clone();
        for action in all.iter_mut().filter(|action| action.outcome.ran()) {
            let known = reason(Timestamp(action.end_us()), action.digest.hex().as_str());
            action.miss_reason = known.unwrap_or(action.miss_reason);
        }
        Self { all, rows: self.rows }
    }

    /// The actions that ran, on a worker or on the client, for a known time.
    pub(crate) fn timed_executions(&self) -> impl Iterator<Item = &Action> {
        self.all.iter().filter(|action| action.outcome.ran() && action.busy_us() > 0)
    }

    /// The actions whose rows have the time `ts`.
    pub fn ended_at(&self, ts: Timestamp) -> impl Iterator<Item = &Action> {
        let later = &self.all[self.all.partition_point(|action| action.end_us() < ts.0)..];
        later.iter().take_while(move |action| action.end_us() == ts.0)
    }

    /// About the memory that the set takes.
    pub fn memory_bytes(&self) -> usize {
        let text =
            |action: &Action| action.output.len() + action.source.len() + action.target.len();
        size_of_val(&*self.all) + self.all.iter().map(text).sum::<usize>()
    }
}

/// Many clients upload a result without its times. The execution lies between the failed lookup and
/// the upload, so such an action is taken to start at its lookup.
fn start_uploads_at_their_lookup(actions: &mut [Action]) {
    let is_untimed = |action: &Action| action.outcome == Outcome::Uploaded && action.exec_us == 0;
    if !actions.iter().any(is_untimed) {
        return;
    }
    let lookups = actions.iter().filter(|action| action.outcome == Outcome::Miss);
    let lookups: HashMap<_, _> = lookups.map(|lookup| (lookup.digest, lookup.start_us)).collect();
    for action in actions.iter_mut().filter(|action| is_untimed(action)) {
        let lookup_us = lookups.get(&action.digest).copied().unwrap_or(i64::MAX);
        let start_us = action.start_us.min(lookup_us);
        action.total_us = action.end_us().abs_diff(start_us);
        action.start_us = start_us;
        action.exec_start_us = start_us;
    }
}

fn hash_and_size<S: Serializer>(digest: &Digest, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{}/{}", digest.hex(), digest.size_bytes()))
}
