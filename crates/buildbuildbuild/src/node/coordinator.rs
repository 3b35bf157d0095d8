//! Assembles the node's coordinator, through which its own worker and external workers store
//! results and logs, and learn which persistent workers are banned.

use std::sync::Arc;

use bbb_distrust::ShortcutBans;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_rechecks::{Rechecks, WarmResult};
use bbb_scheduler::Submission;
use bbb_store::{ActionResult, Instances};
use bbb_worker::{BackgroundHistory, NodeCoordinator, PersistentExecution, ToolChecks};

use super::data::{NodeStores, direct_results};
use crate::node::live_logs::NodeLogs;

pub(super) fn coordinator(
    name: &str,
    stores: &NodeStores,
    instances: &Arc<Instances>,
    logs: &NodeLogs,
    rechecks: &Arc<Rechecks>,
    tasks: &TaskGroup,
) -> NodeCoordinator {
    let has_write_back = stores.tiers.as_ref().is_some_and(|it| it.pending_entries().is_some());
    let disk = Arc::clone(&stores.disk);
    let tiers = stores.tiers.clone();
    let shortcut_bans = Arc::clone(&stores.distrust.shortcut_bans);
    NodeCoordinator {
        name: name.to_owned(),
        instances: Arc::clone(instances),
        // Without write-back, results go straight to the bucket.
        direct_results: direct_results(stores, instances),
        files: Some(Box::new(move |instance| match &tiers {
            Some(tiers) => tiers.local_files(instance, disk.local_files(instance)),
            None => disk.local_files(instance),
        })),
        logs: Some(Arc::clone(&logs.local)),
        tool_checks: Some(Arc::new(PersistentWorkerChecks {
            rechecks: Arc::clone(rechecks),
            shortcut_bans,
        })),
        // With write-back, results do not wait for the bucket, so the read sets that are recorded
        // for reuse are written in the background too.
        background_history: has_write_back.then(|| BackgroundHistory::new(tasks)),
    }
}

/// Looks up the bans of persistent workers, and offers their results for rechecks.
#[derive(Debug)]
struct PersistentWorkerChecks {
    rechecks: Arc<Rechecks>,
    shortcut_bans: Arc<ShortcutBans>,
}

#[dyn_async]
impl ToolChecks for PersistentWorkerChecks {
    async fn is_tool_banned(&self, tool: &str, scope: &str) -> bool {
        self.shortcut_bans.bans_persistent_worker(tool, scope).await
    }

    fn record_result(
        &self,
        submission: &Submission,
        execution: &PersistentExecution,
        result: &ActionResult,
    ) {
        let PersistentExecution { ref tool, is_reused, follows_edit } = *execution;
        self.rechecks.offer_warm(WarmResult { submission, result, tool, is_reused, follows_edit });
    }
}
