//! `/queue`: the scheduler's action queues, the running and queued actions and calls, and why they
//! wait.
//!
//! The page and its JSON call the action queues "pools". The query parameter `pool` is coarser: it
//! selects by the platform property `Pool` alone.

use bbb_html::{Column, Page, Table, Tabs, Url, empty, format, section, section_with};
use bbb_scheduler::{OperationState, Stage};
use bbb_tracker::{LiveAction, is_call};
use maud::{Html, html};
use serde::Serialize;

use super::{
    calls::{self, LiveCall},
    headlines, notices,
    state::{ActionQueueSummary, ClusterState},
};
use crate::{
    error::Error,
    headline::{self, Headline},
    listings::{first_non_empty, quiet_link},
    live,
    request::{PageRequest, PageResult},
    urls,
};

const MAX_ROWS: usize = 200;
/// The values of the parameter `stage`, and their labels.
const STAGES: [(&str, &str); 3] = [("", "All"), ("running", "On workers"), ("queued", "Queued")];
/// The value of the parameter `pool` for actions that name none.
const DEFAULT_POOL: &str = "default";

#[derive(Serialize)]
struct QueueView {
    #[serde(flatten)]
    state: ClusterState,
    actions: Vec<LiveAction>,
    calls: Vec<LiveCall>,
    #[serde(rename = "conclusions")]
    headlines: Vec<Headline>,
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let stage = request.url.get("stage").unwrap_or_default().to_ascii_lowercase();
    if STAGES.iter().all(|&(known, _)| known != stage) {
        return Err(Error::bad_request("stage must be one of: running, queued."));
    }
    let pool = request.url.get("pool");
    let wanted = |operation: &OperationState| {
        let requested_pool = first_non_empty([&operation.description.pool, DEFAULT_POOL]);
        (stage.is_empty() || (stage == "queued") == matches!(operation.stage, Stage::Queued(_)))
            && pool.is_none_or(|pool| pool.eq_ignore_ascii_case(requested_pool))
    };
    let (state, found) = tokio::join!(
        ClusterState::read(&request.site),
        live::search(&request.site, |it| !is_call(it) && wanted(it), MAX_ROWS)
    );
    let calls = calls::list(&request.site, &state, wanted, MAX_ROWS).await;
    let headlines = headlines::of_queue(&state).into_iter().collect();
    request.respond(&QueueView { state, actions: found.actions, calls, headlines }, |view| {
        draw(&request, view, &stage)
    })
}

fn draw(
    request: &PageRequest,
    QueueView { state, actions, calls, headlines }: &QueueView,
    stage: &str,
) -> Page {
    let title = request
        .url
        .get("pool")
        .map_or("In progress".into(), |pool| format!("In progress in the pool {pool}"));
    let page = state.page("/queue").headlines(headline::draw(request, headlines));
    page.headlines(html! { @for notice in notices::of_queue(state) { (notice) } }).body(html! {
        @if state.work.running() + state.work.queued() > 0 {
            @if !state.pools.is_empty() { (section("Pools", action_queues_table(&state.pools))) }
            (section_with(&title, stage_switch(stage), html! {
                (calls::in_progress(calls, actions, "There are none now."))
                @if calls.len().max(actions.len()) == MAX_ROWS { p.muted { "A table has only the first " (MAX_ROWS) "." } }
            }))
        } @else if state.scheduler_answers {
            (empty("Nothing to list", html! {
                "Actions and calls appear here as clients send them. Past queue times are under "
                a href="/capacity" { "Capacity" } "."
            }))
        }
    })
}

fn stage_switch(current: &str) -> Html {
    let add = |tabs: Tabs, (stage, label)| tabs.tab(label, &urls::queue(stage), stage == current);
    STAGES.into_iter().fold(Tabs::new(), add).segmented("Stage")
}

/// The actions in a stage that name the same pool. They may differ in other properties.
fn actions_of(pool: &ActionQueueSummary, stage: &str) -> Url {
    let properties = pool.asks_for.iter().filter_map(|property| property.split_once('='));
    urls::queue(stage).with("pool", bbb_tracker::pools(properties).next().unwrap_or(DEFAULT_POOL))
}

fn action_queues_table(pools: &[ActionQueueSummary]) -> Table {
    let columns = [
        Column::main("Asks for"),
        Column::number("Slots"),
        Column::number("On workers"),
        Column::number("Queued"),
        Column::number("Longest wait"),
    ];
    let mut table = Table::new("Pools", columns);
    for pool in pools {
        let cause = match (pool.slots, pool.running) {
            (0, _) => "No worker offers this",
            _ if pool.is_for_calls => "The matching workers have no free place for a call",
            (_, 0) => "The matching workers are busy with other pools",
            _ => "The matching workers are busy",
        };
        table.row(&[
            &html! { a href=(actions_of(pool, "")) { (pool.name()) } @if pool.is_for_calls { " " span.muted { "for calls" } } @if pool.queued > 0 { span.sub { (cause) } } },
            &quiet_link(&Url::new("/nodes"), if pool.is_for_calls { format::NONE.into() } else { format::count(pool.slots) }),
            &quiet_link(&actions_of(pool, "running"), format::count(pool.running)),
            &quiet_link(&actions_of(pool, "queued"), format::count(pool.queued)),
            &html! { @if pool.queued > 0 { (format::millis(pool.oldest_wait_ms)) } @else { (format::NONE) } },
        ]);
    }
    table
}
