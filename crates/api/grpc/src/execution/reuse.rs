//! Result reuse (`--reuse`): after a cache miss, finds an earlier execution of the same command
//! whose read set is unchanged in the new input tree. Its result is then valid for the new action
//! too.
//!
//! The command's history only supplies candidates. The result comes from the caller's own action
//! cache, so scopes, distrust, expiry and changed tools apply as to any hit. The result's
//! provenance, which only a cluster member's worker writes, must carry the fingerprint that the
//! read set has in the new tree. After any fault or timeout the action is executed normally.

use std::{fmt, sync::Arc, time::Duration};

use bbb_access::Removals;
use bbb_action_diff::changed_paths;
use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_reads::{CommandKey, ReadSetHistory, RecordedExecution};
use bbb_reapi::ToProto as _;
use bbb_scheduler::{LayerUse, Submission};
use bbb_store::{Instances, Provenance, Result, Reused, Scoped, Stores, WithOffline, blocking};
use bbb_sync::with_causes;
use bbb_tracker::{NotReused, ReusableResult};
use tokio::{sync::Semaphore, time::timeout};

use super::loaded::LoadedAction;

/// The timeout of each step: searching, listing the changed paths, and caching the result.
const STEP_DEADLINE: Duration = Duration::from_secs(10);

/// How many read sets are decoded at once. The largest takes about 15 MB.
const CONCURRENT_READ_SETS: usize = 16;

/// After this many executions in a row that looked at all their sources, reuse is unlikely, so a
/// command's reads are recorded only once in `RESAMPLE_EVERY` executions, to notice when that
/// changes.
const MAX_FUTILE_EXECUTIONS: usize = 3;
const RESAMPLE_EVERY: u8 = 16;

/// The outcome of a search that met no storage error.
type SearchOutcome<T> = std::result::Result<T, NotReused>;

/// What a node does with a reusable result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReuseMode {
    /// Executes the action anyway, and compares the two results.
    Compare,
    /// Returns the reusable result to the client.
    On,
}

/// The shortcut bans of commands for which reuse has given a wrong result.
#[dyn_async]
pub trait ReuseBans: Send + Sync + fmt::Debug {
    /// Whether reuse is banned for the command with this [id](CommandKey::id) in `scope`. An empty
    /// `scope` means no scope.
    async fn is_banned(&self, command: &str, scope: &str) -> bool;
}

/// Finds and caches reusable results for one node.
#[derive(Debug)]
pub struct Reuse {
    pub(super) mode: ReuseMode,
    instances: Arc<Instances>,
    bans: Arc<dyn ReuseBans>,
    decode_permits: Semaphore,
}

/// An action that has missed the cache.
#[derive(Clone, Copy)]
pub(super) struct CacheMiss<'a> {
    pub(super) submission: &'a Submission,
    pub(super) loaded: &'a LoadedAction,
    /// The caller's stores.
    pub(super) stores: &'a Stores,
    /// The results that an administrator has removed, which reuse must not bring back.
    pub(super) removals: &'a Removals,
}

impl Reuse {
    /// Reuses results of `instances`.
    pub fn new(mode: ReuseMode, instances: Arc<Instances>, bans: Arc<dyn ReuseBans>) -> Self {
        let decode_permits = Semaphore::new(CONCURRENT_READ_SETS);
        Self { mode, instances, bans, decode_permits }
    }

    /// A reusable result for the action, or the reason why there is none.
    pub(super) async fn find(&self, miss: CacheMiss<'_>) -> SearchOutcome<ReusableResult> {
        let action = miss.submission.key.action;
        let (input_root, reusable) =
            with_step_deadline(action, self.search(miss)).await.ok_or(NotReused::Unavailable)??;
        // The changed paths only explain the reuse to the user, so a failure leaves the list empty.
        let changes = changed_paths(&*miss.stores.cas, input_root, miss.loaded.action.input_root);
        let changes = timeout(STEP_DEADLINE, changes).await.ok().and_then(|diff| diff.ok());
        let changes = changes.filter(|diff| !diff.is_opaque()).unwrap_or_default().changes;
        Ok(ReusableResult { changes, ..reusable })
    }

    /// Caches the result under the new action's key. The submission's scope and network restriction
    /// apply, so that only clients that can see the original see the copy.
    pub(super) async fn store(&self, submission: &Submission, reusable: &ReusableResult) {
        let key = &submission.key;
        let restrictions = &key.restrictions;
        let action =
            if restrictions.no_network { WithOffline::key(key.action) } else { key.action };
        let action = restrictions.scope.as_ref().map_or(action, |scope| Scoped::key(scope, action));
        let results = self.instances.get(&key.instance).action_cache;
        with_step_deadline(key.action, results.put(action, (*reusable.result).clone())).await;
    }

