//! `/nodes` and `/nodes/NAME`: the node list, and one node's health, load and running actions. Both
//! routes also show external workers.

use bbb_html::{
    Column, Figures, KeyValues, Nav, Page, Table, Tone, Url, empty, format, meter, section, status,
    status_icon,
};
use bbb_scheduler::{OperationState, Stage};
use bbb_tracker::{LiveAction, LiveActions, is_call};
use maud::{Html, html};
use serde::Serialize;

use super::{
    calls::{self, LiveCall, in_progress},
    external_workers::{self, WorkerView},
    headlines,
    notices::{self, health},
    runners,
    state::ClusterState,
};
use crate::{
    error::Error,
    headline::{self, Headline},
    listings::quiet_link,
    live,
    request::{PageRequest, PageResult},
    site::{BucketUsage, Finding, NodeSummary, Notice},
    urls,
};

const LOST: &str = "Lost";

#[derive(Serialize)]
struct NodeListView {
    #[serde(flatten)]
    state: ClusterState,
    #[serde(rename = "conclusions")]
    headlines: Vec<Headline>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bucket: Option<BucketUsage>,
}

#[derive(Serialize)]
struct NodeView {
    node: NodeSummary,
    #[serde(skip)]
    findings: Vec<Finding>,
    actions: Vec<LiveAction>,
    calls: Vec<LiveCall>,
}

#[derive(Serialize)]
struct LostView<'a> {
    /// The machine's name.
    lost: &'a str,
    #[serde(skip)]
    findings: Vec<Finding>,
}

pub(super) async fn list(request: PageRequest) -> PageResult {
    let state = ClusterState::read(&request.site).await;
    let view = NodeListView {
        headlines: vec![headlines::of_nodes(&state)],
        state,
        bucket: request.site.cluster.bucket(),
    };
    request.respond(&view, |NodeListView { state, headlines, bucket }| {
        let notices = notices::of_nodes(&state.nodes, &state.findings);
        state
            .page("/nodes")
            .headlines(headline::draw(&request, headlines))
            .headlines(html! { @for notice in notices { (notice) } })
            .body(table(state, usize::MAX))
            .body(html! {
                @if !state.external_workers.is_empty() {
                    (section("External workers", external_workers::table(&state.external_workers, &state.findings)))
                }
                @if !state.runners.is_empty() {
                    (section("Runners", runners::table(&state.runners)))
                }
                @if let Some(bucket) = bucket {
                    (section("Bucket", html! { p { "The bucket holds " (bucket) "." } }))
                }
            })
    })
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let name = request.param("name");
    let site = &request.site;
    let state = ClusterState::read(site).await;
    let is_here = |state: &OperationState| matches!(&state.stage, Stage::Executing { worker, .. } if **worker == *name);
    let (LiveActions { actions, .. }, calls) = tokio::join!(
        live::search(site, |it| !is_call(it) && is_here(it), live::MAX_SEARCHED_ACTIONS),
        calls::list(site, &state, is_here, live::MAX_SEARCHED_ACTIONS)
    );
    let ClusterState { nodes, external_workers, lost_machines, mut findings, .. } = state;
    findings.retain(|finding| finding.nodes.iter().any(|it| it == name));
    if let Some(worker) = external_workers.into_iter().find(|worker| worker.name == name) {
        let view = WorkerView { worker, findings, actions, calls };
        return request.respond(&view, external_workers::draw);
    }
    if lost_machines.iter().any(|lost| lost == name) {
        return request.respond(&LostView { lost: name, findings }, draw_lost);
    }
    let node = nodes.into_iter().find(|node| node.name == name).ok_or_else(|| {
        let detail =
            format!("{name} has left the cluster or was never in it. /nodes lists the members.");
        Error::not_found("No such node", detail)
    })?;
    request.respond(&NodeView { node, findings, actions, calls }, draw)
}

/// The lost machines, and then the members. It has at most `max_rows` of each.
pub(super) fn table(state: &ClusterState, max_rows: usize) -> Table {
    let ClusterState { nodes, lost_machines, findings, .. } = state;
    let columns = [
        Column::main("Node"),
        Column::text("Address"),
        Column::text("Version"),
        Column::number("Busy slots"),
        Column::number("Disk cache"),
    ];
    let mut table = Table::new("Nodes", columns);
    for name in lost_machines.iter().take(max_rows) {
        let name = html! { (status_icon(Tone::Bad, LOST)) a href=(urls::node(name)) { (name) } span.sub { (LOST) } };
        let unknown = html! { span.muted { (format::NONE) } };
        table.row(&[&name, &unknown, &unknown, &unknown, &unknown]);
    }
    for node in nodes.iter().take(max_rows) {
        let (tone, label) = health(node, findings);
        let name = html! {
            (status_icon(tone, &label)) a href=(urls::node(&node.name)) { (node.name) }
            @if node.schedules && nodes.len() > 1 { " " span.muted { "scheduler" } }
            @if tone != Tone::Good { span.sub { (label) } }
        };
        let slots = html! {
            @if node.slots == 0 {
                span.muted { "no slots" }
            } @else {
                (quiet_link(&urls::node(&node.name), format!("{} of {}", node.busy_slots, node.slots)))
                (meter(node.busy_slots.into(), node.slots.into()))
            }
        };
        table.row(&[
            &name,
            &node.address,
            &node.version,
            &slots,
            &html! { (cache_size(node)) (meter(node.cache_bytes, node.cache_limit_bytes)) },
        ]);
    }
    table
}

/// The size of a node's disk cache, linked to the page that says whether it is enough.
fn cache_size(node: &NodeSummary) -> Html {
    quiet_link(&Url::new("/cache/evictions"), format::bytes(node.cache_bytes))
}

fn draw_lost(LostView { lost, findings }: &LostView<'_>) -> Page {
    Page::new(Nav::Cluster, *lost)
        .crumb("Nodes", &Url::new("/nodes"))
        .meta(status(Tone::Bad, LOST))
        .body(html! { div.stack { @for finding in findings { (Notice::from(finding)) } } })
        .body(empty("This machine does not answer", "Its page returns when it joins again."))
        .live(true)
}

fn draw(NodeView { node, findings, actions, calls }: &NodeView) -> Page {
    let (tone, label) = health(node, findings);
    let limit =
        html! { @if node.cache_limit_bytes > 0 { "of " (format::bytes(node.cache_limit_bytes)) } };
    let figures = Figures::new()
        .figure("Busy slots", node.busy_slots, format!("of {}", node.slots))
        .figure("Load", format!("{:.2}", node.load), "per processor")
        .figure("Disk cache", cache_size(node), limit);
    let details = KeyValues::new()
        .row("Address", &node.address)
        .row("Version", &node.version)
        .row("Started", format::time(node.started_ms))
        .row(
            "Platform",
            html! { @for (name, value) in &node.platform { div.mono { (name) "=" (value) } } },
        );
    let idle =
        if node.slots == 0 { "This node has no worker slots." } else { "The worker is idle." };
    Page::new(Nav::Cluster, &node.name)
        .crumb("Nodes", &Url::new("/nodes"))
        .meta(status(tone, &label))
        .meta(if node.schedules { "Runs the scheduler" } else { "" })
        .body(html! { div.stack { @for notice in notices::of_nodes(std::slice::from_ref(node), findings) { (notice) } } })
        .body(figures)
        .body(section("Details", details))
        .body(section("In progress", in_progress(calls, actions, idle)))
        .live(true)
}
