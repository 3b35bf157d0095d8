//! Finds an earlier run whose result suits an action, because that run has read nothing which differs.
//!
//! The history of the command only says where to look. The result comes from the caller's own action cache, so scopes,
//! distrust and expiry apply to it as to any hit. It counts only if its provenance has the fingerprint that the recorded
//! paths have in the new tree, and only a member's worker writes that. After any fault or delay the action runs.

use std::{fmt, sync::Arc, time::Duration};

use bbb_access::Removals;
use bbb_action_diff::changed_paths;
use bbb_digest::Digest;
use bbb_platform::{Routing, routing};
use bbb_reads::{CommandKey, History, RecordedRun};
use bbb_reapi::ToProto as _;
use bbb_scheduler::{Dispatch, LayerUse, Submission, WorkerOffer};
use bbb_store::{Instances, Provenance, Result, Reused, Scoped, Stores, WithOffline, blocking};
use bbb_sync::with_causes;
use bbb_tracker::{NotReused, Reusable};
use tokio::{
    sync::{Mutex, Semaphore},
    time::{Instant, timeout},
};

use super::loaded::LoadedAction;

/// How long each of the search, the list of changes and the write of the result may delay an action.
const STEP_DEADLINE: Duration = Duration::from_secs(10);

/// How many read sets are decoded at once. The largest takes about 15 MB.
const CONCURRENT_SETS: usize = 16;

/// How long the list of workers is used.
const OFFERS_TTL: Duration = Duration::from_secs(1);

/// After this many runs in a row that looked at all their sources, a command is recorded only once
/// in `RESAMPLE_EVERY` runs, to notice when that changes.
const FUTILE_RUNS: usize = 3;
const RESAMPLE_EVERY: u8 = 16;

/// The outcome of a search that the stores have answered.
type Search<T> = std::result::Result<T, NotReused>;

/// What a node does with a result that suits an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReuseMode {
    /// Runs the action, and compares.
    Compare,
    /// Answers with it.
    On,
}

/// Knows the commands for which reuse has given a wrong result.
#[tonic::async_trait]
pub trait StoppedCommands: Send + Sync + fmt::Debug {
    /// Whether the command with this [id](CommandKey::id) is among them for `scope`, which is empty for none.
    async fn contains(&self, command: &str, scope: &str) -> bool;
}

/// The reuse of one node.
#[derive(Debug)]
pub struct Reuse {
    pub(super) mode: ReuseMode,
    instances: Arc<Instances>,
    dispatch: Arc<dyn Dispatch>,
    stopped: Arc<dyn StoppedCommands>,
    sets: Semaphore,
    offers: Mutex<Option<(Instant, Vec<WorkerOffer>)>>,
}

/// An action that has missed the cache.
#[derive(Clone, Copy)]
pub(super) struct Missed<'a> {
    pub(super) submission: &'a Submission,
    pub(super) loaded: &'a LoadedAction,
    /// The caller's stores.
    pub(super) stores: &'a Stores,
    pub(super) removals: &'a Removals,
}

impl Reuse {
    /// Reuses results of `instances` that a worker of `dispatch` could have given.
    pub fn new(
        mode: ReuseMode,
        instances: Arc<Instances>,
        dispatch: Arc<dyn Dispatch>,
        stopped: Arc<dyn StoppedCommands>,
    ) -> Self {
        let sets = Semaphore::new(CONCURRENT_SETS);
        Self { mode, instances, dispatch, stopped, sets, offers: Mutex::default() }
    }

    /// The result that suits the action, or why there is none.
    pub(super) async fn find(&self, missed: Missed<'_>) -> Search<Reusable> {
        let action = missed.submission.key.action;
        let (input_root, reusable) =
            within(action, self.search(missed)).await.ok_or(NotReused::Unavailable)??;
        let changes =
            changed_paths(&*missed.stores.cas, input_root, missed.loaded.action.input_root);
        let changes = timeout(STEP_DEADLINE, changes).await.ok().and_then(|diff| diff.ok());
        let changes = changes.filter(|diff| !diff.is_opaque()).unwrap_or_default().changes;
        Ok(Reusable { changes, ..reusable })
    }

    /// Caches the result for the action of `submission`, where no client finds it that could not find the original.
    pub(super) async fn store(&self, submission: &Submission, reusable: &Reusable) {
        let key = &submission.key;
        let restrictions = &key.restrictions;
        let action =
            if restrictions.no_network { WithOffline::key(key.action) } else { key.action };
        let action = restrictions.scope.as_ref().map_or(action, |scope| Scoped::key(scope, action));
        let results = self.instances.get(&key.instance).action_cache;
        within(key.action, results.put(action, (*reusable.result).clone())).await;
    }