    /// Searches the command's history in the caller's scope, then the shared history. Also returns
    /// the input root of the original execution.
    async fn search(&self, miss: CacheMiss<'_>) -> Result<SearchOutcome<(Digest, ReusableResult)>> {
        let key = &miss.submission.key;
        let function = key.action.function();
        let command = CommandKey::of(&key.instance, function, &miss.loaded.encoded_action);
        let stores = &self.instances.get(&key.instance);
        let own_scope = key.restrictions.scope.as_deref();
        if self.bans.is_banned(&command.id(), own_scope.unwrap_or_default()).await {
            return Ok(Err(NotReused::Stopped));
        }
        let mut history_reason = None;
        let mut candidate_reason = None;
        for scope in own_scope.map(Some).into_iter().chain([None]) {
            let history = ReadSetHistory { stores, command, function, scope };
            let mut executions = history.executions().await?;
            history_reason = history_reason.or(miss_reason(&executions));
            // An empty fingerprint marks a result that may depend on more than its read set.
            executions.retain(|execution| !execution.fingerprint.is_empty());
            while let Some(first) = executions.first().cloned() {
                let has_same_read_set = |execution: &mut RecordedExecution| {
                    execution.reads == first.reads && execution.tools == first.tools
                };
                let candidates: Vec<_> = executions.extract_if(.., has_same_read_set).collect();
                let Some(fingerprint) = self.fingerprint(history, &first, miss).await? else {
                    history_reason = Some(NotReused::Unavailable);
                    continue;
                };
                let Some(execution) =
                    candidates.iter().find(|execution| execution.fingerprint == fingerprint)
                else {
                    continue;
                };
                match self.result_of(execution, command, miss).await? {
                    Ok(reusable) => return Ok(Ok((execution.input_root, reusable))),
                    Err(reason) => candidate_reason = Some(reason),
                }
            }
        }
        Ok(Err(candidate_reason.or(history_reason).unwrap_or(NotReused::NoRecord)))
    }

    /// The fingerprint that the paths of `execution` have in the new tree. `None` if its read set
    /// is no longer available.
    async fn fingerprint(
        &self,
        history: ReadSetHistory<'_>,
        execution: &RecordedExecution,
        miss: CacheMiss<'_>,
    ) -> Result<Option<Vec<u8>>> {
        let _permit = self.decode_permits.acquire().await;
        let Some(reads) = history.reads(execution).await? else { return Ok(None) };
        let tree = Arc::clone(&miss.loaded.tree);
        let tools = execution.tools.clone();
        let command = history.command;
        blocking("check reads", move || Ok(Some(reads.fingerprint(&tree, command, &tools)))).await
    }

    /// The cached result of `execution`, whose fingerprint holds in the new tree, if the caller may
    /// have it.
    async fn result_of(
        &self,
        execution: &RecordedExecution,
        command: CommandKey,
        CacheMiss { submission, stores, removals, .. }: CacheMiss<'_>,
    ) -> Result<SearchOutcome<ReusableResult>> {
        let Some(mut result) = stores.action_cache.get(execution.action).await? else {
            return Ok(Err(NotReused::ResultGone));
        };
        let mut provenance = Provenance::of(&result).unwrap_or_default();
        let scope = submission.key.restrictions.scope.as_deref().unwrap_or_default();
        let command = command.id();
        let has_matching_provenance =
            provenance.read_facts == execution.fingerprint && provenance.reused.is_none();
        if !has_matching_provenance || removals.is_removed(submission.key.action, &result).await? {
            return Ok(Err(NotReused::ResultGone));
        }
        let original = Some(execution.action.to_proto());
        provenance.reused = Some(Reused { original, command, scope: scope.to_owned() });
        provenance.attach(Arc::make_mut(&mut result));
        Ok(Ok(ReusableResult { original: execution.action, result, changes: Vec::new() }))
    }
}

/// Whether an action gets the FUSE input layer, which records its reads, when it is executed after
/// this search.
pub(super) fn input_layer_use(action: Digest, search: &SearchOutcome<ReusableResult>) -> LayerUse {
    let is_resampled = action.hash()[0].is_multiple_of(RESAMPLE_EVERY);
    match search {
        // The execution is compared with a reusable result, or reuse is banned. It runs without the
        // layer, which may itself be what makes a result wrong.
        Ok(_) | Err(NotReused::Stopped) => LayerUse::Never,
        Err(NotReused::ReadsAll) if !is_resampled => LayerUse::OnlyIfLazy,
        Err(_) => LayerUse::Auto,
    }
}

/// The reason to report if none of `executions` (latest first) matches the new tree. `None` if the
/// list is empty.
fn miss_reason(executions: &[RecordedExecution]) -> Option<NotReused> {
    let futile_executions =
        executions.iter().take_while(|execution| execution.saw_all_sources).count();
    Some(match executions.first()? {
        _ if futile_executions >= MAX_FUTILE_EXECUTIONS => NotReused::ReadsAll,
        latest if latest.fingerprint.is_empty() => NotReused::NotHermetic,
        _ => NotReused::ReadsChanged,
    })
}

/// Awaits `step` for up to [`STEP_DEADLINE`]. A failure or timeout is logged and gives `None`.
async fn with_step_deadline<T>(action: Digest, step: impl Future<Output = Result<T>>) -> Option<T> {
    let error = match timeout(STEP_DEADLINE, step).await {
        Ok(Ok(value)) => return Some(value),
        Ok(Err(error)) => with_causes(&error),
        Err(late) => late.to_string(),
    };
    tracing::debug!(%action, error, "Failed to find or cache a reusable result");
    None
}
