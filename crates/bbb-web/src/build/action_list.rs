//! The actions of a build as a table that is filtered, sorted and paged.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bbb_facts::{MissReason, Outcome};
use bbb_html::{Column, Filters, Table, format};
use bbb_timeline::{Action, ActionSet};
use maud::html;
use serde::Serialize;

use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::labels::{self, or_dash};
use super::list::{Paged, Search, Window, choice};
use crate::error::{Error, Result};
use crate::memo::blocking;
use crate::parts::miss_label;
use crate::visit::{Answer, Visit};

/// The most mnemonics that the filter offers.
const MAX_MNEMONICS: usize = 100;

const OUTCOMES: [(&str, &str); 7] = [
    ("", "Any"),
    ("failed", "Failed"),
    ("hit", "Cached"),
    ("miss", "Not cached"),
    ("executed", "Executed"),
    ("merged", "Merged"),
    ("uploaded", "Ran locally"),
];
const ORDERS: [(&str, &str); 8] = [
    ("total", "Total"),
    ("name", "Action"),
    ("start", "Start"),
    ("queue", "Queue"),
    ("fetch", "Fetch"),
    ("run", "Run"),
    ("upload", "Upload"),
    ("memory", "Memory"),
];

#[derive(Serialize)]
struct View {
    actions: Paged<Action>,
}

pub(super) async fn page(visit: Visit, build: Invocation) -> Answer {
    let actions = build.actions(&visit.site).await?;
    blocking(move || show(&visit, &build, &actions)).await?
}

/// Redirects from the start of a hash, which is all that the timeline has, to the action.
pub(super) async fn open(visit: Visit, build: Invocation) -> Answer {
    let hash = visit.param("hash").to_ascii_lowercase();
    if visit.is_guest() {
        return visit.redirect(&build.url("actions").with("q", hash));
    }
    let actions = build.actions(&visit.site).await?;
    let url = blocking(move || {
        let action =
            actions.all.iter().find(|action| action.digest.hex().as_str().starts_with(&hash))?;
        Some(labels::action_url(build.id(), action))
    });
    let unknown = || Error::not_found("No such action", "This build has no action with this hash.");
    visit.redirect(&url.await?.ok_or_else(unknown)?)
}

fn show(visit: &Visit, build: &Invocation, actions: &ActionSet) -> Answer {
    let order = choice(visit, "sort", &ORDERS)?;
    let mut chosen = filter(visit, actions)?;
    match order {
        "name" => chosen.sort_by_key(|action| (&action.target, &action.output)),
        "start" => chosen.sort_by_cached_key(|action| action.start_us),
        _ => chosen.sort_by_cached_key(|action| {
            Reverse(match order {
                "queue" => action.queue_us,
                "fetch" => action.fetch_us,
                "run" => action.exec_us,
                "upload" => action.upload_us,
                "memory" => action.max_rss_bytes,
                _ => action.total_us,
            })
        }),
    }
    let view = View { actions: Window::of(visit)?.cut(chosen).map(Action::clone) };
    frame::answer(visit, build, Tab::Actions, &view, |page| {
        page.body(html! { @if !actions.all.is_empty() { (filters(visit, actions)) } })
            .body(
                table(visit, build, &view.actions.items, Some(order))
                    .or(frame::no_actions(visit, build)),
            )
            .body(view.actions.links(&visit.url))
    })
}

/// The value of the parameter `reason` that selects the misses with this reason.
pub(super) fn reason_key(reason: MissReason) -> &'static str {
    if reason == MissReason::Unknown { "unknown" } else { reason.as_str() }
}

fn reasons() -> Vec<(&'static str, &'static str)> {
    let all = MissReason::ALL.iter().chain([&MissReason::Unknown]);
    [("", "Any")]
        .into_iter()
        .chain(all.map(|&reason| (reason_key(reason), miss_label(reason))))
        .collect()
}

