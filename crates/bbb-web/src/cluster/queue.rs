//! What runs, what waits, and why.

use bbb_html::{Column, Page, Table, empty, format, section, section_with};
use bbb_record::LiveAction;
use maud::html;
use serde::Serialize;

use super::attention;
use super::state::{Pool, State};
use crate::live;
use crate::visit::{Answer, Visit};

const MAX_ROWS: usize = 200;

#[derive(Serialize)]
struct Queue {
    #[serde(flatten)]
    state: State,
    actions: Vec<LiveAction>,
}

pub(super) async fn page(visit: Visit) -> Answer {
    let (state, actions) =
        tokio::join!(State::read(&visit.site), live::list(&visit.site, MAX_ROWS));
    visit.answer(&Queue { state, actions }, draw)
}

fn draw(Queue { state, actions }: &Queue) -> Page {
    let total = state.running + state.queued;
    let shown =
        html! { @if actions.len() == MAX_ROWS { (MAX_ROWS) " of " (format::count(total)) } };
    state.page("/queue").body(html! {
        div.stack { @for notice in attention::of_queue(state) { (notice) } }
        @if total > 0 {
            (section("Pools", pools_table(&state.pools)))
            (section_with("Actions", shown, live::table(actions)))
        } @else if state.scheduler_answers {
            (empty("Nothing is running or queued", html! {
                "Actions appear here as builds send them. Past queue times are under "
                a href="/capacity" { "Capacity" } "."
            }))
        }
    })
}

fn pools_table(pools: &[Pool]) -> Table {
    let columns = [
        Column::main("Asks for"),
        Column::number("Slots").wide_only(),
        Column::number("On workers").wide_only(),
        Column::number("Queued"),
        Column::number("Longest wait"),
    ];
    let mut table = Table::new("Pools", columns);
    for pool in pools {
        let cause = match (pool.slots, pool.running) {
            (0, _) => "No worker offers this",
            (_, 0) => "The matching workers are busy with other pools",
            _ => "The matching workers are busy",
        };
        table.row(&[
            &html! { (pool.name()) @if pool.queued > 0 { span.sub { (cause) } } },
            &format::count(pool.slots),
            &format::count(pool.running),
            &format::count(pool.queued),
            &html! { @if pool.queued > 0 { (format::millis(pool.oldest_wait_ms)) } @else { (format::NONE) } },
        ]);
    }
    table
}
