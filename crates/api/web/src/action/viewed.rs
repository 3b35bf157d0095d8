//! Loads the action that a URL names, and draws the heading and tabs that all of its pages share.
//!
//! The cluster records an [`ActionRow`] for each request for an action. The query parameters `at`
//! and `build` select the row that is shown.

use std::sync::Arc;

use bbb_action_diff::ActionView;
use bbb_html::{Nav, Page, Tabs, Tone, Url, copy_button, format, status};
use bbb_rows::{ActionRow, ConflictRow, Outcome, Timestamp};
use bbb_store::ActionResult;
use bbb_tracker::LiveAction;
use maud::html;

use crate::addressed_blob::{AddressedBlob, digest_text};
use crate::error::Result;
use crate::listings::{action_status, first_non_empty};
use crate::request::PageRequest;
use crate::{live, urls};

/// How many requests for the action are read at once.
pub(super) const MAX_ACTION_ROWS: usize = 200;

/// The action that a page is about, with everything that the cluster knows of it.
pub(super) struct ViewedAction {
    /// The action's digest and instance name, from the URL.
    pub(super) address: AddressedBlob,
    /// The address of the overview, with the parameters that select the request.
    pub(super) url: Url,
    /// `None` if the action or its command is not in the CAS.
    pub(super) action: Option<ActionView>,
    pub(super) result: Option<Arc<ActionResult>>,
    /// The first request that ended at or after `at`, or the last one of `build`, or the last one
    /// that ran.
    pub(super) row: Option<ActionRow>,
    /// Set instead of `row` while the action is queued or running.
    pub(super) live: Option<LiveAction>,
    /// Whether the visitor may open the pages of nodes, and the explanation of a miss.
    pub(super) sees_cluster: bool,
    /// The page of the worker in `row`, unless the visitor may not open it or the node is gone.
    pub(super) worker_url: Option<Url>,
}

impl ViewedAction {
    pub(super) async fn read(request: &PageRequest) -> Result<Self> {
        let address = AddressedBlob::of(request)?;
        let at: Option<i64> = request.parsed("at")?;
        let build = request.url.get("build");
        let action = match bbb_action_diff::load_action(
            &*address.stores.cas,
            &request.site.redaction,
            address.digest,
        )
        .await
        {
            Err(bbb_action_diff::Error::Missing(_)) => None,
            loaded => Some(loaded?),
        };
        let mut row = select_row(request, &address, at, build).await?;
        // A cache miss is only a lookup, and the execution after it may be in progress. So the
        // scheduler is asked, unless the URL selects a request that has ended.
        let has_ended = row.as_ref().is_some_and(|row| row.outcome != Outcome::Miss);
        let mut live = None;
        if !has_ended || (at.is_none() && build.is_none()) {
            // A request that was queued after `at` is a later attempt.
            let is_meant = |it: &LiveAction| row.is_some() || at.is_none_or(|at| it.queued.0 <= at);
            live = live::find(&request.site, &address, build).await.filter(is_meant);
            row = row.filter(|_| live.is_none());
        }
        let scope = row.as_ref().map_or("", |row| &row.scope);
        let result =
            request.results_of_scope(&address.instance, scope)?.get(address.digest).await?;
        if action.is_none() && result.is_none() && row.is_none() && live.is_none() {
            return Err(bbb_store::Error::Missing(address.digest).into());
        }
        let url = urls::action(&address.instance, &address.digest)
            .with("build", build.unwrap_or_default())
            .with("at", request.url.get("at").unwrap_or_default());
        let sees_cluster = !request.is_restricted();
        let has_page = |worker: &&String| {
            bbb_scheduler::is_external(worker)
                || request.site.cluster.nodes().iter().any(|node| node.name == **worker)
        };
        let worker = row.as_ref().filter(|_| sees_cluster).map(|row| &row.worker);
        let worker_url = worker.filter(has_page).map(|worker| urls::node(worker));
        Ok(Self { address, url, action, result, row, live, sees_cluster, worker_url })
    }

    /// The last time that two executions gave different outputs.
    pub(super) async fn conflict(&self, request: &PageRequest) -> Result<Option<ConflictRow>> {
        let digest = digest_text(&self.address.digest);
        let conflicts = request.index().conflicts(Some(&digest), None, MAX_ACTION_ROWS).await?;
        Ok(conflicts.into_iter().find(|conflict| conflict.instance == self.address.instance))
    }

    /// Whether the request's final row is still missing, so that the page should refresh. That row
    /// arrives shortly after the action has left the scheduler.
    pub(super) fn is_pending(&self) -> bool {
        self.row.as_ref().is_none_or(|row| row.outcome == Outcome::Miss)
    }

