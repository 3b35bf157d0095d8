//! Diffs an action that missed the cache against its earlier versions, and picks the closest one.
//! Input trees come from the CAS, or from Bazel's execution logs if the client did not upload them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bbb_action_diff::{
    ChangeSummary, ExecutionLog, FileChange, TreeDiff, TreeEntry, changed_paths_among,
    compare_actions, if_readable, read_action,
};
use bbb_build_events::{Build, File};
use bbb_digest::Function;
use bbb_rows::{CauseKind, NotReused};
use bbb_store::{CasExt as _, Scoped, Stores};
use tokio::sync::Mutex;

use crate::request::Request;
use crate::{Result, Sources, blocking};

/// The largest execution log, as stored.
const MAX_LOG_BYTES: u64 = 64 << 20;
/// The memory for all execution logs of one analysis, and for one of them.
const ALL_LOGS_MEMORY_BYTES: usize = 128 << 20;
const ONE_LOG_MEMORY_BYTES: usize = ALL_LOGS_MEMORY_BYTES / 2;
/// The most builds whose execution log one analysis looks for.
const MAX_LOGS: usize = 32;

/// Reads what one analysis needs from the cache.
pub(crate) struct Comparer<'a> {
    pub(crate) sources: &'a Sources,
    /// By invocation; `None` for a build without a readable log.
    logs: Mutex<HashMap<Arc<str>, Option<Arc<ExecutionLog>>>>,
}

/// An earlier version of an action, and what has changed since.
pub(crate) struct VersionDiff<'a> {
    pub(crate) earlier: &'a Request,
    pub(crate) changes: ChangeSummary,
}

impl<'a> Comparer<'a> {
    pub(crate) fn new(sources: &'a Sources) -> Self {
        Self { sources, logs: Mutex::default() }
    }

