//! The calls of `run` that are queued or running. The scheduler has their state, and the list of
//! builds their commands, which every reader of builds may see.

use std::collections::HashMap;

use bbb_html::{Column, Table, Url, format, status_icon};
use bbb_row_index::BuildFilter;
use bbb_rows::{CALL_TOOL, Timestamp};
use bbb_scheduler::OperationState;
use bbb_timeline::BuildSummary;
use bbb_tracker::{LiveAction, LiveStage, is_call};
use maud::{Html, html};
use serde::Serialize;
use tokio::time::timeout;

use super::state::{ClusterState, MAX_WAIT};
use crate::{listings::filter_link, live, site::Site, urls};

/// So many of the latest calls are searched for the commands.
const MAX_SEARCHED: usize = 1000;
/// The clocks of the nodes that queue and record a call may differ by this much.
const CLOCK_MARGIN_US: i64 = 60_000_000;

/// A call that has not ended.
#[derive(Serialize)]
pub(super) struct LiveCall {
    id: String,
    url: Url,
    /// Its command, or its id until the call is in the list of builds.
    title: String,
    identity: String,
    stage: LiveStage,
    worker: String,
    queued: Timestamp,
    #[serde(skip)]
    action: LiveAction,
}

/// Up to `limit` calls that `filter` accepts: the running ones, then the queued ones.
pub(super) async fn list(
    site: &Site,
    state: &ClusterState,
    filter: impl Fn(&OperationState) -> bool,
    limit: usize,
) -> Vec<LiveCall> {
    // A search reads the whole queue unless it finds as many as it is asked for.
    let limit = limit.min((state.work.running_calls + state.work.queued_calls) as usize);
    if limit == 0 {
        return Vec::new();
    }
    let found = live::search(site, |operation| is_call(operation) && filter(operation), limit)
        .await
        .actions;
    let since = found.iter().map(|call| Timestamp(call.queued.0 - CLOCK_MARGIN_US)).min();
    if since.is_none() {
        return Vec::new();
    }
    let filter = BuildFilter { tool: Some(CALL_TOOL.to_owned()), since, ..BuildFilter::default() };
    let listed = timeout(MAX_WAIT, site.index.builds(&filter, None, MAX_SEARCHED)).await;
    let listed = listed.into_iter().flatten().flat_map(|page| page.builds);
    let builds: HashMap<_, _> =
        listed.map(BuildSummary::of_index).map(|build| (build.id.clone(), build)).collect();
    let call = |action: LiveAction| {
        let id = action.invocation.clone();
        // Anybody can name an id.
        let build = builds.get(&id).filter(|build| build.identity == action.identity);
        LiveCall {
            url: urls::build(&id),
            title: build.map_or(format!("{CALL_TOOL} {}", format::short(&id)), BuildSummary::title),
            id,
            identity: action.identity.clone(),
            stage: action.stage,
            worker: action.worker.clone(),
            queued: action.queued,
            action,
        }
    };
    found.into_iter().map(call).collect()
}

pub(super) fn table(calls: &[LiveCall]) -> Table {
    let columns = [
        Column::main("Call"),
        Column::prose("State"),
        Column::text("Identity"),
        Column::number("Age"),
    ];
    let mut table = Table::new("Calls in progress", columns);
    for LiveCall { url, title, identity, action, .. } in calls {
        let (tone, label) = live::stage(action);
        table.row(&[
            &html! { (status_icon(tone, label)) a href=(url) { (title) } },
            &live::state(action),
            &filter_link("identity", identity),
            &live::age(action),
        ]);
    }
    table
}

/// The tables of calls and actions, or else the sentence `idle`.
pub(super) fn in_progress(calls: &[LiveCall], actions: &[LiveAction], idle: &str) -> Html {
    html! {
        @if !calls.is_empty() { (table(calls)) }
        @if !actions.is_empty() { (live::table(actions)) }
        @if calls.is_empty() && actions.is_empty() { p.muted { (idle) } }
    }
}
