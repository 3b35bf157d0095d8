//! `/i`: the list of builds, with its filters. The search uses the same filters.

use std::sync::Arc;

use bbb_html::{Filters, Nav, Page, command, empty, format, paging};
use bbb_row_index::{BuildFilter, FilterValues};
use bbb_rows::{BuildStatus, CALL_TOOL, Timestamp};
use chrono::{NaiveDate, NaiveTime};
use maud::html;
use serde::Serialize;

use crate::connect;
use crate::error::{Error, Result};
use crate::listings::{BuildListEntry, build_status, builds_table};
use crate::memo::DataVersion;
use crate::request::{PageRequest, PageResult};
use crate::routes::Routes;
use crate::target::full_label;

const PAGE_ROWS: usize = 50;
/// The values that the filters suggest are reused for up to this long.
const SUGGESTION_SECONDS: u64 = 10;
const DAY_US: i64 = 86_400_000_000;

const FIELDS: [(&str, &str); 6] = [
    ("user", "User"),
    ("identity", "Identity"),
    ("branch", "Branch"),
    ("commit", "Commit"),
    ("target", "Target"),
    ("command", "Command"),
];
/// Filters that links set. They have a field only while they are in use.
const LINKED_FIELDS: [(&str, &str); 12] = [
    ("q", "Contains"),
    ("pattern", "Pattern"),
    ("repo", "Repository"),
    ("tool", "Tool"),
    ("group", "CI job"),
    ("id", "Id"),
    ("day", "Day (UTC)"),
    ("from", "From (UTC)"),
    ("to", "To (UTC)"),
    ("finished_from", "Finished from (UTC)"),
    ("finished_to", "Finished to (UTC)"),
    ("minutes", "Last minutes"),
];
const ROLES: [(&str, &str); 3] = [("", "Any"), ("ci", "CI"), ("local", "Local")];
const KINDS: [(&str, &str); 3] = [("", "Any"), ("build", "Builds"), ("call", "Calls")];

#[derive(Serialize)]
struct BuildListView {
    builds: Vec<BuildListEntry>,
    /// The parameter `cursor` of the next page.
    next: Option<String>,
}

pub(crate) fn routes(routes: &mut Routes) {
    routes.get_filtered_by_instance("/i", page);
}

/// The filter that the parameters of an address of this list describe.
pub(crate) fn filter(url: &bbb_html::Url) -> Result<BuildFilter> {
    let text = |name| url.get(name).map(str::to_owned);
    let day = |name| url.get(name).map(|text| start_of_day(name, text)).transpose();
    let last_day = [day("day")?, day("to")?].into_iter().flatten().min();
    let finished = [day("finished_from")?, day("finished_to")?];
    let recent = url.get("minutes").map(minutes_ago).transpose()?;
    let is_call = url.get("kind").map(is_call).transpose()?;
    Ok(BuildFilter {
        user: text("user"),
        identity: text("identity"),
        branch: text("branch"),
        commit: text("commit"),
        repo: text("repo"),
        target: url.get("target").map(full_label),
        // The list prints the command of a call behind these words.
        command: url.get("command").map(|it| it.trim().trim_start_matches("run -- ").to_owned()),
        pattern: text("pattern"),
        in_ci: url.get("role").map(is_ci).transpose()?,
        group: text("group"),
        tool: if is_call == Some(true) { Some(CALL_TOOL.to_owned()) } else { text("tool") },
        without_calls: is_call == Some(false),
        text: text("q"),
        id_prefix: text("id"),
        status: url.get("status").map(status).transpose()?,
        since: day("day")?.max(day("from")?).max(recent),
        until: last_day.map(|start| Timestamp(start.0 + DAY_US)),
        finished: (finished != [None, None]).then(|| {
            let end = finished[1].map_or(i64::MAX, |start| start.0 + DAY_US);
            finished[0].unwrap_or_default()..Timestamp(end)
        }),
    })
}