    /// The first of `versions` that can be read, unless a later one is closer by [`is_closer`].
    pub(crate) async fn closest<'r>(
        &self,
        miss: &Request,
        versions: &[&'r Request],
    ) -> Result<Option<VersionDiff<'r>>> {
        let mut best: Option<VersionDiff<'_>> = None;
        for &earlier in versions {
            if let Some(changes) = self.compare(earlier, miss).await?
                && best.as_ref().is_none_or(|best| is_closer(&changes, &best.changes))
            {
                best = Some(VersionDiff { earlier, changes });
            }
        }
        Ok(best)
    }

    /// `None` if an action is not in the cache, or the two are different shards of a test.
    pub(crate) async fn compare(
        &self,
        before: &Request,
        after: &Request,
    ) -> Result<Option<ChangeSummary>> {
        let Some(stores) = self.stores(after) else { return Ok(None) };
        let rules = &self.sources.redaction;
        let changes = compare_actions(&*stores.cas, rules, before.digest, after.digest).await;
        let Some(mut changes) = if_readable(changes)? else { return Ok(None) };
        if changes.has_other_outputs && after.is_test() {
            return Ok(None);
        }
        // Opaque inputs differ, but the CAS cannot name a changed path. The execution logs may.
        if changes.inputs.is_opaque()
            && let Some(inputs) = self.logged_inputs(before, after).await?
        {
            changes.inputs = inputs;
        }
        if changes.settings.is_empty()
            && let Some(inputs) = self.changes_in_read_set(before, after).await?
        {
            changes.inputs = inputs;
        }
        Ok(Some(changes))
    }

    /// The changed inputs in the command's read set, if they prevented the reuse of a result for
    /// `after`.
    pub(crate) async fn changes_in_read_set(
        &self,
        before: &Request,
        after: &Request,
    ) -> Result<Option<TreeDiff>> {
        let (NotReused::ReadsChanged, Ok(instance)) = (after.not_reused, after.instance.parse())
        else {
            return Ok(None);
        };
        let stores = self.sources.instances.get(&instance);
        let cas = &*stores.cas;
        let actions =
            tokio::try_join!(read_action(cas, before.digest), read_action(cas, after.digest));
        let reads = bbb_reads::reads_of(&stores, &instance, &after.scope, after.digest).await?;
        let Some(((old, new), reads)) = if_readable(actions)?.zip(reads) else { return Ok(None) };
        let was_read = |change: &FileChange| match (&change.before, &change.after) {
            (Some(_), Some(_)) => reads.has_looked_at(&change.path),
            _ => reads.has_seen_name(&change.path),
        };
        let diff = changed_paths_among(cas, old.input_root, new.input_root, &was_read).await?;
        Ok(Some(diff).filter(|diff| !diff.changes.is_empty() && !diff.is_opaque()))
    }

    /// How the inputs differ, if both builds uploaded an execution log.
    pub(crate) async fn logged_inputs(
        &self,
        before: &Request,
        after: &Request,
    ) -> Result<Option<TreeDiff>> {
        let Some(new) = self.log(after).await? else { return Ok(None) };
        let Some(old) = self.log(before).await? else { return Ok(None) };
        let (before, after) = (before.digest, after.digest);
        blocking(move || new.diff_inputs(after, &old, before)).await
    }

    /// The outputs of the action's cached result; none without one.
    pub(crate) async fn outputs(&self, request: &Request) -> Result<Vec<TreeEntry>> {
        let Some(stores) = self.stores(request) else { return Ok(Vec::new()) };
        let mut results = stores.action_cache;
        if !request.scope.is_empty() {
            results = Arc::new(Scoped::new(results, Arc::clone(&request.scope), Duration::MAX));
        }
        let result = results.get(request.digest).await?;
        Ok(result
            .map_or_else(Vec::new, |it| bbb_action_diff::outputs(request.digest.function(), &it)))
    }

    pub(crate) fn stores(&self, request: &Request) -> Option<Stores> {
        Some(self.sources.instances.get(&request.instance.parse().ok()?))
    }

    async fn log(&self, request: &Request) -> Result<Option<Arc<ExecutionLog>>> {
        let mut logs = self.logs.lock().await;
        if let Some(log) = logs.get(&request.invocation) {
            return Ok(log.clone());
        }
        let used_bytes: usize = logs.values().flatten().map(|log| log.memory_bytes()).sum();
        let memory_bytes =
            ALL_LOGS_MEMORY_BYTES.saturating_sub(used_bytes).min(ONE_LOG_MEMORY_BYTES);
        if logs.len() >= MAX_LOGS || memory_bytes == 0 {
            return Ok(None);
        }
        let log =
            self.read_log(&request.invocation, request.digest.function(), memory_bytes).await?;
        logs.insert(Arc::clone(&request.invocation), log.clone());
        Ok(log)
    }

    async fn read_log(
        &self,
        id: &str,
        function: Function,
        memory_bytes: usize,
    ) -> Result<Option<Arc<ExecutionLog>>> {
        let build = self.sources.builds.get(id).await?;
        let blob = build.as_deref().and_then(execution_log).and_then(File::blob);
        let Some((instance, digest)) = blob else { return Ok(None) };
        let cas = self.sources.instances.get(&instance).cas;
        let bytes = cas.get_bytes(digest, MAX_LOG_BYTES).await.map_err(Into::into);
        let Some(bytes) = if_readable(bytes)? else { return Ok(None) };
        blocking(move || Some(Arc::new(ExecutionLog::read(&bytes, function, memory_bytes)))).await
    }
}

/// Bazel lists the compact log under this name, whatever the name of its file.
fn execution_log(build: &Build) -> Option<&File> {
    build.tool_logs.iter().find(|file| file.name == "execution_log.binpb.zst")
}

/// Whether `changes` is the smaller difference. Code (inputs and options) and environment are
/// compared separately: one must have fewer changes than in `other`, and neither may have more. So
/// a version of another person wins only if it does not add that person's edits or settings.
fn is_closer(changes: &ChangeSummary, other: &ChangeSummary) -> bool {
    let is_known = |inputs: &TreeDiff| !inputs.is_opaque() && !inputs.truncated;
    let (own_code, own_environment) = differences(changes);
    let (other_code, other_environment) = differences(other);
    if own_code == other_code {
        return own_environment < other_environment;
    }
    // If the changed inputs of `other` are not all known, they may include those of `changes`.
    let covers_all = other.inputs.truncated || (other.inputs.is_opaque() && own_code.is_empty());
    is_known(&changes.inputs)
        && own_environment <= other_environment
        && (covers_all || own_code.is_subset(&other_code))
}

/// The names of the changed inputs and options, and the number of changed variables and properties.
fn differences(changes: &ChangeSummary) -> (BTreeSet<&str>, usize) {
    let (environment, command): (Vec<_>, Vec<_>) = (changes.settings.iter())
        .partition(|cause| matches!(cause.kind, CauseKind::Variable | CauseKind::Property));
    let paths = changes.inputs.changes.iter().map(|change| &*change.path);
    (paths.chain(command.iter().map(|cause| &*cause.name)).collect(), environment.len())
}
