//! Reads the queued and running actions from the scheduler, and draws them for the cluster, build
//! and action pages. These executions are not in the row index yet.

use std::collections::HashMap;
use std::time::Duration;

use bbb_html::{Column, Table, Tone, Url, format, status_icon};
use bbb_rows::{BuildStatus, CALL_TOOL, Timestamp};
use bbb_scheduler::OperationState;
use bbb_timeline::{BuildSummary, action_name};
use bbb_tracker::{LiveAction, LiveActions, LiveStage, is_call, search_live};
use maud::{Html, html};

use crate::addressed_blob::{AddressedBlob, digest_text};
use crate::listings::{build_link, first_non_empty};
use crate::site::Site;
use crate::urls;

/// The most unfinished actions that a page reads from the scheduler. Running actions come first.
pub(crate) const MAX_SEARCHED_ACTIONS: usize = 5000;
/// How long a page waits for the scheduler, or for other data that it can do without.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(2);

/// Running actions, then queued ones; nothing if the scheduler does not answer.
pub(crate) async fn list(site: &Site, limit: usize) -> Vec<LiveAction> {
    tokio::time::timeout(MAX_WAIT, site.tracker.live(None, None, limit)).await.unwrap_or_default()
}

/// Like [`list`], for the actions that `filter` accepts.
pub(crate) async fn search(
    site: &Site,
    filter: impl Fn(&OperationState) -> bool,
    limit: usize,
) -> LiveActions {
    let found = search_live(&*site.dispatch, filter, limit);
    tokio::time::timeout(MAX_WAIT, found).await.unwrap_or_default()
}

/// What each of these calls waits for, if it is queued. Their events say only that they are open.
pub(crate) async fn queued_calls(site: &Site, ids: Vec<&str>) -> HashMap<String, String> {
    if ids.is_empty() {
        return HashMap::new();
    }
    let is_wanted = |state: &OperationState| is_call(state) && ids.contains(&&*state.invocation);
    let calls = search(site, is_wanted, ids.len()).await.actions.into_iter();
    let queued = calls.filter(|call| call.stage == LiveStage::Queued);
    queued.map(|call| (call.invocation, call.waiting)).collect()
}

/// Whether a build is a call that has not ended.
pub(crate) fn is_open_call(tool: &str, status: BuildStatus) -> bool {
    tool == CALL_TOOL && status == BuildStatus::Running
}

/// Sets the `wait_reason` of the queued calls among `builds`.
pub(crate) async fn mark_queued(site: &Site, builds: &mut [BuildSummary]) {
    let open = builds.iter().filter(|build| is_open_call(&build.tool, build.status));
    let ids = open.map(|build| &*build.id).collect();
    let mut queued = queued_calls(site, ids).await;
    for build in builds {
        build.wait_reason = queued.remove(&build.id);
    }
}

/// The request for an action that is in progress, preferably that of `build`.
pub(crate) async fn find(
    site: &Site,
    address: &AddressedBlob,
    build: Option<&str>,
) -> Option<LiveAction> {
    let digest = digest_text(&address.digest);
    let actions = list(site, MAX_SEARCHED_ACTIONS).await.into_iter();
    let requests = actions.filter(|it| it.action == digest && it.instance == address.instance);
    requests.min_by_key(|action| Some(&*action.invocation) != build)
}

/// The page of this very request, also after its end.
pub(crate) fn url(action: &LiveAction) -> Option<Url> {
    if action.is_call {
        return Some(urls::build(&action.invocation));
    }
    let digest = bbb_action_diff::parse_digest(&action.digest_function, &action.action)?;
    let url = urls::action(&action.instance, &digest);
    Some(url.with("build", &action.invocation).with("at", action.queued.0))
}

pub(crate) fn stage(action: &LiveAction) -> (Tone, &'static str) {
    match action.stage {
        LiveStage::Queued => (Tone::Waiting, "Queued"),
        LiveStage::Fetching => (Tone::Running, "Preparing"),
        LiveStage::Running => (Tone::Running, "Running"),
        LiveStage::Uploading => (Tone::Running, "Storing outputs"),
    }
}

/// The time since the action was queued.
pub(crate) fn age(action: &LiveAction) -> String {
    format::micros(Timestamp::now().micros_since(action.queued))
}

/// A table cell with the action's stage, name, mnemonic and file. `link` wraps the name.
pub(crate) fn title(action: &LiveAction, link: impl FnOnce(&str) -> Html) -> Html {
    let (tone, label) = stage(action);
    let file = action_name(&action.source, &action.output);
    html! {
        (status_icon(tone, label)) (link(first_non_empty([&action.target, &file, format::short(&action.action)])))
        " " span.muted { (action.mnemonic) @if !action.target.is_empty() { " " (file) } }
    }
}

pub(crate) fn table(actions: &[LiveAction]) -> Table {
    let columns = [
        Column::main("Action"),
        Column::prose("State"),
        Column::text("Build"),
        Column::number("Age"),
    ];
    let mut table = Table::new("Actions in progress", columns);
    for action in actions {
        let title = title(action, |name| html! { a href=[url(action)] { (name) } });
        table.row(&[&title, &state(action), &build_link(&action.invocation), &age(action)]);
    }
    table
}

/// A table cell with the action's worker, or with what it waits for.
pub(crate) fn state(action: &LiveAction) -> Html {
    let (_, label) = stage(action);
    html! {
        @if action.worker.is_empty() {
            span.muted { (first_non_empty([&action.waiting, label])) }
        } @else {
            (label) " on " a.quiet.nowrap href=(urls::node(&action.worker)) { (action.worker) }
            @if action.attempt > 1 { ", attempt " (action.attempt) }
            @if !action.activity.is_empty() { span.muted { ": " (action.activity) } }
        }
    }
}