    /// Returns the input root of the original run too.
    async fn search(&self, missed: Missed<'_>) -> Result<Search<(Digest, Reusable)>> {
        let key = &missed.submission.key;
        let function = key.action.function();
        let command = CommandKey::of(&key.instance, function, &missed.loaded.encoded_action);
        let stores = &self.instances.get(&key.instance);
        let own = key.restrictions.scope.as_deref();
        if self.stopped.contains(&command.id(), own.unwrap_or_default()).await {
            return Ok(Err(NotReused::Stopped));
        }
        let mut of_history = None;
        let mut of_suitable_run = None;
        for scope in own.map(Some).into_iter().chain([None]) {
            let history = History { stores, command, function, scope };
            let mut runs = history.runs().await?;
            of_history = of_history.or(reason_in(&runs));
            runs.retain(|run| !run.fingerprint.is_empty());
            while let Some(first) = runs.first().cloned() {
                let is_alike =
                    |run: &mut RecordedRun| run.reads == first.reads && run.tools == first.tools;
                let alike: Vec<_> = runs.extract_if(.., is_alike).collect();
                let Some(facts) = self.fingerprint(history, &first, missed).await? else {
                    of_history = Some(NotReused::Unavailable);
                    continue;
                };
                let Some(run) = alike.iter().find(|run| run.fingerprint == facts) else { continue };
                match self.result_of(run, command, missed).await? {
                    Ok(reusable) => return Ok(Ok((run.input_root, reusable))),
                    Err(reason) => of_suitable_run = Some(reason),
                }
            }
        }
        Ok(Err(of_suitable_run.or(of_history).unwrap_or(NotReused::NoRecord)))
    }

    /// The fingerprint that the paths of `run` have in the new tree.
    async fn fingerprint(
        &self,
        history: History<'_>,
        run: &RecordedRun,
        missed: Missed<'_>,
    ) -> Result<Option<Vec<u8>>> {
        let _permit = self.sets.acquire().await;
        let Some(reads) = history.reads(run).await? else { return Ok(None) };
        let tree = Arc::clone(&missed.loaded.tree);
        let tools = run.tools.clone();
        let command = history.command;
        blocking("check reads", move || Ok(Some(reads.fingerprint(&tree, command, &tools)))).await
    }

    /// The cached result of `run`, whose fingerprint holds in the new tree, if the caller may have it.
    async fn result_of(
        &self,
        run: &RecordedRun,
        command: CommandKey,
        Missed { submission, stores, removals, .. }: Missed<'_>,
    ) -> Result<Search<Reusable>> {
        let Some(mut result) = stores.action_cache.get(run.action).await? else {
            return Ok(Err(NotReused::ResultGone));
        };
        let mut writer = Provenance::of(&result).unwrap_or_default();
        let scope = submission.key.restrictions.scope.as_deref().unwrap_or_default();
        let command = command.id();
        if !self.has_worker(&run.tools, submission).await {
            return Ok(Err(NotReused::OtherTools));
        }
        let is_of_run = writer.read_facts == run.fingerprint && writer.reused.is_none();
        if !is_of_run || removals.covers(submission.key.action, &result).await? {
            return Ok(Err(NotReused::ResultGone));
        }
        let original = Some(run.action.to_proto());
        writer.reused = Some(Reused { original, command, scope: scope.to_owned() });
        writer.attach(Arc::make_mut(&mut result));
        Ok(Ok(Reusable { original: run.action, result, changes: Vec::new() }))
    }

    /// Whether a worker with these [tools](RecordedRun::tools) could run `submission` now.
    async fn has_worker(&self, tools: &str, submission: &Submission) -> bool {
        if tools.is_empty() {
            return true;
        }
        let mut offers = self.offers.lock().await;
        if offers.as_ref().is_none_or(|(at, _)| at.elapsed() > OFFERS_TTL) {
            let workers = self.dispatch.snapshot().await.map(|it| it.workers).unwrap_or_default();
            *offers = Some((Instant::now(), workers.into_iter().map(|it| it.offer).collect()));
        }
        let offers = || offers.iter().flat_map(|(_, offers)| offers);
        // A hint, such as `resources:cpu`, restricts the choice only if some worker offers it.
        let restricts = |pair: &(&str, &str)| {
            routing(pair.0, pair.1) != Routing::IfOffered || offers().any(|it| it.satisfies(*pair))
        };
        let required: Vec<_> = submission.requirement.iter().filter(restricts).collect();
        offers().any(|offer| {
            offer.tools == tools
                && required.iter().all(|pair| offer.satisfies(*pair))
                && offer.platform.objection(&submission.requirement).is_none()
        })
    }
}

/// Whether an action that runs after this search gets the input layer.
pub(super) fn layer_use(action: Digest, search: &Search<Reusable>) -> LayerUse {
    let is_resampled = action.hash()[0].is_multiple_of(RESAMPLE_EVERY);
    match search {
        // The layer itself may be what makes a reused result wrong.
        Ok(_) | Err(NotReused::Stopped) => LayerUse::Never,
        Err(NotReused::ReadsAll) if !is_resampled => LayerUse::OnlyIfLazy,
        Err(_) => LayerUse::Auto,
    }
}

/// Why none of `runs`, the latest first, has the facts of a new tree. `None` if there are no runs.
fn reason_in(runs: &[RecordedRun]) -> Option<NotReused> {
    let futile_runs = runs.iter().take_while(|run| run.saw_all_sources).count();
    Some(match runs.first()? {
        _ if futile_runs >= FUTILE_RUNS => NotReused::ReadsAll,
        latest if latest.fingerprint.is_empty() => NotReused::NotHermetic,
        _ => NotReused::ReadsChanged,
    })
}

/// The value of a step, unless it fails or is late.
async fn within<T>(action: Digest, step: impl Future<Output = Result<T>>) -> Option<T> {
    let error = match timeout(STEP_DEADLINE, step).await {
        Ok(Ok(value)) => return Some(value),
        Ok(Err(error)) => with_causes(&error),
        Err(late) => late.to_string(),
    };
    tracing::debug!(%action, error, "Failed to find or cache a reusable result");
    None
}
