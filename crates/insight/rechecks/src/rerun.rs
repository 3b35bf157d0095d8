//! Executes the action of a recheck without delaying builds: it waits for a free slot, submits at
//! the lowest priority, and cancels when other actions queue. Only an overdue urgent recheck
//! competes with builds.

use std::time::Duration;

use bbb_reapi::{RequestMetadata, proto::reapi::ExecuteResponse};
use bbb_scheduler::{
    Absence, ActionKey, Description, Dispatch, End, LayerUse, PRIORITIES, Platform, Stage,
    Submission, Watch,
};
use bbb_store::ActionResult;
use bbb_tracker::{ResultSummary, worker_text};
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};

use crate::candidate::Candidate;

/// After this time a hit is not checked any more, so that checks keep no idle cluster from
/// shrinking.
const MAX_WAIT: Duration = Duration::from_mins(10);
/// After this time an urgent recheck, one of a shortcut's result, queues like any action. A faulty
/// shortcut does most harm on a busy cluster.
const MAX_URGENT_WAIT: Duration = Duration::from_secs(30);
/// How often the scheduler's load is read, before and during an execution.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the submission of an action that has run before.
pub trait Rerun: Send + Sync + 'static {
    /// `None` if the action is invalid, asks for the network or a device, or if a part of it is not
    /// stored.
    fn submission(&self, key: ActionKey) -> impl Future<Output = Option<Submission>> + Send;

    /// Opens the action to the workers that the policy gives to clients without a scope.
    fn route_without_scope(&self, submission: &mut Submission);
}

impl Candidate {
    /// Executes the action without shortcuts. With [`LayerUse::Always`], it instead executes the
    /// action that a reused result came from, on the input layer that records read sets. `None` if
    /// it cannot start within [`MAX_WAIT`] of `since`, or gives no result that can be compared.
    pub(crate) async fn run_again(
        &self,
        layer_use: LayerUse,
        since: Instant,
        reruns: &impl Rerun,
        dispatch: &dyn Dispatch,
        avoided_workers: &[String],
    ) -> Option<ResultSummary> {
        let mut avoided_workers = avoided_workers.to_vec();
        let (key, routing) = match layer_use {
            LayerUse::Always => (self.original()?, Some(Platform::default())),
            _ => (self.key.clone(), self.routing.clone()),
        };
        // An archive has the times of its inputs. Those of a client's own run were distinct.
        let has_distinct_times = self.cached.had_distinct_times || self.writer.is_uploaded;
        while since.elapsed() <= MAX_WAIT {
            let is_overdue = self.used_shortcut() && self.queued_at.elapsed() > MAX_URGENT_WAIT;
            if free_slots(dispatch).await? <= 0 && !is_overdue {
                sleep(LOAD_INTERVAL).await;
                continue;
            }
            let RequestMetadata { target, mnemonic, .. } = self.metadata.clone();
            let source = if self.is_private { bbb_tracker::PRIVATE_SOURCE } else { "" }.to_owned();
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
                has_distinct_times,
                priority: if is_overdue { 0 } else { *PRIORITIES.end() },
                description: Description { target, mnemonic, source, ..Description::default() }
                    .into(),
                avoided_workers: avoided_workers.clone(),
                registry_credentials: self.registry_credentials.clone(),
                ..submission
            };
            let limit = submission.timeout.saturating_add(MAX_WAIT);
            let mut watch = dispatch.submit(submission).await.ok()?;
            watch.on_drop(Absence::Left);
            let id = watch.current().id;
            let result = tokio::select! {
                result = timeout(limit, result_of(&mut watch)) => result.ok()??,
                () = until_slots_are_needed(dispatch), if !is_overdue => {
                    // Only an urgent recheck tries again after it has given up its slot.
                    dispatch.cancel(id).await.ok().filter(|_| self.used_shortcut())?;
                    continue;
                }
            };
            let execution = ResultSummary::of(self.key.action, &self.metadata.mnemonic, &result);
            if ran_as_requested(&result, layer_use) {
                return Some(execution);
            }
            // The scheduler chose a worker that it was asked to avoid, so another try would not
            // help.
            if avoided_workers.contains(&execution.worker) {
                break;
            }
            avoided_workers.push(execution.worker);
        }
        None
    }
}

/// The slots that no action has or waits for; negative if actions wait. `None` if no scheduler
/// answers or no worker exists.
async fn free_slots(dispatch: &dyn Dispatch) -> Option<i64> {
    let snapshot = dispatch.snapshot().await.ok()?;
    let workers = snapshot.workers.iter().filter(|worker| !worker.draining);
    let slots: i64 = workers.map(|worker| i64::from(worker.offer.slots)).sum();
    let work = snapshot.counts();
    let free = if work.queued_actions > 0 { -1 } else { slots - work.running_actions as i64 };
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

fn worker_field(result: &ActionResult, name: &str) -> Option<String> {
    worker_text(&result.execution_metadata.as_ref()?.auxiliary_metadata, name)
}

/// Whether the worker used the input layer exactly if asked to. Not all workers have one, and the
/// execution then proves nothing.
fn ran_as_requested(result: &ActionResult, layer_use: LayerUse) -> bool {
    let has_used_layer = worker_field(result, "input_layer").is_some_and(|text| text == "used");
    has_used_layer == (layer_use == LayerUse::Always)
}