async fn page(request: PageRequest) -> PageResult {
    let index = request.index();
    let mut filter = filter(&request.url)?;
    if let Some(name) = filter.target.as_ref().filter(|target| !target.contains([':', '/'])) {
        // A bare name stands for a label if exactly one label ends in it.
        let mut labels = index.labels_matching(name).await?.named;
        filter.target = labels.pop_first().filter(|_| labels.is_empty()).or(filter.target);
    }
    let found = index.builds(&filter, request.url.get("cursor"), PAGE_ROWS).await?;
    let values = if request.wants_json { Arc::default() } else { filter_values(&request).await? };
    let builds = BuildListEntry::all(&request.site, found.builds).await;
    request.respond(&BuildListView { builds, next: found.next }, |history| {
        draw(&request, history, &values)
    })
}

async fn filter_values(request: &PageRequest) -> Result<Arc<FilterValues>> {
    let version = DataVersion { number: request.now / SUGGESTION_SECONDS, growing: false };
    let read = async { Ok(request.index().filter_values().await?) };
    let key = format!("{:?}", request.instances());
    request.site.build_memos.filter_values.get(&key, version, read).await
}

fn draw(request: &PageRequest, history: &BuildListView, values: &FilterValues) -> Page {
    let url = &request.url;
    let is_unfiltered = !url.to_string().contains('?');
    let page = Page::new(Nav::Builds, "Builds").live(url.get("cursor").is_none());
    if history.builds.is_empty() && is_unfiltered {
        return page.body(empty(
            "No builds yet",
            html! {
                p { "Add these lines to your " code { ".bazelrc" } " and run a build." }
                (command(&connect::bazelrc(request)))
            },
        ));
    }
    let mut outcomes = vec![("", "Any")];
    outcomes
        .extend(BuildStatus::ALL.iter().map(|&status| (status.as_str(), build_status(status).1)));
    let mut filters = Filters::new(url)
        .select("status", "Outcome", &outcomes)
        .select("role", "Role", &ROLES)
        .select("kind", "Kind", &KINDS);
    let linked = LINKED_FIELDS.into_iter().filter(|(name, _)| url.get(name).is_some());
    for (name, label) in FIELDS.into_iter().chain(linked) {
        filters = filters.suggest(name, label, values.of(name));
    }
    let nothing = empty(
        "No builds match",
        "Users and branches must be complete. A commit may be shortened, and a target's name will do if no other has it.",
    );
    let next = history.next.as_ref().map(|cursor| url.with("cursor", cursor));
    let calls = history.builds.iter().filter(|entry| entry.is_call()).count();
    let counts = [(history.builds.len() - calls, "build"), (calls, "call")].into_iter();
    let counts = counts.filter(|(count, _)| *count > 0);
    let counts = Vec::from_iter(counts.map(|(count, noun)| format::plural(count as u64, noun)));
    let table = builds_table(&history.builds).or(nothing);
    page.body(filters).body(table).body(paging(&counts.join(" and "), None, next))
}

fn status(typed: &str) -> Result<BuildStatus> {
    let known = BuildStatus::ALL.iter().find(|status| status.as_str().eq_ignore_ascii_case(typed));
    known.copied().ok_or_else(|| {
        let words: Vec<_> = BuildStatus::ALL.iter().map(|status| status.as_str()).collect();
        Error::bad_request(format!("status={typed} is not one of {}.", words.join(", ")))
    })
}

fn is_ci(role: &str) -> Result<bool> {
    match role.to_ascii_lowercase().as_str() {
        "ci" => Ok(true),
        "local" => Ok(false),
        _ => Err(Error::bad_request(format!("role={role} is neither ci nor local."))),
    }
}

fn is_call(kind: &str) -> Result<bool> {
    match kind.to_ascii_lowercase().as_str() {
        "call" => Ok(true),
        "build" => Ok(false),
        _ => Err(Error::bad_request(format!("kind={kind} is neither build nor call."))),
    }
}

fn minutes_ago(text: &str) -> Result<Timestamp> {
    let refuse = |_| Error::bad_request(format!("minutes={text} is not a whole number."));
    let minutes: u32 = text.trim().parse().map_err(refuse)?;
    Ok(Timestamp(Timestamp::now().0 - i64::from(minutes) * 60_000_000))
}

fn start_of_day(name: &str, text: &str) -> Result<Timestamp> {
    let refuse = |_| Error::bad_request(format!("{name}={text} is not a date like 2026-03-31."));
    let day: NaiveDate = text.parse().map_err(refuse)?;
    Ok(Timestamp(day.and_time(NaiveTime::MIN).and_utc().timestamp_micros()))
}
