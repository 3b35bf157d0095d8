//! `/`, the front page: what needs attention, what runs, the builds of the last hour, the nodes,
//! and how to connect a first build.

use std::sync::Arc;

use bbb_html::{Figures, Page, Url, command, empty, format, section, section_with};
use bbb_row_index::{ActionTotals, BuildFilter};
use bbb_tracker::{LiveAction, is_call};
use maud::{Html, html};
use serde::Serialize;
use tokio::time::timeout;

use super::calls::{self, LiveCall};
use super::refused_actions::RefusalMemo;
use super::state::{ClusterState, MAX_WAIT};
use super::{external_workers, headlines, nodes, notices, suspects};
use crate::headline::{self, Headline};
use crate::listings::{BuildListEntry, builds_table, quiet_link};
use crate::request::{PageRequest, PageResult};
use crate::site::{Notice, Site};
use crate::{connect, live, tokens, urls};

/// The rows of each table. Each links to the whole list.
const MAX_ROWS: usize = 8;

#[derive(Serialize)]
struct OverviewView {
    /// Problems of the nodes and the queue.
    attention: Vec<Notice>,
    /// Why the data on any page may be incomplete.
    notices: Vec<Notice>,
    #[serde(flatten)]
    state: ClusterState,
    actions: Vec<LiveAction>,
    calls: Vec<LiveCall>,
    /// Null while the row index does not answer.
    history: Option<RecentBuilds>,
    has_bucket: bool,
    bazelrc: String,
    /// The command of an external worker; null unless the policy admits them.
    worker_command: Option<String>,
    #[serde(rename = "conclusions")]
    headlines: Vec<Headline>,
}

#[derive(Serialize)]
struct RecentBuilds {
    last_hour: LastHourTotals,
    latest: Vec<BuildListEntry>,
}

#[derive(Serialize)]
struct LastHourTotals {
    builds: u64,
    failed: u64,
    calls: u64,
    cache_hits: u64,
    cache_misses: u64,
    /// Whether the hour had more builds than are counted.
    truncated: bool,
}

pub(super) async fn page(request: PageRequest, refused_actions: Arc<RefusalMemo>) -> PageResult {
    let site = &request.site;
    let (state, actions, history, refused, suspects) = tokio::join!(
        ClusterState::read(site),
        live::search(site, |it| !is_call(it), MAX_ROWS),
        timeout(MAX_WAIT, history(site)),
        timeout(MAX_WAIT, refused_actions.notice(&site.index)),
        timeout(MAX_WAIT, suspects::notices(&site.index))
    );
    let mut attention = notices::of_cluster(&state, refused.unwrap_or_default());
    attention.extend(suspects.unwrap_or_default());
    let overview = OverviewView {
        attention,
        notices: site.notices(),
        headlines: vec![headlines::of_cluster(&state)],
        calls: calls::list(site, &state, |_| true, MAX_ROWS).await,
        state,
        actions: actions.actions,
        history: history.ok().and_then(Result::ok),
        has_bucket: site.cluster.bucket().is_some(),
        bazelrc: connect::bazelrc(&request),
        worker_command: connect::worker_command(&request),
    };
    request.respond(&overview, |view| {
        draw(view)
            .headlines(headline::draw(&request, &view.headlines))
            .action(tokens::link(&request))
    })
}

async fn history(site: &Site) -> Result<RecentBuilds, bbb_row_index::Error> {
    let hour = site.index.last_hour().await?;
    let last_hour = LastHourTotals {
        builds: hour.builds(),
        failed: hour.failed(),
        calls: hour.calls(),
        cache_hits: hour.sum(|totals| totals.hits),
        cache_misses: hour.sum(ActionTotals::misses),
        truncated: hour.truncated,
    };
    let latest = site.index.builds(&BuildFilter::default(), None, MAX_ROWS).await?.builds;
    Ok(RecentBuilds { last_hour, latest: BuildListEntry::all(site, latest).await })
}

