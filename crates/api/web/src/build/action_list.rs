//! A build's Actions tab: a table that is filtered, sorted and paged in memory. It includes the
//! actions that are still queued or running.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bbb_html::{Column, Filters, Table, Tone, format};
use bbb_misses::Misses;
use bbb_rows::{Cause, MissReason, Outcome, Timestamp};
use bbb_timeline::Action;
use maud::{Html, html};
use serde::Serialize;

use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::labels::{self, or_dash, reason_key};
use super::paging::{PageWindow, Paged, TextFilter, choice};
use super::progress;
use super::why_ran::{self, ExplainedActions, MAX_ANALYSIS_WAIT};
use crate::error::{Error, Result};
use crate::headline::{self, Headline, Sentence};
use crate::listings::{miss_label, quiet_link};
use crate::memo::blocking;
use crate::request::{PageRequest, PageResult};

/// The most mnemonics that the filter offers.
const MAX_MNEMONICS: usize = 100;

const OUTCOMES: [(&str, &str); 9] = [
    ("", "Any"),
    ("failed", "Failed"),
    ("unfinished", "In progress"),
    ("hit", "Cached"),
    ("miss", "Not cached"),
    ("executed", "Executed"),
    ("merged", "Merged"),
    ("uploaded", "Ran locally"),
    ("cancelled", "Cancelled"),
];
/// The values of the parameter `sort`, and the headings of their columns. `table` relies on this
/// order.
const SORT_COLUMNS: [(&str, &str); 8] = [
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
struct ActionListView {
    actions: Paged<Action>,
    #[serde(rename = "conclusions")]
    headlines: Vec<Headline>,
}

pub(super) async fn page(request: PageRequest, build: Invocation) -> PageResult {
    let needs_reasons = ["reason", "cause"].iter().any(|it| request.url.get(it).is_some());
    let max_wait =
        if needs_reasons { MAX_ANALYSIS_WAIT } else { why_ran::max_wait(&request, &build) };
    let explained = ExplainedActions::load(&request.site, &build, max_wait).await?;
    let unfinished = unfinished(&request, &build).await;
    blocking(move || show(&request, &build, &explained, &unfinished)).await?
}

/// Redirects a click in the timeline chart, which knows only a prefix of the hash, to the action's
/// page. The filtered list takes its place if the build has several requests for the action, and
/// for a visitor who may not see the whole cluster.
pub(super) async fn open(request: PageRequest, build: Invocation) -> PageResult {
    let hash = request.param("hash").to_ascii_lowercase();
    if request.is_restricted() {
        return request.redirect(&build.url("actions").with("q", hash));
    }
    let actions = build.actions(&request.site).await?;
    let unfinished = unfinished(&request, &build).await;
    let url = blocking(move || {
        let all = actions.and_unfinished(&unfinished);
        let mut requests = all.filter(|action| action.digest.hex().as_str().starts_with(&hash));
        let url = labels::action_url(build.id(), requests.next()?);
        Some(requests.next().map_or(url, |_| build.url("actions").with("q", &hash)))
    });
    let unknown = || Error::not_found("No such action", "This build has no action with this hash.");
    request.redirect(&url.await?.ok_or_else(unknown)?)
}

async fn unfinished(request: &PageRequest, build: &Invocation) -> Vec<Action> {
    progress::as_actions(&progress::read(&request.site, build).await.actions)
}

fn show(
    request: &PageRequest,
    build: &Invocation,
    explained: &ExplainedActions,
    unfinished: &[Action],
) -> PageResult {
    let all: Vec<_> = explained.actions.and_unfinished(unfinished).collect();
    let order = choice(request, "sort", &SORT_COLUMNS)?;
    let mut matching = filter(request, &all)?;
    if let Some(line) = request.url.get("cause") {
        retain_cause(&mut matching, explained.misses.as_deref(), line)?;
    }
    let headlines = outcome_headline(&matching, all.len()).into_iter().collect();
    match order {
        "name" => matching.sort_by_key(|action| (&action.target, &action.output)),
        "start" => matching.sort_by_cached_key(|action| action.start_us),
        _ => matching.sort_by_cached_key(|action| {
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
    let view = ActionListView {
        actions: PageWindow::of(request)?.paginate(matching).map(Action::clone),
        headlines,
    };
    frame::respond(request, build, Tab::Actions, &view, |page| {
        page.headlines(headline::draw(request, &view.headlines))
            .body(html! { @if !all.is_empty() { (filters(request, &all)) } })
            .body(
                table(request, build, &view.actions.items, Some(order))
                    .or(frame::no_actions(request, build)),
            )
            .body(view.actions.links(&request.url))
    })
}

/// Counts the outcomes of the `matching` actions, and names the longest. `total` is the count
/// before filtering.
fn outcome_headline(matching: &[&Action], total: usize) -> Option<Headline> {
    let longest = matching.iter().max_by_key(|action| (!action.cancelled(), action.total_us))?;
    let mut counts = BTreeMap::new();
    for action in matching {
        let label = labels::action(action);
        *counts.entry((label.urgency(), label.text)).or_insert(0) += 1;
    }
    let counts = counts.iter().map(|((_, outcome_text), count)| {
        format!("{} {}", format::count(*count), outcome_text.to_lowercase())
    });
    let counts = counts.collect::<Vec<_>>().join(", ");
    let all = format::plural(total as u64, "action");
    let mut text = Sentence::new(if matching.len() == total {
        format!("{all}: {counts}")
    } else {
        format!("The filters leave {} of {all}: {counts}", format::count(matching.len() as u64))
    });
    if matching.len() > 1 && longest.outcome.ran() && !longest.cancelled() {
        let verb = if longest.progress.is_some() { "has taken" } else { "took" };
        let took = format!(", {verb} {}", format::micros(longest.total_us));
        text = labels::name_action(text.words("; the longest, "), longest).words(took);
    }
    let tone = if matching.iter().any(|action| action.failed) { Tone::Bad } else { Tone::Info };
    Some(Headline { kind: "actions", tone, text: text.words("."), url: None })
}

fn reasons() -> Vec<(&'static str, &'static str)> {
    let all = MissReason::ALL.iter().chain([&MissReason::Unknown]);
    [("", "Any")]
        .into_iter()
        .chain(all.map(|&reason| (reason_key(reason), miss_label(reason))))
        .collect()
}

fn filter<'a>(request: &PageRequest, actions: &[&'a Action]) -> Result<Vec<&'a Action>> {
    let search = TextFilter::of(request)?;
    let outcome = choice(request, "outcome", &OUTCOMES)?;
    let reason = choice(request, "reason", &reasons())?;
    let [mnemonic, target, worker] =
        ["mnemonic", "target", "worker"].map(|name| request.url.get(name));
    let equals = |wanted: Option<&str>, value| {
        wanted.is_none_or(|wanted| wanted.eq_ignore_ascii_case(value))
    };
    // The text also matches the start of a hash, unless it is short: words such as `add` are
    // hexadecimal too.
    let hash =
        request.url.get("q").and_then(|text| text.split('/').next()).filter(|hash| hash.len() >= 8);
    let hash = hash.map(str::to_ascii_lowercase);
    let matching = actions.iter().copied().filter(|action| {
        let missed = action.outcome != Outcome::Hit;
        let has_outcome = match outcome {
            "" => true,
            "failed" => action.failed,
            "unfinished" => action.progress.is_some(),
            "miss" => missed,
            "cancelled" => action.cancelled(),
            other => {
                action.outcome.as_str() == other && action.progress.is_none() && !action.cancelled()
            }
        };
        has_outcome
            && (reason.is_empty() || missed && reason_key(action.miss_reason) == reason)
            && equals(mnemonic, &action.mnemonic)
            && equals(target, &action.target)
            && equals(worker, &action.worker)
            && (search.matches(&[&action.target, &action.source, &action.output, &action.mnemonic])
                || hash.as_ref().is_some_and(|hash| action.digest.hex().as_str().starts_with(hash)))
    });
    Ok(matching.collect())
}

/// Keeps the executed actions that have the root cause in `line`.
fn retain_cause(actions: &mut Vec<&Action>, misses: Option<&Misses>, line: &str) -> Result<()> {
    let wanted = Cause::parse(line).ok_or_else(|| {
        Error::bad_request(format!(
            "Cannot read cause={line}: expected a line such as \"file changed lib/a.h\"."
        ))
    })?;
    let misses = misses.ok_or_else(|| {
        Error::unavailable(io::Error::other("the causes of misses are not known yet"))
    })?;
    actions.retain(|action| {
        let row = misses.get(Timestamp(action.end_us()), action.digest.hex().as_str());
        action.outcome.ran() && row.is_some_and(|row| row.causes().any(|cause| cause == wanted))
    });
    Ok(())
}

fn filters<'a>(request: &'a PageRequest, actions: &[&Action]) -> Filters<'a> {
    let mut mnemonics = BTreeSet::new();
    mnemonics
        .extend(actions.iter().map(|action| &*action.mnemonic).filter(|name| !name.is_empty()));
    let mut kinds = vec![("", "Any")];
    kinds.extend(mnemonics.into_iter().take(MAX_MNEMONICS).map(|name| (name, name)));
    let mut filters = Filters::new(&request.url).text("q", "Name or digest");
    for (name, label) in [("target", "Target"), ("worker", "Worker"), ("cause", "Root cause")] {
        if request.url.get(name).is_some() {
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
    request: &PageRequest,
    build: &Invocation,
    actions: &[Action],
    order: Option<&str>,
) -> Table {
    let [total, name, start, queue, fetch, run, upload, memory] =
        SORT_COLUMNS.map(|(key, heading)| {
            let column = match key {
                "name" => Column::main(heading),
                "total" => Column::number(heading),
                _ => Column::number(heading),
            };
            match order {
                Some(order) => {
                    column.sortable(&request.url.without("offset").with("sort", key), key == order)
                }
                None => column,
            }
        });
    let result = Column::text("Result");
    let worker = Column::text("Worker");
    let mut table = Table::new(
        "Actions",
        [name, result, worker, start, queue, fetch, run, upload, memory, total],
    );
    for action in actions {
        let worker =
            if action.outcome.ran() && !action.only_waited() { &*action.worker } else { "" };
        // Its operation is cancelled only a minute after the client has stopped waiting.
        let total_us = if action.only_waited() { action.queue_us } else { action.total_us };
        table.row(&[
            &labels::action_cell(request, build.id(), action),
            &result_cell(request, build, action),
            &quiet_link(&build.url("actions").with("worker", worker), worker),
            &format::millis((action.start_us / 1000).saturating_sub(build.summary.start_ms)),
            &or_dash(action.queue_us, format::micros),
            &or_dash(action.fetch_us, format::micros),
            &or_dash(action.exec_us, format::micros),
            &or_dash(action.upload_us, format::micros),
            &or_dash(action.max_rss_bytes, format::bytes),
            &format::micros(total_us),
        ]);
    }
    table
}

fn result_cell(request: &PageRequest, build: &Invocation, action: &Action) -> Html {
    html! {
        (labels::action(action).text)
        @if action.progress.is_none() { span.sub { (labels::why_cell(request, build.id(), action)) } }
    }
}
