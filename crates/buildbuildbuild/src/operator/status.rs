//! The routes `/status` and `/status.json`, which the subcommand `status` prints: the cluster's
//! health, its current work, and the action latency, users and hit rate of the last hour.

mod machines;

use std::{cmp::Reverse, collections::HashMap, sync::Arc, time::Duration};

use axum::{extract::State, http::header, response::IntoResponse};
use bbb_client::VERSION;
use bbb_health::Finding;
use bbb_html::format::{self, count, micros, percent, plural};
use bbb_membership::{ClusterView, Member};
use bbb_port::HealthState;
use bbb_row_index::{ActionTotals, Build, LastHour};
use bbb_rows::Timestamp;
use bbb_scheduler::{Snapshot, WorkCounts};
use bbb_tracker::LiveAction;
use bbb_web::RunnerSummary;
use serde_json::json;
use tokio::time::timeout;

use super::{NodeState, bucket_usage};

/// How long the scheduler and the index may take to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// The most lines of a list.
const MAX_LISTED: usize = 5;
const MAX_NAME_CHARS: usize = 60;
/// A shorter mean of a phase gets no advice.
const NOTABLE_PHASE_US: u64 = 1_000_000;

/// What both routes show.
struct StatusData {
    state: HealthState,
    findings: Vec<Finding>,
    /// `None` while the index does not answer.
    last_hour: Option<LastHour>,
    /// Some of the actions and calls that are queued or running now.
    live: Vec<LiveAction>,
    scheduler_snapshot: Result<Snapshot, String>,
}

impl StatusData {
    async fn of(node: &NodeState) -> Self {
        let (last_hour, live, scheduler_snapshot, ()) = tokio::join!(
            timeout(QUERY_TIMEOUT, node.insight.index.last_hour()),
            timeout(QUERY_TIMEOUT, node.tracker.live(None, None, MAX_LISTED)),
            node.scheduler_snapshot(QUERY_TIMEOUT),
            node.health.refresh(),
        );
        Self {
            state: node.health.state_and_cause().0,
            findings: node.health.findings(),
            last_hour: last_hour.ok().and_then(Result::ok),
            live: live.unwrap_or_default(),
            scheduler_snapshot,
        }
    }
}

/// The status for programs. A part that is not known is null.
pub(super) async fn json(State(node): State<Arc<NodeState>>) -> impl IntoResponse {
    let StatusData { state, findings, last_hour, scheduler_snapshot, .. } =
        StatusData::of(&node).await;
    let runners = scheduler_snapshot.as_ref().ok().map(RunnerSummary::all);
    let machines = machines::list(&node, &findings, scheduler_snapshot.as_ref().ok());
    let work = scheduler_snapshot.ok().map(|snapshot| {
        let work = snapshot.counts();
        json!({
            "executing": work.running(),
            "queued": work.queued(),
            "running_calls": work.running_calls,
            "queued_calls": work.queued_calls,
            "slots": work.slots,
            "busy_slots": work.busy_slots,
        })
    });
    let last_hour = last_hour.as_ref().map(|builds| {
        let users = ranked_users(builds).map(|(name, UserUsage { exec_us, call_us, builds, calls })| {
            json!({ "name": name, "builds": builds, "calls": calls, "exec_us": exec_us, "call_us": call_us })
        });
        json!({
            "builds": builds.builds(),
            "calls": builds.calls(),
            "cache_hits": builds.sum(|totals| totals.hits),
            "cache_misses": builds.sum(ActionTotals::misses),
            "saved_us": builds.sum(|totals| totals.saved_us),
            "executed": builds.sum(|totals| totals.executed),
            "queue_us": builds.sum(|totals| totals.queue_us),
            "fetch_us": builds.sum(|totals| totals.fetch_us),
            "exec_us": builds.sum(|totals| totals.exec_us),
            "upload_us": builds.sum(|totals| totals.upload_us),
            "users": Vec::from_iter(users),
        })
    });
    let page = json!({
        "ok": state == HealthState::Ok && findings.is_empty(),
        "node": { "name": node.offer.name, "version": VERSION, "health": state.name() },
        "findings": Vec::from_iter(findings.iter().map(Finding::as_json)),
        "members": node.view().map_or(1, |view| view.members().len()),
        "machines": machines,
        "work": work,
        "runners": runners,
        "bucket": node.bucket.as_deref().map(bucket_usage),
        "last_hour": last_hour,
    });
    ([(header::CONTENT_TYPE, "application/json")], format!("{page:#}\n"))
}