fn draw(view: &OverviewView) -> Page {
    let state = &view.state;
    let is_new = view.calls.is_empty()
        && view.history.as_ref().is_some_and(|history| history.latest.is_empty());
    let nodes = nodes::table(state, MAX_ROWS);
    let workers = &state.external_workers[..state.external_workers.len().min(MAX_ROWS)];
    state.page("/").headlines(html! { @for notice in &view.attention { (notice) } }).body(html! {
        @if is_new {
            (section("Run your first build", first_build(view)))
        } @else {
            (figures(view))
            (section_with("Latest builds", html! { a href="/i" { "All builds" } }, latest(view)))
        }
        @if !view.calls.is_empty() {
            (section_with("Calls in progress", html! { a href="/queue" { "Whole queue" } }, calls::table(&view.calls)))
        }
        @if !view.actions.is_empty() {
            (section_with("Actions in progress", html! { a href="/queue" { "Whole queue" } }, live::table(&view.actions)))
        }
        (section_with("Nodes", html! { a href="/nodes" { "All nodes" } }, nodes))
        @if !workers.is_empty() {
            (section_with("External workers", html! { a href="/nodes" { "All workers" } }, external_workers::table(workers, &state.findings)))
        }
        div.stack #setup {
            @if !is_new { details #connect { summary { "Connect a build" } div.stack { (first_build(view)) } } }
            @if state.nodes.len() == 1 && state.lost_machines.is_empty() {
                details #more-nodes open[is_new] { summary { "Add more nodes" } div.stack { (more_nodes(view)) } }
            }
            @if let Some(line) = &view.worker_command {
                details #add-worker open[state.work.slots == 0] { summary { "Add a worker" } div.stack { (add_worker(line)) } }
            }
        }
    })
}

fn figures(view: &OverviewView) -> Figures {
    let state = &view.state;
    let work = state.work;
    let slots = format::plural(work.slots, "slot");
    let preparing = work.running_actions.saturating_sub(work.busy_slots);
    let slots = html! { "on " (quiet_link(&Url::new("/nodes"), slots)) @if preparing > 0 { ", " (format::count(preparing)) " more preparing" } };
    let wait = match work.queued_actions {
        _ if !state.scheduler_answers => "not known".to_owned(),
        0 => "no wait".to_owned(),
        _ => format!("for up to {}", format::millis(state.longest_action_wait_ms())),
    };
    let count = |stage, count| {
        let text = if state.scheduler_answers { format::count(count) } else { format::NONE.into() };
        quiet_link(&urls::queue(stage), text)
    };
    let mut figures = Figures::new()
        .figure("Running actions", count("running", work.busy_slots), slots)
        .figure("Queued actions", count("queued", work.queued_actions), wait);
    if work.running_calls + work.queued_calls > 0 {
        let queued = html! { (count("queued", work.queued_calls)) " queued" };
        figures = figures.figure("Running calls", count("running", work.running_calls), queued);
    }
    let Some(RecentBuilds { last_hour: hour, .. }) = &view.history else { return figures };
    let builds = format::count(hour.builds) + if hour.truncated { "+" } else { "" };
    let failed = format!("{} failed", format::count(hour.failed));
    let lookups = hour.cache_hits + hour.cache_misses;
    let listed = |kind| urls::build_list().with("kind", kind).with("minutes", 60);
    if hour.calls > 0 {
        let calls = quiet_link(&listed("call"), format::count(hour.calls));
        figures = figures.figure("Calls, last hour", calls, "");
    }
    figures
        .figure(
            "Builds, last hour",
            quiet_link(&listed("build"), builds),
            quiet_link(&listed("build").with("status", "failed"), failed),
        )
        .figure(
            "Cache hits, last hour",
            quiet_link(
                &Url::new("/cache").with("days", 1),
                format::percent(hour.cache_hits, lookups),
            ),
            format!("of {}", format::plural(lookups, "action")),
        )
}

fn latest(view: &OverviewView) -> Html {
    match &view.history {
        Some(history) => html! { (builds_table(&history.latest)) },
        None => empty("The list of builds is not ready", "It appears here when the index answers."),
    }
}

fn first_build(view: &OverviewView) -> Html {
    html! {
        p.muted { "Add these lines to your " code { ".bazelrc" } ". Bazel then prints a link to each build." }
        (command(&view.bazelrc))
        p.muted { "For Buck2, run " code { "buildbuildbuild setup buck2" } ". BuildStream, Pants, moon and reclient need only the first address." }
        @if view.state.work.slots == 0 && view.worker_command.is_none() {
            p.muted { "So far this is only a cache. To run actions too, start a node with " code { "--worker_slots=8" } "." }
        }
    }
}

fn add_worker(line: &str) -> Html {
    html! {
        p.muted { "Any machine that reaches this address can run actions. It needs no key and no open port." }
        (command(line))
        p.muted { "Make the token with " code { "buildbuildbuild token create worker/NAME" } "." }
    }
}

fn more_nodes(view: &OverviewView) -> Html {
    html! {
        @if view.has_bucket {
            p.muted { "Nodes that share a bucket form a cluster. Start each of them like this:" }
        } @else {
            p.muted {
                "This node has its cache on its own disk. Nodes that share a bucket form a cluster, "
                "so start each of them like this:"
            }
        }
        (command("buildbuildbuild --worker_slots=8 --bucket=s3://BUCKET/main --secret_key_file=cluster.key"))
        p.muted { "Make the key once with " code { "openssl rand -base64 32 > cluster.key" } " and copy it to each machine." }
    }
}