fn filter<'a>(visit: &Visit, actions: &'a ActionSet) -> Result<Vec<&'a Action>> {
    let search = Search::of(visit)?;
    let outcome = choice(visit, "outcome", &OUTCOMES)?;
    let reason = choice(visit, "reason", &reasons())?;
    let [mnemonic, target, worker] =
        ["mnemonic", "target", "worker"].map(|name| visit.url.get(name));
    let equals = |wanted: Option<&str>, value| {
        wanted.is_none_or(|wanted| wanted.eq_ignore_ascii_case(value))
    };
    // Short words such as `add` are also hexadecimal.
    let hash =
        visit.url.get("q").and_then(|text| text.split('/').next()).filter(|hash| hash.len() >= 8);
    let hash = hash.map(str::to_ascii_lowercase);
    let chosen = actions.all.iter().filter(|action| {
        let missed = action.outcome != Outcome::Hit;
        let has_outcome = match outcome {
            "" => true,
            "failed" => action.failed,
            "miss" => missed,
            other => action.outcome.as_str() == other,
        };
        has_outcome
            && (reason.is_empty() || missed && reason_key(action.miss_reason) == reason)
            && equals(mnemonic, &action.mnemonic)
            && equals(target, &action.target)
            && equals(worker, &action.worker)
            && (search.matches(&[&action.target, &action.output, &action.mnemonic])
                || hash.as_ref().is_some_and(|hash| action.digest.hex().as_str().starts_with(hash)))
    });
    Ok(chosen.collect())
}

fn filters<'a>(visit: &'a Visit, actions: &ActionSet) -> Filters<'a> {
    let mut mnemonics = BTreeSet::new();
    mnemonics
        .extend(actions.all.iter().map(|action| &*action.mnemonic).filter(|name| !name.is_empty()));
    let mut kinds = vec![("", "Any")];
    kinds.extend(mnemonics.into_iter().take(MAX_MNEMONICS).map(|name| (name, name)));
    let mut filters = Filters::new(&visit.url).text("q", "Name or digest");
    for (name, label) in [("target", "Target"), ("worker", "Worker")] {
        if visit.url.get(name).is_some() {
            filters = filters.text(name, label);
        }
    }
    filters
        .select("outcome", "Result", &OUTCOMES)
        .select("mnemonic", "Kind", &kinds)
        .select("reason", "Miss reason", &reasons())
        .keep("sort")
}

/// With an `order`, the headings are links that sort.
pub(super) fn table(
    visit: &Visit,
    build: &Invocation,
    actions: &[Action],
    order: Option<&str>,
) -> Table {
    let [total, name, start, queue, fetch, run, upload, memory] = ORDERS.map(|(key, heading)| {
        let column = match key {
            "name" => Column::main(heading),
            "total" => Column::number(heading),
            _ => Column::number(heading).wide_only(),
        };
        match order {
            Some(order) => {
                column.sortable(&visit.url.without("offset").with("sort", key), key == order)
            }
            None => column,
        }
    });
    let result = Column::text("Result").wide_only();
    let worker = Column::text("Worker").wide_only();
    let mut table = Table::new(
        "Actions",
        [name, result, worker, start, queue, fetch, run, upload, memory, total],
    );
    for action in actions {
        table.row(&[
            &labels::action_cell(visit, build.id(), action),
            &html! { (labels::action(action).1) span.sub { (labels::why_cell(visit, build.id(), action)) } },
            &if action.outcome.ran() { &*action.worker } else { "" },
            &format::millis((action.start_us / 1000).saturating_sub(build.summary.start_ms)),
            &or_dash(action.queue_us, format::micros),
            &or_dash(action.fetch_us, format::micros),
            &or_dash(action.exec_us, format::micros),
            &or_dash(action.upload_us, format::micros),
            &or_dash(action.max_rss_bytes, format::bytes),
            &format::micros(action.total_us),
        ]);
    }
    table
}