pub(super) async fn page(State(node): State<Arc<NodeState>>) -> String {
    let StatusData { state, findings, last_hour, live, scheduler_snapshot } =
        StatusData::of(&node).await;
    let history = |answer: fn(&LastHour) -> Vec<String>| match &last_hour {
        None => vec!["not known: the index of builds does not answer".to_owned()],
        Some(hour) if hour.listed.is_empty() => {
            vec!["no builds are recorded in the last hour".to_owned()]
        }
        Some(builds) => answer(builds),
    };
    let runners = scheduler_snapshot.as_ref().map(RunnerSummary::all).unwrap_or_default();
    let machines = machines::list(&node, &findings, scheduler_snapshot.as_ref().ok());
    let mut work = vec![scheduler_snapshot.map_or_else(|error| error, |it| work_line(it.counts()))];
    let known = Vec::from_iter(last_hour.iter().flat_map(|it| &it.listed));
    work.extend(live.iter().map(|action| live_action(action, &known)));
    let mut speed = history(phases);
    let latency = node.bucket.as_ref().and_then(|bucket| bucket.recent_attempts().latency);
    speed.extend(latency.map(|time| {
        format!("this node's latest bucket requests took {} each", format::duration(time))
    }));
    let mut cache = history(cache);
    cache.extend(node.bucket.as_deref().map(|it| format!("the bucket holds {}", bucket_usage(it))));
    let sections = [
        ("Health", health(&node, state, &findings)),
        ("Work", work),
        ("Runners", runner_lines(&runners)),
        ("Speed", speed),
        ("Users", history(users)),
        ("Cache", cache),
        ("Nodes", machines::table(&machines)),
    ];
    let mut text = String::new();
    for (title, lines) in sections {
        for (line, title) in lines.iter().zip(std::iter::once(title).chain(std::iter::repeat(""))) {
            // Names come from clients, and must not control the reader's terminal.
            text += &format!("{title:8}{}\n", line.replace(char::is_control, "\u{fffd}"));
        }
    }
    text
}

fn work_line(work: WorkCounts) -> String {
    let actions = plural(work.running_actions, "action");
    let slots = plural(work.slots, "slot");
    let mut line = format!("{actions} on workers with {slots}, {} queued", work.queued_actions);
    if work.running_calls + work.queued_calls > 0 {
        line += &format!(
            "; {} running, {} queued",
            plural(work.running_calls, "call"),
            work.queued_calls
        );
    }
    line
}

fn health(node: &NodeState, state: HealthState, findings: &[Finding]) -> Vec<String> {
    let is_elsewhere = state == HealthState::Ok && !findings.is_empty();
    let state =
        if is_elsewhere { "ready, but workers or other nodes have findings" } else { state.name() };
    let mut lines = vec![format!("{}: {state}", node.offer.name)];
    for finding in findings {
        lines.push(format!("{}: {}", finding.kind.severity.name().to_uppercase(), finding.title()));
        lines.extend(finding.sentence().map(|cause| format!("  {cause}")));
        lines.push(format!("  Fix: {}", finding.remedy));
    }
    lines.extend(node.view().iter().flat_map(|view| members(view)));
    lines
}

fn members(view: &ClusterView) -> Vec<String> {
    let problem = |Member { id, properties }: &Member| {
        let load = properties.load;
        let problems = [
            (
                load.bucket_faults > 0,
                format!(
                    "{} failed in the last minute",
                    plural(load.bucket_faults, "bucket request")
                ),
            ),
            (properties.is_stopping(), "stopping".to_owned()),
        ];
        problems.into_iter().find(|(has, _)| *has).map(|(_, what)| format!("{}: {what}", id.name))
    };
    let mut lines = vec![format!(
        "{}; {} schedules",
        plural(view.members().len() as u64, "member"),
        view.leader().id.name
    )];
    lines.extend(view.others().filter_map(problem).take(MAX_LISTED));
    lines.extend(view.departures().iter().take(MAX_LISTED).map(|gone| {
        let how = if gone.was_announced { "left" } else { "was lost" };
        let is_back = view.members().iter().any(|member| member.id.name == gone.id.name);
        let back = if is_back { ", and is back" } else { "" };
        format!(
            "{} {how} {} ago{back}",
            gone.id.name,
            format::duration(gone.at.elapsed().unwrap_or_default())
        )
    }));
    lines
}

fn live_action(action: &LiveAction, builds: &[&Build]) -> String {
    let name =
        [&action.target, &action.output, &action.action].into_iter().find(|name| !name.is_empty());
    let name = format::clip(name.map_or("", |name| name), MAX_NAME_CHARS);
    let location = if action.worker.is_empty() {
        "queued".to_owned()
    } else {
        format!("on {}", action.worker)
    };
    let user = find(builds.iter().copied(), &action.invocation, &action.identity).map(user);
    let user = user.unwrap_or_else(|| format::clip(&action.identity, MAX_NAME_CHARS));
    let user = if user.is_empty() { user } else { format!(" of {user}") };
    let age = micros(Timestamp::now().micros_since(action.queued));
    let id = format::short(&action.invocation);
    if action.is_call {
        return format!("{age:>8}  the call {id}{user}, {location}");
    }
    if action.identity == bbb_scheduler::SPARE {
        return format!("{age:>8}  warming a spare runner, {location}");
    }
    format!("{age:>8}  {name}, {location}, for build {id}{user}")
}