    /// Who asked for the action, and for a hit, who made the result.
    fn requester_and_writer(&self) -> maud::Html {
        let Some(row) = &self.row else { return html! {} };
        let named = |identity: &str, scope: &str| html! { (identity) @if !scope.is_empty() { " in the scope " (scope) } };
        html! {
            @if !row.identity.is_empty() { "Requested by " (named(&row.identity, &row.scope)) ". " }
            @if !row.writer_node.is_empty() {
                "Cached on " (row.writer_node)
                @if !row.writer.is_empty() { " by " (named(&row.writer, &row.writer_scope)) }
                @if !row.writer_invocation.is_empty() {
                    ", in build " a href=(urls::build(&row.writer_invocation)) { (format::short(&row.writer_invocation)) }
                }
            }
        }
    }

    /// An empty page whose current tab is the one with the path segment `current`.
    pub(super) fn page(&self, current: &str) -> Page {
        let ((tone, state), [build, target, mnemonic]) = match (&self.live, &self.row) {
            (Some(live), _) => {
                (live::stage(live), [&*live.invocation, &live.target, &live.mnemonic])
            }
            (_, Some(row)) => (action_status(row), [&*row.invocation, &row.target, &row.mnemonic]),
            _ if self.result.is_some() => ((Tone::Good, "In the cache"), [""; 3]),
            _ => ((Tone::Neutral, "No run recorded"), [""; 3]),
        };
        let digest = digest_text(&self.address.digest);
        let output = self.action.as_ref().and_then(|action| action.outputs.first());
        let source =
            self.live.as_ref().map(|it| &*it.source).or(self.row.as_ref().map(|it| &*it.source));
        let name = bbb_timeline::action_name(source.unwrap_or(""), output.map_or("", |path| path));
        let name = first_non_empty([&name, format::short(&digest)]);
        let mut tabs = Tabs::new().tab("Overview", &self.url, current.is_empty());
        for (label, segment) in [("Inputs", "inputs"), ("Why not cached", "why"), ("Runs", "runs")]
        {
            if segment != "why" || self.sees_cluster {
                tabs = tabs.tab(label, &self.url.join(segment), segment == current);
            }
        }
        let page =
            Page::new(Nav::Builds, format!("{} {name}", first_non_empty([mnemonic, "Action"])))
                .crumb("Builds", &urls::build_list())
                .meta(status(tone, state))
                .meta(
                    html! { @if !target.is_empty() { a href=(urls::target(target)) { (target) } } },
                )
                .meta(html! { @if let Some(row) = &self.row { (format::time(row.ts.0 / 1000)) } })
                .meta(self.requester_and_writer())
                .action(copy_button("Copy digest", &digest))
                .tabs(tabs);
        if build.is_empty() { page } else { page.crumb(format::short(build), &urls::build(build)) }
    }
}

/// Among the requests of `build`: the one that ended at `at`, or else the first that was answered
/// after that time. Without `at`: the last that ran, or else the last hit, or else the last.
async fn select_row(
    request: &PageRequest,
    address: &AddressedBlob,
    at: Option<i64>,
    build: Option<&str>,
) -> Result<Option<ActionRow>> {
    let index = request.index();
    let digest = digest_text(&address.digest);
    let is_wanted = |row: &ActionRow| {
        row.instance == address.instance
            && row.action == digest
            && build.is_none_or(|build| row.invocation == build)
    };
    let rank = |row: &ActionRow| (row.outcome.ran(), row.outcome == Outcome::Hit, row.ts);
    if let Some(at) = at {
        let before = Some(Timestamp(at.saturating_add(1)));
        let rows = index.action_requests(&digest, before, MAX_ACTION_ROWS).await?.into_iter();
        let exact = rows.filter(|row| is_wanted(row) && row.ts.0 == at).max_by_key(rank);
        if exact.is_some() {
            return Ok(exact);
        }
    }
    let mut rows = index.action_requests(&digest, None, MAX_ACTION_ROWS).await?;
    // The build's requests may be older than the latest `MAX_ACTION_ROWS`.
    if let Some(build) =
        build.filter(|_| rows.len() == MAX_ACTION_ROWS && !rows.iter().any(is_wanted))
    {
        let digest = digest.clone();
        rows =
            index.map_actions_of(build, move |row| (row.action == digest).then_some(row)).await?;
    }
    let rows = rows.into_iter().filter(is_wanted);
    Ok(match at {
        Some(at) => rows
            .filter(|row| row.ts.0 > at && row.outcome != Outcome::Miss)
            .min_by_key(|row| row.ts),
        None => rows.max_by_key(rank),
    })
}