fn runner_lines(runners: &[RunnerSummary]) -> Vec<String> {
    let line = |runner @ RunnerSummary { worker, identity, repository, invocation, .. }: &RunnerSummary| {
        let state = if runner.busy { "busy" } else { "idle" };
        let owner = if identity.is_empty() { String::new() } else { format!(" of {identity}") };
        let build = if invocation.is_empty() {
            String::new()
        } else {
            format!(", build {}", format::short(invocation))
        };
        let stop = if runner.delays_stop { "; it delays the worker's stop" } else { "" };
        format!("{}{owner}, {state} on {worker}{build}{stop}", format::clip(repository, MAX_NAME_CHARS))
    };
    let mut lines = Vec::from_iter(runners.iter().take(MAX_LISTED).map(line));
    lines.extend((runners.len() > MAX_LISTED).then(|| "the page /nodes lists more".to_owned()));
    lines
}

fn phases(builds: &LastHour) -> Vec<String> {
    // The sums of the phases include the time of cancelled actions.
    let actions = builds.sum(|totals| totals.executed + totals.cancelled);
    if actions == 0 {
        return vec!["no action was executed in the last hour".to_owned()];
    }
    let phases = [
        ("queue", builds.sum(|it| it.queue_us), "more slots would help"),
        ("fetch", builds.sum(|it| it.fetch_us), "look at the bucket, the network and --cache_size"),
        ("run", builds.sum(|it| it.exec_us), "the commands themselves take the time"),
        (
            "upload",
            builds.sum(|it| it.upload_us),
            "look at the bucket and the network, and use --write_back if you do not",
        ),
    ];
    let means = phases.map(|(name, us, _)| format!("{name} {}", micros(us / actions)));
    let longest = phases.iter().max_by_key(|(_, us, _)| *us);
    let longest = longest.filter(|(_, us, _)| us / actions >= NOTABLE_PHASE_US);
    let mut lines = vec![format!(
        "mean of {} in the last hour: {}",
        plural(actions, "action"),
        means.join(", ")
    )];
    lines.extend(longest.map(|(name, _, advice)| format!("the longest phase is {name}: {advice}")));
    lines
}

#[derive(Clone, Copy, Default)]
struct UserUsage {
    exec_us: u64,
    call_us: u64,
    builds: u64,
    calls: u64,
}

/// The users whose commands ran longest, each with that time and their builds and calls.
fn ranked_users(builds: &LastHour) -> impl Iterator<Item = (String, UserUsage)> {
    let mut by_user: HashMap<String, UserUsage> = HashMap::new();
    for build in &builds.listed {
        // A build in a runner may name the sandbox's user, so it counts for the user of its call.
        let calls = builds.listed.iter().filter(|it| it.is_call());
        let call = find(calls, &build.row.build_id, &build.row.identity);
        let usage = by_user.entry(user(call.unwrap_or(build))).or_default();
        usage.exec_us += build.totals.exec_us;
        usage.call_us += build.totals.call_us;
        usage.builds += u64::from(!build.is_call());
        usage.calls += u64::from(build.is_call());
    }
    let mut ranked: Vec<_> = by_user.into_iter().collect();
    ranked.sort_by_key(|(name, it)| (Reverse((it.exec_us + it.call_us, it.builds)), name.clone()));
    ranked.into_iter().take(MAX_LISTED)
}

fn users(builds: &LastHour) -> Vec<String> {
    let lines =
        ranked_users(builds).map(|(name, UserUsage { exec_us, call_us, builds, calls })| {
            let counts = [(builds, "build"), (calls, "call")].into_iter().filter(|(it, _)| *it > 0);
            let counts = Vec::from_iter(counts.map(|(number, noun)| plural(number, noun)));
            let time = match (exec_us, calls) {
                (_, 0) => format!("actions ran for {}", micros(exec_us)),
                (0, _) => format!("calls ran for {}", micros(call_us)),
                _ => {
                    format!("actions ran for {} and calls for {}", micros(exec_us), micros(call_us))
                }
            };
            format!("{name}: {}, {time}", counts.join(" and "))
        });
    lines.collect()
}

fn cache(builds: &LastHour) -> Vec<String> {
    let hits = builds.sum(|totals| totals.hits);
    let all = hits + builds.sum(ActionTotals::misses);
    let saved = micros(builds.sum(|totals| totals.saved_us));
    vec![format!(
        "{} of {} in the last hour were cached ({}), which saved {saved}",
        count(hits),
        plural(all, "action"),
        percent(hits, all)
    )]
}

/// Anybody can name an id, so the identity must match too.
fn find<'a>(
    mut builds: impl Iterator<Item = &'a Build>,
    id: &str,
    identity: &str,
) -> Option<&'a Build> {
    builds.find(|build| build.row.invocation == id && build.row.identity == identity)
}

/// The user of a build. If its events name none, the verified identity stands in, or else the tool.
fn user(build: &Build) -> String {
    let name = match (&*build.row.user_name, &*build.row.identity, &*build.row.tool) {
        ("", "", "") => "an unnamed client".to_owned(),
        ("", "", tool) => format!("a user of {tool}"),
        ("", name, _) | (name, ..) => name.to_owned(),
    };
    format::clip(&name, MAX_NAME_CHARS)
}
